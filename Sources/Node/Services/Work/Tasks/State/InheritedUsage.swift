import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// The model calls that a step takes over from the children that its restarts delete.
///
/// Both sides of a partition may delete the same child. So its usage first gets a field of its own, which a merge keeps
/// once. When all members know of the deletion, the field's writer adds it to its own list, which has a limited size.
struct InheritedUsage {
    /// Limits the fields of an endless function while a member is absent.
    private static let maximumFields = 1_000

    private let address: TaskAddress

    init(at address: TaskAddress) { self.address = address }

    private var prefix: String { address.prefix + TaskField.usage.prefix + "\(FencingToken.lowest.rawValue)/child." }

    /// - Parameter created: Tells apart the children that both sides have started, and paid for, under one id.
    func add(_ usage: Usage, of child: Name, created: HybridTimestamp, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard !tx.cluster.isOnlyMember else { return try UsageRecord.add([usage], at: address, .lowest, &tx) }
        let field = Stored(address.kind, prefix + "\(child).\(created.time)", [Usage].jsonType)
        try tx.put(address.document, [field.set([usage])], for: Owner(tx.documents.owner(of: address.document)))
    }

    /// Moves this node's settled fields into its list. Beyond the limit it also moves those of other writers, and the
    /// newest ones, whose children an absent member is least likely to have.
    func compact(_ tx: inout Transaction) throws(NodeError) {
        let fields = tx.documents.fields(of: address.document, prefix: prefix).sorted { $0.stamp < $1.stamp }
        let settledMs = tx.cluster.stability.settledMs
        for (at, field) in fields.enumerated() {
            let isSettled = field.stamp.milliseconds < settledMs && tx.cluster.hasAllWrites(through: field.stamp)
            let mayMove = field.stamp.replica == tx.cluster.myLog || fields.count > Self.maximumFields
            guard isSettled && mayMove || at >= Self.maximumFields,
                let usage = try [Usage].jsonType.read(stored: field.value, at: field.name).first
            else { continue }
            try UsageRecord.add([usage], at: address, .lowest, replacing: field.name, &tx)
        }
    }
}
