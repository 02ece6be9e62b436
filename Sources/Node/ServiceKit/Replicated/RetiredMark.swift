import CRDT
import Engine
import JSON

/// Deletes a document about an agent, such as its reputation or its account, a week after the agent has retired.
///
/// The delay lets an agent that registers again continue, so it cannot shed a bad reputation by retiring. The document's
/// coordinator first writes a mark. It deletes the fields up to that mark once every member has applied it, and only
/// if the mark is still the last write. A write that is concurrent with the deletion survives if the document is a
/// container (`Declarations.containerKinds`), or if the write creates it again.
package enum RetiredMark {
    private static let field = "retired"
    private static let keptMs: UInt64 = 7 * 86_400_000

    /// The stamp of the mark's last change. Fields that are older may be deleted by another node at any time.
    static func stamp(in document: String, _ tx: borrowing Transaction) -> HybridTimestamp? {
        tx.documents.field(field, of: document)?.stamp
    }

    /// Whether another member may be deleting the document: it is marked, or some member may still see it so.
    static func mayBeDeleted(_ document: String, _ tx: borrowing Transaction) -> Bool {
        guard let stamp = stamp(in: document, tx) else { return false }
        return isSet(in: document, tx) || stamp.milliseconds >= tx.cluster.stability.settledMs
    }

    package static func isSet(in document: String, _ tx: borrowing Transaction) -> Bool {
        tx.documents.value(of: field, in: document) == JSONValue.bool(true).encoded()
    }

    package static func set(_ isRetired: Bool) -> DocumentMap.Change {
        .set(field: field, value: JSONValue.bool(isRetired).encoded())
    }

    /// Queues an agent's document, because the agent may have registered or retired.
    package static func noteChange(of agent: Name, in queue: inout ReconcileQueue, _ tx: borrowing Transaction) {
        if tx.exists(queue.kind, agent) { queue.recheck(agent) }
    }

    /// Marks, unmarks or deletes an agent's document. `isDisposable` says whether its content may be lost.
    package static func reconcile(
        _ agent: Name, in queue: inout ReconcileQueue, _ tx: inout Transaction,
        isDisposable: (borrowing Transaction) throws -> Bool
    ) throws -> NextCheck {
        let document = queue.kind.name(agent)
        let isMarked = isSet(in: document, tx)
        let isUnused = try tx.documents.exists(document) && !tx.agents.exists(agent) && isDisposable(tx)
        guard isUnused || isMarked else { return .onChange }
        let coordinates = tx.cluster.coordinator(of: document, preferred: nil) == tx.cluster.me
        let newest = tx.documents.fields(of: document).map(\.stamp).max()
        guard isUnused, isMarked, let last = tx.documents.field(field, of: document), last.stamp == newest else {
            if coordinates { try tx.put(document, [set(isUnused)]) }
            return NextCheck(atMs: nil, isLive: true)
        }
        let dueMs = last.wallMs + keptMs
        let untilMs = queue.keptUntilMs(agent, dueMs: dueMs, keptMs: keptMs, tx)
        guard untilMs == nil, coordinates, last.stamp.milliseconds < tx.cluster.stability.settledMs else {
            return NextCheck(atMs: untilMs ?? dueMs, isLive: false)
        }
        try tx.put(document, [.expireDocument(written: last.stamp)])
        return .onChange
    }
}
