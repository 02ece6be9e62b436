import Engine
import Gossip
import JSON
import NodeCore
import Transport

/// The header `Prefer: peer` (RFC 7240), with which a client avoids a node whose writes would have only one copy.
///
/// Such a node refuses the request before it has any effect. The client then moves to another node, or repeats the
/// request without the header (docs/reference/retries.md).
enum PeerPreference {
    /// Requests for the node's own status and members are meant for this node.
    static func applies(to request: Request, _ head: HTTPRequestHead, _ bytes: RawSpan) -> Bool {
        guard request.traits.kind == .read || request.traits.kind == .write else { return false }
        var isListed = false
        head.eachListItem(of: "prefer", in: bytes) { isListed = isListed || bytes.equalsIgnoringCase($0, "peer") }
        return isListed
    }

    /// Throws if the node reaches none of the other members. A cluster of one can never have a second copy.
    static func check(_ engine: borrowing Engine) throws(Refusal) {
        guard engine.kernel.cluster.membership.aliveCount < 2, engine.kernel.cluster.roster.members.count > 1 else {
            return
        }
        throw Refusal(
            .unavailable, "this node has no peer, and has done nothing; use another node, or leave out `Prefer: peer`",
            field: "Prefer")
    }
}
