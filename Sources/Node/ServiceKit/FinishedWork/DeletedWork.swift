import CRDT
import Engine
import JSON

/// The response to a request that deletes finished tasks or executions.
package struct DeletedWork: JSONView {
    /// The maximum number of items that one request deletes.
    package static let maximumCount = 1_000

    private let count: Int, hasMore: Bool

    package init(count: Int, hasMore: Bool) { (self.count, self.hasMore) = (count, hasMore) }

    package static let schemaName: String? = "DeletedWork"
    package static let fields: [JSONField<Self>] = [
        .computed("deleted", \.count, .count, "The number of deleted items."),
        .computed("has_more", \.hasMore, .bool, "Whether more items match. Repeat the request to delete them."),
    ]
}

extension Transaction {
    /// The rule of `ObservedWrites` for a task or execution, whose owner is its poster or starter.
    package func needsAudit(toDelete document: String) -> Bool {
        caller.isAuditedAsOperator || Owner(documents.owner(of: document)) != caller.owner
    }

    /// Deletes finished work for a client. The deletion takes effect right after the document's last write, so it
    /// spares new work with the same id that this node does not know yet.
    package mutating func deleteFinished(_ document: String) throws(NodeError) {
        guard var last = documents.created(document) else { return }
        let name = Array(document.utf8)
        documents.readFields(of: name.span.bytes, inOrder: false) { _, _, stamp in last = max(last, stamp) }
        try put(document, [.expireDocument(written: last)], for: Owner(documents.owner(of: document)))
    }
}
