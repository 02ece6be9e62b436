import CRDT
import Gossip

/// Keeps a node from coordinating a key until the previous coordinator has stopped deciding, and this node has applied
/// its writes.
///
/// Coordinators follow from the list of members, and news of a member travels apart from its log entries. So a node
/// that gains keys first sends a request to each possible *predecessor*. There are two such cases:
///
/// - A peer *steps down*: it leaves or becomes impaired. This node waits for that peer, for the keys that it had.
/// - This node *returns*: it finds its first peer after a start, or becomes healthy. It waits for all present peers,
///   for all keys.
///
/// A predecessor responds once it has seen the requester's incarnation, and so has given up the keys that the requester
/// outranks it for. The response is its version vector. The wait ends when this node has applied that vector:
///
///     unsent ── link ──► sent ── response ──► applying ── applied ──► (over)
///        │  ◄── link lost ──┘
///        └── peer has left ──► relayed
///
/// Availability comes first, so every wait also ends when the peer is declared dead, or at a time limit.
package struct Handover: Sendable {
    /// How long a predecessor may take to respond. A leaving node waits up to four seconds for its slowest link.
    static let responseLimitMs: UInt64 = 5_000
    /// How long this node may take to apply the entries that a response names.
    static let applyLimitMs: UInt64 = 30_000

    /// A present member's rank as a coordinator.
    enum Standing: Comparable, Sendable { case impaired, healthy }

    /// The keys that a predecessor may have coordinated.
    enum Keys: Equatable, Sendable {
        case all
        /// Those for which it outranked this node, with the standing that it had before it stepped down.
        case outranked(as: Standing)
    }

    struct Wait: Sendable {
        enum Phase: Equatable, Sendable {
            case unsent
            case sent(number: UInt64, link: LinkID)
            case applying(VersionVector)
            /// The peer has left, and its link has closed before the news arrived. Other nodes supply any entries
            /// that this node lacks.
            case relayed
        }

        let peer: ReplicaID
        var keys: Keys
        var deadline: Instant
        var phase = Phase.unsent
        var hasLeft = false
        /// Whether the peer has stepped down during or before this wait.
        var hasSteppedDown = false
    }

    enum Effect: Equatable, Sendable {
        case request(ReplicaID, number: UInt64)
        /// This node has taken over from the peer.
        case completed(ReplicaID)
        /// This node takes over at the time limit, and may lack the peer's last writes.
        case timedOut(ReplicaID)
    }

    /// The time for which this node, after it has returned, also waits for the peers that it learns of.
    private enum Return: Sendable {
        /// This node has not had a peer since its start.
        case alone
        case meeting(until: Instant)
        case over
    }

    /// The time that entries need to arrive through other nodes.
    private let relayMs: UInt64
    /// Ordered by peer.
    private(set) var waits: [Wait] = []
    /// The last request of each peer that has no response yet.
    private var requests: [ReplicaID: (number: UInt64, incarnation: Incarnation)] = [:]
    /// The present peers and this node, at the last call of `follow`.
    private var standings: [ReplicaID: Standing] = [:]
    private var ownStanding = Standing.healthy
    private var ownReturn = Return.alone
    private var lastNumber: UInt64 = 0
    /// `Cluster.memberChanges` at the last call of `follow`.
    var seenMembers: Int?
    private(set) var wake: Instant?

    init(relayMs: UInt64) { self.relayMs = relayMs }

    // MARK: - Taking over

    /// Begins and ends waits after the members have changed.
    mutating func follow(_ members: [Member], me: Member, now: Instant) {
        let before = exchange(&standings, with: [:])
        var left: Set<ReplicaID> = []
        for member in members where member.replica != me.replica {
            if member.isPresent { standings[member.replica] = member.standing }
            if member.state == .left { left.insert(member.replica) }
        }
        let deadline = now.advanced(milliseconds: Self.responseLimitMs)
        var all = Dictionary(uniqueKeysWithValues: waits.map { ($0.peer, $0) })
        for peer in awaitedOnReturn(as: me.standing, known: before, now: now) {
            all[peer] = Wait(peer: peer, keys: .all, deadline: deadline)
        }
        for (peer, old) in before {
            let new = standings[peer]
            if left.contains(peer) || old == .healthy && new == .impaired {
                // An earlier response does not cover the decisions that the peer has made since.
                let keys = all[peer]?.keys ?? .outranked(as: old)
                all[peer] = Wait(peer: peer, keys: keys, deadline: deadline, hasLeft: new == nil, hasSteppedDown: true)
            } else if new == nil || new == .healthy && all[peer]?.keys == .outranked(as: .healthy) {
                // The peer is dead, or has its keys back.
                all[peer] = nil
            }
        }
        waits = all.values.sorted { $0.peer < $1.peer }
        wake = waits.map(\.deadline).min()
    }

    /// The peers for which a wait begins because this node has returned. `known` are the peers that were present before.
    private mutating func awaitedOnReturn(
        as standing: Standing, known: [ReplicaID: Standing], now: Instant
    ) -> [ReplicaID] {
        var hasReturned = exchange(&ownStanding, with: standing) < standing
        switch ownReturn {
        case .alone: hasReturned = !standings.isEmpty
        case .meeting(let until) where now < until && !hasReturned: return standings.keys.filter { known[$0] == nil }
        case .meeting, .over: break
        }
        guard hasReturned else { return [] }
        ownReturn = .meeting(until: now.advanced(milliseconds: Self.responseLimitMs))
        return Array(standings.keys)
    }

    /// Sends requests over new links, and ends the waits that are over. Call it after every input while `wake` is set.
    mutating func advance(now: Instant, link: (ReplicaID) -> LinkID?, hasRead: (VersionVector) -> Bool) -> [Effect] {
        var effects: [Effect] = []
        waits = exchange(&waits, with: []).compactMap { wait in
            var wait = wait
            var isComplete = false
            switch wait.phase {
            case .sent(_, let old) where link(wait.peer) == old: break
            // A leaving node closes its links once its peers have applied its entries.
            case .sent where wait.hasLeft: isComplete = true
            case .unsent, .sent:
                if let link = link(wait.peer) {
                    lastNumber += 1
                    wait.phase = .sent(number: lastNumber, link: link)
                    effects.append(.request(wait.peer, number: lastNumber))
                } else if wait.hasLeft {
                    (wait.phase, wait.deadline) = (.relayed, now.advanced(milliseconds: relayMs))
                } else {
                    wait.phase = .unsent
                }
            case .applying(let vector): isComplete = hasRead(vector)
            case .relayed: isComplete = now >= wait.deadline
            }
            guard isComplete || now >= wait.deadline else { return wait }
            effects.append(isComplete ? .completed(wait.peer) : .timedOut(wait.peer))
            return nil
        }
        wake = waits.lazy.map(\.deadline).min()
        // Each response came after the peer's member table, so this node knows all members that could have had its keys.
        if waits.isEmpty, case .meeting = ownReturn { ownReturn = .over }
        return effects
    }

    /// Records a predecessor's response. One to an earlier request is ignored.
    mutating func receive(response number: UInt64, _ vector: VersionVector, from peer: ReplicaID, now: Instant) {
        guard let at = waits.firstIndex(where: { $0.peer == peer }), case .sent(number, _) = waits[at].phase else {
            return
        }
        (waits[at].phase, waits[at].deadline) = (.applying(vector), now.advanced(milliseconds: Self.applyLimitMs))
    }

    // MARK: - Handing over

    var hasRequests: Bool { !requests.isEmpty }

    mutating func receive(request number: UInt64, _ incarnation: Incarnation, from peer: ReplicaID) {
        requests[peer] = (number, incarnation)
    }

    /// Forgets a peer's request, which it repeats over its next link.
    mutating func unlinked(_ peer: ReplicaID) { requests[peer] = nil }

    /// Removes and returns the requests to which this node can respond now, ordered by peer.
    mutating func takeDueRequests(me: Member, member: (ReplicaID) -> Member?) -> [(peer: ReplicaID, number: UInt64)] {
        // A requester that has just started may not know the node from which this one is taking over, so the response
        // must cover that node's writes too. A node that steps down itself never waits, which rules out cycles.
        guard me.state == .left || me.isImpaired || !waits.contains(where: \.hasSteppedDown) else { return [] }
        let due = requests.filter { peer, request in
            me.state == .left || member(peer).map { $0.isPresent && $0.incarnation >= request.incarnation } == true
        }
        for peer in due.keys { requests[peer] = nil }
        return due.map { (peer: $0.key, number: $0.value.number) }.sorted { $0.peer < $1.peer }
    }
}

extension Member {
    var standing: Handover.Standing { isImpaired ? .impaired : .healthy }
}
