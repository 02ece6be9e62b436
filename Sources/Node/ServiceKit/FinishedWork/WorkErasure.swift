import CRDT
import Engine
import JSON

/// A deleted task or execution whose events and messages have yet to be deleted.
///
/// Each is a field of one container, written together with the deletion and charged to the owner of the work. The
/// service `WorkErasures` removes it when it is done. Unlike purges and erased ids, these records therefore need no limit.
package struct WorkErasure: JSONRecord {
    package static let kind = DocumentKind(rawValue: "erasure")
    package static let container = kind.name("work")
    /// The first cluster version that knows the container.

    /// The document of the work.
    package private(set) var document = ""
    /// Earlier events belong to earlier work with the same id, which may have been another caller's.
    package private(set) var created = HybridTimestamp.never
    /// The starter and the workers. Anybody can choose the id of an execution, so a message with that `run_id` is deleted
    /// only if one of them has sent it. Nil for an operator's work, all of whose messages are deleted.
    package private(set) var agents: [Name]?

    package static let fields: [JSONField<Self>] = [
        .required("document", \.document, .text), .required("created", \.created, .stamp),
        .ifSet("agents", \.agents, .list(of: .anyName)),
    ]

    package init() {}

    /// Nil if the work does not exist.
    package init?(of document: String, agents: Set<Name>, _ tx: borrowing Transaction) {
        guard let created = tx.documents.created(document) else { return nil }
        (self.document, self.created) = (document, created)
        self.agents = tx.documents.owner(of: document) == nil ? nil : agents.sorted()
    }

    /// Whether the last search for the events of a deletion may begin.
    package static func isLastSearchDue(for deletion: HybridTimestamp, _ tx: borrowing Transaction) -> Bool {
        tx.cluster.isOnlyMember || tx.cluster.hasAllWrites(through: deletion) || isOverdue(deletion, tx)
    }

    /// Whether a record has waited long enough for an absent member. A dead one would otherwise make the records pile up.
    static func isOverdue(_ deletion: HybridTimestamp, _ tx: borrowing Transaction) -> Bool {
        deletion.milliseconds + 72 * 3_600_000 < tx.cluster.stampMs
    }

    /// Call it after the request's first deletion, so that a full node does not refuse it.
    package func save(for owner: Owner, _ tx: inout Transaction) throws(NodeError) {
        let field = "\(created.time)/\(created.replica.rawValue)"
        try tx.put(Self.container, [.set(field: field, value: encoded())], for: owner)
    }
}
