@testable import CRDT
@testable import Engine
@testable import JSON
@testable import ServiceKit
@testable import Work

/// Enumerates all runs of one strict task on three nodes, up to a number of decisions. The production `TaskDecider`
/// makes every decision, from a `TaskRecord` that is read from the encoded fields.
///
/// The search models the rest of the node:
///
/// - **Replication** is causal, and may delay or lose any entry. Before each decision, the deciding node applies any
///   causally closed set of the entries that it lacks. Delivering entries only then loses no run, because a node that
///   has applied less can still do all that one with more can.
/// - **The majority's lease** (`MajorityLease`) can pass to another node between any two decisions. Its holder has
///   applied all entries that one peer has stored for a confirmation or has used under the lease. Any node may also act
///   as the coordinator without the lease, as on the minority side of a partition.
/// - **Time** is the same at all nodes, and advances by half a lease.
/// - **Two agents** claim, renew and give up the task at any node. Each holds it from a confirmed grant until that
///   grant's lease ends, or until it has given the task up.
struct StrictLeaseSearch {
    /// A rule of the protocol outside `TaskDecider`. The tests of the search itself turn one off.
    enum Safeguard: CaseIterable {
        /// A proposal is confirmed only after a second node has stored it.
        case storedByMajority
        /// A node gets the majority's lease only with the entries of a peer.
        case readsPeer
        /// A node knows since when it has held the lease.
        case notesLapses
    }

    /// The runs of one search. A later start, or fewer ways to end a claim, leave time for longer runs.
    struct Scope {
        /// Whether the first node has already granted the task, and one peer has stored the proposal.
        var isGranted = false
        /// Whether a second node has then proposed a renewal, and the agent has given the task up there.
        var isGivenUp = false
        var hasTime = true
        var givesUp = true
        /// The number of decisions after the start that write something.
        let decisions: Int
    }

    struct Violation: Error, CustomStringConvertible {
        let invariant: String
        let steps: [String]

        var description: String { ([invariant] + steps).joined(separator: "\n") }
    }

    /// For each log, the last entry that a node has applied, as an index of `entries`. Index 0 stands for none.
    private struct View: Hashable {
        private var packed: UInt64 = 0
        static let entryBits = 21

        subscript(log: Int) -> Int {
            get { Int(truncatingIfNeeded: packed >> (Self.entryBits * log)) & (1 << Self.entryBits - 1) }
            set { packed ^= UInt64(self[log] ^ newValue) << (Self.entryBits * log) }
        }
    }

    /// The fields that one decision has written. Runs that make the same decision from the same view share the entry.
    private struct Entry {
        var log = 0, sequence = 0
        /// `Decision.number`.
        var number = 0
        /// The writer's view before the decision.
        var causes = View()
        var fields: [DocumentMap.Field] = []
        /// The grant, if the decision confirms one.
        var grant: (agent: Int, token: FencingToken, until: Int)?
        /// The end of the lease in the decision, in ticks.
        var until = 0
    }

    private enum Action: Hashable {
        case claim(agent: Int)
        case giveUp(agent: Int, FencingToken)
        case confirm
        case expire
        /// Revokes losing claims: the node's own, and with `isAlone` those of the other nodes too.
        case revoke(isAlone: Bool)
    }

    private struct Decision: Hashable {
        let node: Int, view: View, action: Action, tick: Int
        /// The number of earlier decisions in the run. Each takes a millisecond.
        let number: Int
        /// The number of the first decision that the node has made under its current lease; nil if it has no lease.
        let leasedSince: Int?

        var hasLease: Bool { leasedSince != nil }
    }

    private struct Agent: Hashable {
        /// Whether it has claimed the task since it last gave it up.
        var wantsTask = false
        /// The highest token that was confirmed for it.
        var token: FencingToken?
        /// The tick at which it stops working.
        var until = 0
    }

    private struct World: Hashable {
        /// The entries that each node has applied, and those of them that come with a lease from that node.
        var views = [View](repeating: View(), count: 3), reported = [View](repeating: View(), count: 3)
        var agents = [Agent(), Agent()]
        var tick = 0
        /// The node that has last decided under the lease, and the number of its first decision since it got the lease.
        var leaseHolder = 0, leasedSince = 0
    }

