import CRDT
import JSON

/// A summary of a caller's writes to documents, which decides whether the audit log records them.
///
/// An operator is always audited. An agent is audited if it removes or replaces something that another owner has
/// written. So its routine clean-up leaves no entries, and it cannot flood the log by creating and deleting things.
package struct ObservedWrites: Sendable {
    package private(set) var hasAny = false
    package private(set) var needsAudit: Bool
    private let owner: DocumentMap.Owner?

    init(by caller: Caller) {
        owner = caller.owner.stored
        needsAudit = caller.isAuditedAsOperator
    }

    /// Call it before the put is applied.
    mutating func note(_ changes: [DocumentMap.Change], to document: String, in documents: borrowing DocumentMap) {
        hasAny = true
        guard !needsAudit, documents.exists(document) else { return }
        for change in changes where !needsAudit {
            if let field = change.field {
                needsAudit =
                    documents.owner(of: field, in: document) != owner && documents.value(of: field, in: document) != nil
            } else {
                let fields = documents.fieldCounts(of: document, by: owner)
                needsAudit = fields.held < fields.total || documents.owner(of: document) != owner
            }
        }
    }
}

extension Caller {
    /// Without a credential, every client may have an operator's rights. One that names an agent then counts as an agent.
    package var isAuditedAsOperator: Bool { isOperator && (isAuthenticated || agent == nil) }
}
