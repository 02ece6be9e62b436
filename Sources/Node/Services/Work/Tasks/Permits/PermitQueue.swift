import CRDT
import JSON

/// The permits for one concurrency key or one agent, and the rule that grants them.
///
/// A grant is never taken back. So a permit that arrives late with an earlier stamp goes next but displaces no holder,
/// and the holders from both sides of a partition all finish before the queue moves again.
///
/// A strict permit is granted in two phases, like a `FencedDecision`. A proposal that a majority has stored may have been
/// confirmed on the other side of a partition, so it occupies a slot. Of proposals that have not seen each other, only
/// the latest can have been confirmed.
struct PermitQueue: Sendable {
    /// The most permits that one decision grants. Its writes cause the next decision.
    private static let maximumActions = 64

    /// A coordinator that has the majority's lease, and the time since which it has had it without a break.
    struct Tenure: Sendable {
        let node: ReplicaID, sinceMs: UInt64
    }

    enum Action: Equatable, Sendable {
        case grant(Name)
        case propose(Name)
        /// Grant it once a majority has stored the proposal.
        case confirm(Name)
    }

    private struct Place: Sendable {
        let id: Name, priority: Int, createdMs: UInt64, node: ReplicaID, isStrict: Bool
    }

    let resource: Permit.Resource
    /// The key or the agent.
    let name: Name
    private(set) var granted: Set<Name> = []
    private var proposed: [Name: Permit] = [:]
    /// In the order of their turns. It is a slice, so that removing the first takes constant time.
    private var waiting: ArraySlice<Place> = []
    private var strictWaitingCount = 0

    init(_ resource: Permit.Resource, _ name: Name) { (self.resource, self.name) = (resource, name) }

    /// The number of permits that are not granted yet.
    var pendingCount: Int { waiting.count + proposed.count }
    var count: Int { granted.count + pendingCount }
    var needsMajority: Bool { strictWaitingCount > 0 || !proposed.isEmpty }

    mutating func insert(_ permit: Permit) {
        switch permit.state {
        case .granted: granted.insert(permit.id)
        case .proposed: proposed[permit.id] = permit
        case .waiting:
            let place = Place(
                id: permit.id, priority: permit.priority, createdMs: permit.createdMs, node: permit.node,
                isStrict: permit.isStrict)
            waiting.insert(place, at: index(of: permit))
            if permit.isStrict { strictWaitingCount += 1 }
        }
    }

    /// Removes a permit that was inserted with the same value.
    mutating func remove(_ permit: Permit) {
        switch permit.state {
        case .granted: granted.remove(permit.id)
        case .proposed: proposed[permit.id] = nil
        case .waiting:
            let at = index(of: permit)
            if at == waiting.startIndex { waiting.removeFirst() } else { waiting.remove(at: at) }
            if waiting.startIndex > waiting.count { waiting = Array(waiting)[...] }
            if permit.isStrict { strictWaitingCount -= 1 }
        }
    }

    private func index(of permit: Permit) -> Int {
        waiting.partitionPoint { (permit.priority, $0.createdMs, $0.id) >= ($0.priority, permit.createdMs, permit.id) }
    }

    /// The number of permits that come before one that is not granted, including the holders.
    func count(before permit: Permit) -> Int {
        granted.count + (permit.state == .waiting ? proposed.count + index(of: permit) - waiting.startIndex : 0)
    }

    /// Whether a node has a waiting request with at least this priority, and with this strictness.
    func hasRequest(of node: ReplicaID, priority: Int, isStrict: Bool) -> Bool {
        waiting.lazy.prefix { $0.priority >= priority }.contains { $0.node == node && $0.isStrict == isStrict }
    }

    /// The coordinator's next writes. `tenure` is nil without a majority.
    func actions(limit: Int, _ tenure: Tenure?) -> [Action] {
        var (free, actions) = (max(0, limit - granted.count), [Action]())
        for permit in proposed.values.sorted(by: { ($0.atMs, $0.id) > ($1.atMs, $1.id) }).prefix(free) {
            free -= 1
            guard let tenure else { continue }
            let isOwn = permit.node == tenure.node && permit.atMs >= tenure.sinceMs
            actions.append(isOwn ? .confirm(permit.id) : .propose(permit.id))
        }
        for place in waiting {
            guard free > 0, actions.count < Self.maximumActions else { break }
            if place.isStrict, tenure == nil {
                // Only a key guarantees an order.
                if resource == .key { break } else { continue }
            }
            actions.append(place.isStrict ? .propose(place.id) : .grant(place.id))
            free -= 1
        }
        return actions
    }
}
