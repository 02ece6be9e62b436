import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// Keeps the name of a deleted workflow for its owner, as long as a workflow exists whose code has called it.
///
/// `Ownership.checkIsExpected` protects definitions and schedules, because it knows when they referred to a name. Code
/// names its target again with every call, and would run any stranger's workflow in place of the deleted one.
enum NameReservation {
    static let formerOwner = Stored(.workflow, "former", Author.jsonType)
    /// By the name of the calling workflow.
    private static let calls = Table(.workflow, "caller", .bool)
    private static let deletionsPerCall = 100

    /// Records the first call by a stored workflow, and forgets deleted callers. If that fails, the next call retries.
    static func noteCall(of name: Name, by caller: Name, _ tx: inout Transaction) {
        let document = DocumentKind.workflow.name(name)
        guard tx.documents.value(of: calls[caller].name, in: document) == nil, exists(caller, tx) else { return }
        let deleted = ((try? calls.entries(of: name, tx)) ?? []).filter { !exists($0.key, tx) }.prefix(deletionsPerCall)
        _ = try? tx.put(document, [calls[caller].set(true)] + deleted.map { calls[$0.key].unset })
    }

    /// The existing workflows that have called this one.
    static func callers(of name: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Name] {
        try calls.entries(of: name, tx).map(\.key).filter { exists($0, tx) }
    }

    /// Refuses a caller who may not create a workflow under a name that has no owner.
    static func checkMayTake(_ name: Name, _ tx: borrowing Transaction) throws(NodeError) {
        guard !tx.may(.manage, .task, name), try formerOwner.value(of: name, tx)?.isSame(as: tx.caller) != true else {
            return
        }
        for caller in try callers(of: name, tx) where try !Definitions.definer(of: caller, tx).isSame(as: tx.caller) {
            throw .forbidden(
                "workflow \(caller.shown) calls the deleted workflow \(name.shown); use another name, or ask an operator "
                    + "for the grant `manage task \(name.shown)`")
        }
    }

    private static func exists(_ workflow: Name, _ tx: borrowing Transaction) -> Bool {
        Ownership.isTaken(DocumentKind.workflow.name(workflow), tx.documents)
    }
}