    private static let nodes = [ReplicaID(0xa), ReplicaID(0xb), ReplicaID(0xc)]
    private static let agents: [Name] = ["x", "y"]
    private static let startMs: UInt64 = 1_000_000, tickMs: UInt64 = 1_000

    private static let maximumCachedStates = 50_000

    private let terms: TaskTerms
    private let safeguards: Set<Safeguard>
    private let scope: Scope
    private var entries = [Entry()]
    /// The entry that each decision writes; 0 if it writes nothing.
    private var outcomes: [Decision: Int] = [:]
    private var states: [View: TaskState] = [:]
    private var visited: Set<World> = []
    private var path: [Decision] = []
    /// The number of decisions with which all runs begin.
    private var startCount = 0
    /// The number of times that a grant went to one agent after the other had held the task.
    private(set) var changesOfHands = 0
    private(set) var decisionCount = 0

    init(_ scope: Scope, without missing: Safeguard? = nil) throws {
        let json = #"{"description":"d","strict":true,"lease_ms":2000,"retry_ms":0,"max_attempts":100}"#
        var terms = try TaskTerms(json: JSONValue(Array(json.utf8)))
        (terms.id, terms.createdBy) = ("t", "boss")
        (self.terms, self.scope) = (terms, scope)
        safeguards = Set(Safeguard.allCases.filter { $0 != missing })
    }

    /// Throws the first `Violation`, with the decisions that lead to it.
    mutating func run() throws {
        var worlds = [World()]
        for action in scope.isGranted ? [Action.claim(agent: 0), .confirm] : [] {
            let decision = Decision(
                node: 0, view: worlds[0].views[0], action: action, tick: 0, number: path.count, leasedSince: 0)
            path.append(decision)
            worlds = try successors(of: worlds[0], decision)
        }
        if scope.isGivenUp, let token = worlds[0].agents[0].token {
            for action in [Action.claim(agent: 0), .giveUp(agent: 0, token)] {
                let view = merged(worlds[0].views[0], worlds[0].views[1])
                let decision = Decision(
                    node: 1, view: view, action: action, tick: 0, number: path.count, leasedSince: 2)
                path.append(decision)
                worlds = try worlds.flatMap { try successors(of: $0, decision) }
            }
        }
        startCount = path.count
        for world in worlds { try visit(world) }
    }

    // MARK: - Steps

    private mutating func visit(_ world: World) throws {
        var all = View()
        (all[0], all[1], all[2]) = (world.views[0][0], world.views[1][1], world.views[2][2])
        try checkMerged(all, world)
        guard path.count < scope.decisions + startCount, visited.insert(world).inserted else { return }
        for view in closedViews(within: all) {
            for node in 0..<3 where covers(view, world.views[node]) {
                let mayHaveLease =
                    !safeguards.contains(.readsPeer) || covers(view, world.reported[(node + 1) % 3])
                    || covers(view, world.reported[(node + 2) % 3])
                let leasedSince = node == world.leaseHolder ? world.leasedSince : path.count
                for action in try actions(in: view, world) {
                    for since in mayHaveLease ? [nil, leasedSince] : [nil] where since != nil || action != .confirm {
                        path.append(
                            Decision(
                                node: node, view: view, action: action, tick: world.tick, number: path.count,
                                leasedSince: since))
                        for next in try successors(of: world, path[path.count - 1]) { try visit(next) }
                        path.removeLast()
                    }
                }
            }
        }
        // Time matters only while a lease is running.
        guard scope.hasTime, (0..<3).contains(where: { history(all[$0]).contains { entries[$0].until > world.tick } })
        else { return }
        var next = world
        next.tick += 1
        try visit(next)
    }

