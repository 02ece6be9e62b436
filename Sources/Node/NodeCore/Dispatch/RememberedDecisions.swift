import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A cache of the decisions that this node has made as the coordinator of forwarded requests. If a link fails before
/// the response arrives, the peer's retry gets the cached decision, so the handler does not run twice.
struct RememberedDecisions: Sendable {
    static let maximum = 4_096
    /// The limit on the total size of their bodies.
    static let maximumBytes = 32 << 20

    private struct Key: Hashable {
        let caller: ReplicaID
        let number: UInt64
    }
    private typealias Known = (decision: Decision, head: EntryName?, until: Instant)

    private var known: [Key: Known] = [:]
    /// Oldest first.
    private var order: [Key] = []
    private var bytes = 0

    var count: Int { known.count }

    func decision(for number: UInt64, of caller: ReplicaID) -> (Decision, head: EntryName?)? {
        known[Key(caller: caller, number: number)].map { ($0.decision, $0.head) }
    }

    /// Forgets a proposal that its peer has withdrawn, so that a late copy of the request cannot revive it. Returns
    /// whether there was one.
    mutating func removeProposal(for number: UInt64, of caller: ReplicaID) -> Bool {
        let key = Key(caller: caller, number: number)
        guard let old = known[key], old.decision.isProposal else { return false }
        let withdrawn = Decision(.unavailable("the request was withdrawn; send it again"), .standard)
        bytes += withdrawn.body.count - old.decision.body.count
        known[key] = Known(decision: withdrawn, head: nil, until: old.until)
        return true
    }

    mutating func add(
        _ decision: Decision, head: EntryName?, for number: UInt64, of caller: ReplicaID, now: Instant, until: Instant
    ) {
        let key = Key(caller: caller, number: number)
        guard known.updateValue(Known(decision: decision, head: head, until: until), forKey: key) == nil else { return }
        order.append(key)
        bytes += decision.body.count
        var gone = 0
        while gone < order.count, let first = known[order[gone]],
            first.until <= now || known.count > Self.maximum || bytes > Self.maximumBytes
        {
            bytes -= first.decision.body.count
            known[order[gone]] = nil
            gone += 1
        }
        order.removeFirst(gone)
    }
}
