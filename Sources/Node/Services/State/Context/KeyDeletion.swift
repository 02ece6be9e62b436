import CRDT
import Engine
import JSON
import ServiceKit

/// The deletion of all keys with a prefix, which takes several turns if there are many.
///
/// It deletes exactly the writes that this node had when the request arrived. Any other write survives, whether it comes
/// between two turns or from a node that has not seen the deletion.
struct KeyDeletion: Sendable {
    /// Keeps the change events of one turn within the size limit of a request's log entries.
    private static let keysPerTurn = 256
    private static let timeoutMs = 60_000

    private let agent: Name?
    private var remaining: ArraySlice<(key: Contexts.Key, written: HybridTimestamp)> = []
    private var count = 0
    private var lastWrite: HybridTimestamp?

    init(_ query: Contexts.DeleteQuery, _ tx: borrowing Transaction) throws(NodeError) {
        agent = try Contexts.Write().writer(tx)
        let document = Array(DocumentKind.context.name(query.namespace).utf8)
        let prefix = query.prefix?.text ?? ""
        var found: [(key: Contexts.Key, written: HybridTimestamp)] = []
        tx.documents.readFields(of: document.span.bytes) { field, _, stamp in
            let name = field.array.dropFirst(Contexts.entries.prefix.utf8.count)
            guard name.starts(with: prefix.utf8) else { return }
            found.append((Contexts.Key(query.namespace, Name(bytes: name)), stamp))
        }
        tx.meter.charge(steps: 10 * tx.documents.fieldCount(of: DocumentKind.context.name(query.namespace)))
        remaining = found[...]
    }

    /// Deletes the next keys, and responds or continues in the next turn.
    func run(_ tx: inout Transaction) throws -> Response<Contexts.DeletedKeys> {
        var rest = self
        let slice = tx.meter.slice()
        while let (key, written) = rest.remaining.popFirst() {
            try rest.delete(key, written: written, &tx)
            if rest.count - count == Self.keysPerTurn || tx.meter.isOver(slice) { break }
        }
        if rest.remaining.isEmpty { return .ok(Contexts.DeletedKeys(count: rest.count), stamp: rest.lastWrite) }
        let timeout = NodeError.unavailable("only some of the keys were deleted within a minute; repeat the request")
        return .wait(ms: Self.timeoutMs, retryAt: tx.now, else: try .refused(timeout)) {
            [rest] (_: inout Contexts, tx) in try rest.run(&tx)
        }
    }

    private mutating func delete(_ key: Contexts.Key, written: HybridTimestamp, _ tx: inout Transaction) throws {
        guard key.stamp(tx) == written, let entry = try key.entry(tx) else { return }
        lastWrite = try tx.put(key.document, [.expire(field: key.field.name, written: written)])
        try Contexts.publish(.delete, key, from: entry.value, to: .null, by: agent, &tx)
        count += 1
    }
}