    private mutating func actions(in view: View, _ world: World) throws -> [Action] {
        // The agents are interchangeable, so the first claim of a run is always that of the first agent.
        let isFirst = world.agents[0] == Agent() && world.agents[1] == Agent()
        var actions: [Action] = isFirst ? [.claim(agent: 0)] : [.claim(agent: 0), .claim(agent: 1)]
        actions += [.expire, .revoke(isAlone: false), .revoke(isAlone: true)]
        for agent in 0..<2 where scope.givesUp {
            if let token = world.agents[agent].token { actions.append(.giveUp(agent: agent, token)) }
        }
        if try state(of: view).claimed?.isProposal == true { actions.append(.confirm) }
        return actions
    }

    /// The worlds that a decision can lead to; none if it is refused or writes nothing.
    private mutating func successors(of world: World, _ decision: Decision) throws -> [World] {
        let (index, node) = (try outcome(of: decision), decision.node)
        guard index != 0 else { return [] }
        decisionCount += 1
        var next = world
        next.views[node] = decision.view
        next.views[node][node] = index
        if let since = decision.leasedSince {
            (next.reported[node], next.leaseHolder, next.leasedSince) = (next.views[node], node, since)
        }
        switch decision.action {
        case .claim(let agent): next.agents[agent].wantsTask = true
        case .giveUp(let agent, _): (next.agents[agent].wantsTask, next.agents[agent].until) = (false, 0)
        case .confirm, .expire, .revoke: break
        }
        if let grant = entries[index].grant { try deliver(grant, in: &next) }
        guard decision.action == .confirm, safeguards.contains(.storedByMajority) else { return [next] }
        // The proposal is on this node, and at least one peer has stored it.
        let proposal = try proposal(in: decision.view)
        return [(node + 1) % 3, (node + 2) % 3].map { peer in
            var stored = next
            stored.views[peer] = merged(next.views[peer], proposal)
            stored.reported[peer] = merged(next.reported[peer], proposal)
            return stored
        }
    }

    // MARK: - Invariants

    private mutating func deliver(_ grant: (agent: Int, token: FencingToken, until: Int), in world: inout World) throws
    {
        let (agent, rival) = (world.agents[grant.agent], world.agents[1 - grant.agent])
        guard rival.until <= world.tick else { throw violation("two agents never hold the task at once") }
        if let token = rival.token {
            guard token < grant.token else { throw violation("a new holder has a higher fencing token") }
            changesOfHands += 1
        }
        world.agents[grant.agent].token = max(agent.token ?? .lowest, grant.token)
        if agent.wantsTask { world.agents[grant.agent].until = max(agent.until, grant.until) }
    }

    private mutating func checkMerged(_ all: View, _ world: World) throws {
        for agent in 0..<2 where world.agents[agent].until > world.tick {
            guard try state(of: all).claimed?.agent != Self.agents[agent] else { continue }
            throw violation("a node that has applied all entries shows the agent that holds the task")
        }
    }

    private func violation(_ invariant: String) -> Violation {
        let steps = path.map { decision in
            let applied = (0..<3).map { entries[decision.view[$0]].sequence }
            return
                "tick \(decision.tick): node \(decision.node) has applied \(applied), and decides \(decision.action) "
                + (decision.hasLease ? "with" : "without") + " the lease"
        }
        return Violation(invariant: invariant, steps: steps)
    }

    // MARK: - The production code

    private mutating func outcome(of decision: Decision) throws -> Int {
        if let known = outcomes[decision] { return known }
        let entry = try decide(decision)
        precondition(entries.count < 1 << View.entryBits, "\(entries.count) entries do not fit into a view")
        if let entry { entries.append(entry) }
        let index = entry == nil ? 0 : entries.count - 1
        outcomes[decision] = index
        return index
    }

