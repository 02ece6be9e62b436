import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit
import Spending

/// The model calls of an attempt, as each node stores them in its own field.
enum UsageRecord {
    /// Adds calls to this node's list for an attempt. After a move it begins a new list, which would otherwise replace
    /// the one on the disk.
    static func add(
        _ added: [Usage], at address: TaskAddress, _ token: FencingToken, replacing source: String? = nil,
        isDirect: Bool = false, _ tx: inout Transaction
    ) throws(NodeError) {
        var suffix = try MovedDetails(of: address.document, tx).map { "/\($0.lastWrite)" } ?? ""
        if isDirect { suffix += TaskField.directSuffix }
        let field = Stored(address.kind, address.prefix + Self.field(token, tx).name + suffix, [Usage].jsonType)
        var calls = try field.value(of: address.key, tx) ?? []
        let room = max(0, ReportedCall.maximumCount - calls.count)
        calls += added.prefix(room)
        // Beyond the limit, a call is added to an earlier one, so that the totals stay right.
        for usage in added.dropFirst(room) {
            let at = calls.lastIndex { $0.model == usage.model } ?? calls.count - 1
            calls[at] = calls[at] + usage
        }
        var changes = [field.set(calls)]
        if let source { changes.append(.unset(field: source)) }
        try tx.put(address.document, changes, for: Owner(tx.documents.owner(of: address.document)))
    }

    /// This node's field for the model calls of the attempt with a first token.
    static func field(_ token: FencingToken, _ tx: borrowing Transaction) -> Stored<[Usage]> {
        TaskField.usage["\(token.rawValue)/\(tx.cluster.myLog)"]
    }
}
