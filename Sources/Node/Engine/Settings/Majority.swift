import CRDT
import Gossip
import JSON

/// The result of a quorum check: how many voters this node reaches, and how many a majority needs.
package struct Majority: Equatable, Sendable {
    package let reachable: Int
    package let needed: Int
    /// Whether waiting cannot bring a majority back (`Roster.hasLostMajority`).
    var isLost = false

    /// The cause and the remedy of a lost majority, for errors and the log.
    static let lostAdvice: String =
        "most voters were replaced at once, so the cluster has no majority; their disks may have writes that no "
        + "running node has; start those disks if they exist, then run `hypha member remove NAME --force` "
        + "for each replaced node until all vote"

    /// For the log of a node that founds or completes a cluster of two.
    static let pairAdvice: String =
        "a cluster of two nodes needs both for a majority: while one is down, the other accepts writes, but jobs, direct "
        + "messages, votes and strict work wait, and conditional writes fail; add a third node to survive the loss of one"

    package init(reachable: Int, needed: Int) { (self.reachable, self.needed) = (reachable, needed) }

    /// Throws 503 unless this node reaches a majority. `what` names the request in the error message.
    package func check(_ what: String) throws(NodeError) {
        guard reachable >= needed else {
            if isLost { throw NodeError(.noMajority, "\(what) needs a majority of the nodes: \(Self.lostAdvice)") }
            throw NodeError(
                .noMajority,
                "\(what) needs a majority of the nodes: this side reaches \(reachable) \(reachable == 1 ? "node" : "nodes") and needs "
                    + "\(needed); use a node on the majority side, or wait until the partition has healed")
        }
    }

    package var isHere: Bool { reachable >= needed }
}