    private mutating func decide(_ decision: Decision) throws -> Entry? {
        let (me, state) = (Self.nodes[decision.node], try state(of: decision.view))
        let nowMs = Self.startMs + UInt64(decision.tick) * Self.tickMs + UInt64(decision.number)
        let input: TaskDecider.Input
        switch decision.action {
        case .claim(let agent): input = .claim(Self.agents[agent], leaseMs: nil)
        case .giveUp(let agent, let token): input = .fail(Self.agents[agent], token, FailureReport(isLost: true))
        case .confirm: input = .confirm
        case .revoke: input = .check(agentHasRetired: false)
        case .expire:
            guard let dueMs = state.dueMs, dueMs <= nowMs else { return nil }
            input = .due(dueMs)
        }
        var cluster = ClusterView(
            me: me, decides: true, present: decision.action == .revoke(isAlone: true) ? [me] : Set(Self.nodes),
            majority: Majority(reachable: decision.hasLease ? 2 : 1, needed: 2), nowMs: nowMs)
        if let since = decision.leasedSince, safeguards.contains(.notesLapses) {
            // The decision with that number is this one, or an earlier one of this node.
            let tick = since == decision.number ? decision.tick : path[since].tick
            cluster.majoritySinceMs = Self.startMs + UInt64(tick) * Self.tickMs + UInt64(since)
        }
        var (decider, effects) = (TaskDecider(state, cluster), [TaskDecider.Effect]())
        guard (try? decider.handle(input, into: &effects)) != nil else { return nil }

        var entry = Entry(log: decision.node, number: decision.number, causes: decision.view)
        entry.sequence = entries[decision.view[decision.node]].sequence + 1
        let stamp = HybridTimestamp(milliseconds: nowMs, replica: me)
        for case .set(let name, let value) in effects {
            entry.fields.append(.init(name: name, value: value, stamp: stamp))
        }
        guard !entry.fields.isEmpty else { return nil }
        guard let claim = decider.state.claimed, let agent = Self.agents.firstIndex(of: claim.agent) else {
            return entry
        }
        entry.until = Int((claim.lease.untilMs - Self.startMs) / Self.tickMs)
        if decision.action == .confirm, !claim.isProposal { entry.grant = (agent, claim.token, entry.until) }
        return entry
    }

    /// The task at a node that has applied these entries.
    private mutating func state(of view: View) throws -> TaskState {
        if let known = states[view] { return known }
        let created = HybridTimestamp(milliseconds: Self.startMs, replica: Self.nodes[0])
        // Apply the entries in the order of their stamps, so that the last write of a field wins.
        guard
            let last = [view[0], view[1], view[2]].filter({ $0 != 0 }).max(by: {
                entries[$0].number < entries[$1].number
            })
        else { return TaskState(terms, created: created) }
        let entry = entries[last]
        var earlier = view
        earlier[entry.log] = entry.causes[entry.log]
        var state = try state(of: earlier)
        for field in entry.fields { try state.record.read(field, named: field.name) }
        if states.count == Self.maximumCachedStates { states.removeAll() }
        states[view] = state
        return state
    }

    /// The entries that a peer has once it has stored the proposal that a view shows. As in `isStoredByMajority`, that is
    /// the proposer's log as far as the view has it.
    private mutating func proposal(in view: View) throws -> View {
        let writer = try state(of: view).claimed?.stamp.replica
        guard let log = Self.nodes.firstIndex(where: { $0 == writer }) else {
            throw violation("a proposal has a writer")
        }
        var stored = entries[view[log]].causes
        stored[log] = view[log]
        return stored
    }

    // MARK: - Views

    /// An entry and the earlier entries of its log, newest first.
    private func history(_ last: Int) -> [Int] {
        last == 0 ? [] : [last] + history(entries[last].causes[entries[last].log])
    }

    // Within one run, a later entry of a log has a higher index, because its view contains the earlier ones.
    private func covers(_ a: View, _ b: View) -> Bool { a[0] >= b[0] && a[1] >= b[1] && a[2] >= b[2] }

    private func merged(_ a: View, _ b: View) -> View {
        var view = a
        for log in 0..<3 { view[log] = max(a[log], b[log]) }
        return view
    }

    /// The views that contain the causes of each of their entries.
    private func closedViews(within all: View) -> [View] {
        var views = [View()]
        for log in 0..<3 {
            let lasts = history(all[log]) + [0]
            views = views.flatMap { view in
                lasts.map { last in
                    var view = view
                    view[log] = last
                    return view
                }
            }
        }
        return views.filter { view in (0..<3).allSatisfy { covers(view, entries[view[$0]].causes) } }
    }
}
