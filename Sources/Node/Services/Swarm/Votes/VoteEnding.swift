import CRDT
import Engine
import JSON
import ServiceKit

/// One node's proposal for the end of a vote. Once a majority has stored it, the node writes it as the vote's result or
/// cancellation. A successor proposes the same ending again, so a vote ends once.
struct VoteEnding: JSONRecord, FencedDecision {
    /// The proposing node. It is stored in the field's name, not in its value.
    var node = ReplicaID(0)
    private(set) var token = FencingToken.lowest, atMs: UInt64 = 0, seen = SeenTokens()
    /// Exactly one of these is set.
    private(set) var result: VoteResult?, cancelledBy: Name?

    static let fields: [JSONField<Self>] = [
        .required("token", \.token, .record), .required("at", \.atMs, .count), .field("seen", \.seen, .record),
        .ifSet("result", \.result, .record), .ifSet("cancelled_by", \.cancelledBy, .anyName),
    ]

    var agent: Name { "" }
    var isProposal: Bool { true }
    func holds(at nowMs: UInt64) -> Bool { false }

    init() {}

    init(_ result: VoteResult) { self.result = result }

    init(cancelledBy: Name) { self.cancelledBy = cancelledBy }

    /// The same ending as this node's proposal, which outranks the earlier ones.
    func proposed(after earlier: [VoteEnding], _ cluster: ClusterView) -> VoteEnding {
        var ending = self
        (ending.node, ending.atMs) = (cluster.me, cluster.nowMs)
        ending.token = earlier.proposalToken(
            FencingToken.next(after: earlier.lastToken, by: cluster.me), by: cluster.me)
        ending.seen = earlier.seen(by: cluster.me, at: cluster.nowMs)
        return ending
    }
}
