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

    private let namespace: Name, agent: Name?
    private var remaining: ArraySlice<(key: Contexts.Key, written: HybridTimestamp)> = []
    private var count = 0
    private var lastWrite: HybridTimestamp?

    init(_ query: Contexts.DeleteQuery, _ tx: borrowing Transaction) throws(NodeError) {
        namespace = query.namespace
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
        var deleted: [Name] = []
        while let (key, written) = rest.remaining.popFirst() {
            if try rest.delete(key, written: written, &tx) { deleted.append(key.name) }
            if deleted.count == Self.keysPerTurn || tx.meter.isOver(slice) { break }
        }
        try ContextChange.publishRemoval(.delete, of: deleted, in: namespace, by: agent, &tx)
        if rest.remaining.isEmpty { return .ok(Contexts.DeletedKeys(count: rest.count), stamp: rest.lastWrite) }
        let timeout = NodeError.unavailable("only some of the keys were deleted within a minute; repeat the request")
        return .wait(ms: Self.timeoutMs, retryAt: tx.now, else: try .refused(timeout)) {
            [rest] (_: inout Contexts, tx) in try rest.run(&tx)
        }
    }

    /// Returns false if the key has been written again, or has expired.
    private mutating func delete(_ key: Contexts.Key, written: HybridTimestamp, _ tx: inout Transaction) throws -> Bool
    {
        guard key.stamp(tx) == written, try key.entry(tx) != nil else { return false }
        lastWrite = try tx.put(key.document, [.expire(field: key.field.name, written: written)])
        count += 1
        return true
    }
}
