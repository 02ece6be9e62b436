import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The connections over which agents take work, their load, and the tasks that wait for them.
///
/// Every node derives the connections from presence and the load from the claims, so a coordinator can assign a task to
/// an agent at any node. Only a task's coordinator queues it.
package struct Workers: Sendable {
    /// The presence group that sessions join to take work. No queue group can have this name.
    package static let group = WorkerInstance.commonGroup

    /// The agents that can do a task.
    struct Need: Hashable, Sendable {
        /// One of these; any if there are none.
        var agents: [Name] = []
        var skills: [Name] = []
        /// The agent of a posted task must have a manifest, unlike that of a step.
        var isPosted = false
        /// The highest price that the agent may ask; 0 for any.
        var maximumPrice = 0
        /// Each of these must allow `write agent` for it.
        var restrictions: [Grants] = []
        /// Those of `agents` that are a `Prompt`. A gateway does the work of each, unless a process takes work under its name.
        var prompts: [Name] = []
        /// Those of `Workers.knownScopes` that include the task. With these instead of the task's name, all tasks that
        /// the same workers may do share one queue.
        var scopes: Set<WorkScope> = []
        var excludedVersions = BugPause.Versions()

        /// The same need, of those of its agents that are in a list; nil if there is none.
        func restricted(to names: [Name]) -> Need? {
            var need = self
            need.agents = names.filter { agents.isEmpty || agents.contains($0) }
            return need.agents.isEmpty ? nil : need
        }

        func fits(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
            guard agents.isEmpty || agents.contains(agent), !isPosted || tx.agents.exists(agent),
                maximumPrice == 0 || tx.agents.price(of: agent) <= Double(maximumPrice)
            else { return false }
            // A gateway can only run prompts, so it would fail a task that is open to any agent.
            if agents.isEmpty, skills.isEmpty, tx.agents.isGateway(agent) { return false }
            if agents.isEmpty, isPosted, !tx.agents.taskDefaults(of: agent).takesOpenTasks { return false }
            for skill in skills where !tx.agents.hasSkill(skill, agent) { return false }
            return restrictions.allSatisfy { $0.allows(.write, .agent, agent.canonical.span.bytes) }
        }

        fileprivate var text: String {
            let names = agents.map { "\"\($0.shown)\"" }.joined(separator: " or ")
            let abilities = skills.map { "\"\($0.shown)\"" }.joined(separator: " and ")
            return "agent" + (names.isEmpty ? "" : " \(names)") + (abilities.isEmpty ? "" : " that can \(abilities)")
        }
    }

    /// The number of tasks that each connection of each agent takes at a time.
    private var limits: [Name: [Worker: Int]] = [:]
    /// For the keys of `limits`.
    private var ranking = AgentRanking()
    /// The number of the best agents for a task whose connections are compared.
    static let shortlist = 16
    /// The keys of `limits` that are model gateways.
    private var gateways: Set<Name> = []
    /// By agent and version: the latest `WorkerVersion.startedMs` of its connections.
    private var versionStartsMs: [Name: [String: UInt64]] = [:]
    /// For the connections that may not do every task.
    private var scopes: [Worker: WorkScope] = [:]
    /// The number of connections with each value of `scopes`.
    private var scopeUses: [WorkScope: Int] = [:]
    /// For the connections that do not have every capability. These divide no queues, because a `Need` has its skills.
    private var capabilityScopes: [Worker: WorkScope] = [:]
    /// The scopes for which the queues are divided. Some are kept without a connection, because long polls come and go.
    private var knownScopes: Set<WorkScope> = []
    private static let maximumUnusedScopes = 256
    package private(set) var count = 0
    private var holders: [Name: Worker] = [:]
    private var tasksByWorker: [Worker: Set<Name>] = [:]
    /// By agent: the keys of `tasksByWorker` that are open or closed WebSockets. The end of a long poll affects no task.
    private var holdingSockets: [Name: Set<Worker>] = [:]
    private var tasksByAgent: [Name: Set<Name>] = [:]

    private var queues = TaskQueues()
    /// The queues for which an agent may have capacity, and the agents that may have capacity for any queue.
    private var promising: Set<Need> = [], freed: Set<Name> = []
    private var rivals = RivalTasks()
    /// The queues that have yielded to `rivals`, and when to look at them again at the latest.
    private var yielding: Set<Need> = [], yieldingUntil: Instant?

    /// The queues that may be waiting for a slot of an agent (`Permits`).
    private var awaitingSlots: Set<Need> = []

    /// Whether presence may have changed since `refresh`, and the `Presence.revision` that it has read.
    private var isStale = true
    private var revision: Int?

    /// When `refresh` has to be called.
    var refreshDue: Instant? { isStale ? Instant(microseconds: 0) : nil }
    /// When `next` may return a task.
    var assignmentDue: Instant? { promising.isEmpty && freed.isEmpty ? yieldingUntil : Instant(microseconds: 0) }
    var waitingCount: Int { queues.waiting.count }
    /// When the longest-waiting step was queued. Posted tasks do not count, because agents may claim them by their ids.
    /// Nor do paused steps.
    var stepWaitingSinceMs: UInt64? {
        queues.waiting.values.lazy.filter { $0.ticket.task.isStep && $0.need.excludedVersions.names.isEmpty }
            .map(\.sinceMs).min()
    }
    var heldTasks: some Collection<Name> { holders.keys }
    package var agents: some Collection<Name> { limits.keys }

    package var hasGateway: Bool { !gateways.isEmpty }

    func tasks(of agent: Name) -> Set<Name> { tasksByAgent[agent] ?? [] }
    func isConnected(_ agent: Name) -> Bool { limits[agent] != nil }
    func isConnected(_ worker: Worker) -> Bool { limits[worker.agent]?[worker] != nil }
    /// Whether the WebSocket over which an agent received a claim has closed.
    func hasDisconnected(_ claim: TaskClaim) -> Bool {
        claim.worker.map { !$0.connection.session.isPoll && !isConnected($0) } ?? false
    }

    /// A connection of an agent, preferably one that takes new work.
    func connection(of agent: Name, for task: TaskState, _ tx: borrowing Transaction) -> Worker? {
        preferred(among: limits[agent] ?? [:], task, tx)
    }

    /// A connection of the same process. An agent's connections without an instance count as one process.
    func reconnection(of worker: Worker, for task: TaskState, _ tx: borrowing Transaction) -> Worker? {
        preferred(among: (limits[worker.agent] ?? [:]).filter { $0.key.instance == worker.instance }, task, tx)
    }

    private func preferred(among limits: [Worker: Int], _ task: TaskState, _ tx: borrowing Transaction) -> Worker? {
        let skills = task.claimed?.gateway == nil ? task.terms.skills : []
        return limits.filter { (scopes[$0.key]?.includes(task.subject) ?? true) && isGranted(skills, to: $0.key, tx) }
            .min { ($1.value, $0.key.connection) < ($0.value, $1.key.connection) }?.key
    }

    private func isGranted(_ skills: [Name], to worker: Worker, _ tx: borrowing Transaction) -> Bool {
        guard !skills.isEmpty, let scope = capabilityScopes[worker] else { return true }
        return tx.agents.covers(skills, scope)
    }

    // MARK: - Connections

    mutating func notePresenceChanged() { isStale = true }

    /// Reads the changes of presence. Returns the tasks whose agents have lost or gained a connection.
    mutating func refresh(_ tx: borrowing Transaction) -> [Name] {
        guard exchange(&isStale, with: false) else { return [] }
        let changed =
            exchange(&revision, with: tx.clients.presence.revision).flatMap(tx.clients.presence.agents(changedSince:))
            ?? Set(tx.clients.presence.onlineAgents(now: tx.now)).union(limits.keys)
        var (concerned, newScopes) = ([Name](), Set<WorkScope>())
        for agent in changed.sorted() {
            let before = limits[agent]
            readConnections(of: agent, tx)
            newScopes.formUnion((limits[agent] ?? [:]).keys.compactMap { scopes[$0] })
            guard before != limits[agent] else { continue }
            noteChange(of: agent, tx)
            for holder in holdingSockets[agent] ?? [] where before?[holder] == nil || !isConnected(holder) {
                concerned += tasksByWorker[holder] ?? []
            }
        }
        divideQueues(for: newScopes.filter { !knownScopes.contains($0) }, tx.meter)
        return concerned
    }

    private mutating func readConnections(of agent: Name, _ tx: borrowing Transaction) {
        for (worker, limit) in limits.removeValue(forKey: agent) ?? [:] {
            if limit > 0 { count -= 1 }
            capabilityScopes[worker] = nil
            guard let scope = scopes.removeValue(forKey: worker), let uses = scopeUses[scope] else { continue }
            scopeUses[scope] = uses > 1 ? uses - 1 : nil
        }
        versionStartsMs[agent] = nil
        for (connection, session, isGone) in tx.clients.presence.sessions(of: agent, now: tx.now) where !isGone {
            guard let (limit, instance) = session.work else { continue }
            let version = session.version
            let worker = Worker(connection: connection, agent: agent, instance: instance, version: version?.name)
            if let version, version.startedMs > versionStartMs(of: worker) {
                versionStartsMs[agent, default: [:]][version.name] = version.startedMs
            }
            limits[agent, default: [:]][worker] = limit
            (scopes[worker], capabilityScopes[worker]) = (
                session.workScope?.only(.task), session.workScope?.only(.capability)
            )
            if let scope = scopes[worker] { scopeUses[scope, default: 0] += 1 }
            if limit > 0 { count += 1 }
        }
    }

    /// Moves the waiting tasks that a worker with a new scope may do into queues of their own.
    private mutating func divideQueues(for new: Set<WorkScope>, _ meter: Meter) {
        guard !new.isEmpty else { return }
        if knownScopes.count < scopeUses.count + Self.maximumUnusedScopes {
            knownScopes.formUnion(new)
        } else {
            knownScopes = Set(scopeUses.keys)
        }
        meter.charge(steps: 4 * new.count * queues.waiting.count)
        let moved = queues.waiting.values.filter { task in new.contains { $0.includes(task.ticket.subject) } }
        for (need, ticket, sinceMs) in moved { _ = enqueue(ticket, for: need, nowMs: sinceMs) }
    }

    /// The need, narrowed to the workers whose grants include a task's subject.
    func narrow(_ need: Need, to subject: Name) -> Need {
        var need = need
        need.scopes = knownScopes.filter { $0.includes(subject) }
        return need
    }

    /// The connections that work for an agent and whose grants allow a task, with their limits.
    private func connections(of agent: Name, for need: Need, _ tx: borrowing Transaction) -> [Worker: Int] {
        let own = limits[agent] ?? [:]
        var all = need.skills.isEmpty ? own : own.filter { isGranted(need.skills, to: $0.key, tx) }
        if need.prompts.contains(agent), own.values.max() ?? 0 == 0 {
            for gateway in gateways { all.merge(limits[gateway] ?? [:]) { $1 } }
        }
        return scopes.isEmpty ? all : all.filter { scopes[$0.key].map(need.scopes.contains) ?? true }
    }

    /// Records the worker that holds a task; nil for none.
    mutating func note(_ task: Name, heldBy worker: Worker?) {
        let old = holders[task]
        guard old != worker else { return }
        holders[task] = worker
        if let old {
            tasksByWorker[old]?.remove(task)
            if tasksByWorker[old]?.isEmpty == true {
                tasksByWorker[old] = nil
                holdingSockets[old.agent]?.remove(old)
                if holdingSockets[old.agent]?.isEmpty == true { holdingSockets[old.agent] = nil }
            }
            tasksByAgent[old.agent]?.remove(task)
            if tasksByAgent[old.agent]?.isEmpty == true { tasksByAgent[old.agent] = nil }
            noteLoad(of: old.agent)
            noteCapacity(of: old.agent)
        }
        guard let worker else { return }
        tasksByWorker[worker, default: []].insert(task)
        if !worker.connection.session.isPoll { holdingSockets[worker.agent, default: []].insert(worker) }
        tasksByAgent[worker.agent, default: []].insert(task)
        noteLoad(of: worker.agent)
    }

    private mutating func noteLoad(of agent: Name) {
        if let rank = ranking.rank(of: agent) { setRank(rank, skills: ranking.skills(of: agent)) }
    }

    private mutating func setRank(_ rank: AgentRanking.Rank, skills: Set<Name>) {
        var rank = rank
        (rank.isFull, rank.load) = (!hasCapacity(rank.agent), tasksByAgent[rank.agent]?.count ?? 0)
        ranking.set(rank, skills: skills)
    }

    mutating func noteReputation(of agent: Name, _ tx: borrowing Transaction) {
        if isConnected(agent) { readRank(of: agent, skills: ranking.skills(of: agent), tx) }
    }

    private mutating func readRank(of agent: Name, skills: Set<Name>, _ tx: borrowing Transaction) {
        let (quality, me) = (Int(Reputation(of: agent, tx).qualityInTasks * 10), tx.cluster.me)
        let isRemote = limits[agent]?.keys.allSatisfy { $0.connection.node != me } ?? true
        setRank(
            .init(agent: agent, quality: quality, price: tx.agents.price(of: agent), isRemote: isRemote), skills: skills
        )
    }

    /// Notes that an agent's skills, its manifest or its connections have changed.
    mutating func noteChange(of agent: Name, _ tx: borrowing Transaction) {
        if isConnected(agent), tx.agents.isGateway(agent) { gateways.insert(agent) } else { gateways.remove(agent) }
        if isConnected(agent) {
            readRank(of: agent, skills: tx.agents.skills(of: agent), tx)
        } else {
            ranking.remove(agent)
        }
        noteCapacity(of: agent)
        if hasGateway, Prompt.exists(agent, tx) { for gateway in gateways { noteCapacity(of: gateway) } }
    }

    /// Notes that an agent may be able to take more tasks, or other ones.
    private mutating func noteCapacity(of agent: Name) { if !queues.isEmpty { freed.insert(agent) } }

    private func hasCapacity(_ agent: Name) -> Bool {
        limits[agent]?.contains { worker, limit in limit > tasksByWorker[worker]?.count ?? 0 } ?? false
    }

    mutating func noteSlotsChanged() { promising.formUnion(exchange(&awaitingSlots, with: [])) }

    /// The agents that a need names, or else the best `most` that fit it, for which `choose` has a result.
    private func connectedAgents<Result>(
        for need: Need, atMost most: Int, includingFull: Bool, _ tx: borrowing Transaction, _ choose: (Name) -> Result?
    ) -> [Result] {
        var found: [Result] = []
        func consider(_ agent: Name) {
            tx.meter.charge(steps: 4)
            if need.fits(agent, tx), let result = choose(agent) { found.append(result) }
        }
        for agent in need.agents where isConnected(agent) || hasGateway && need.prompts.contains(agent) {
            consider(agent)
        }
        guard need.agents.isEmpty else { return found }
        ranking.forEachCandidate(for: need.skills) { rank in
            guard includingFull || !rank.isFull else { return false }
            consider(rank.agent)
            return found.count < most
        }
        return found
    }

    /// The agents that fit and have capacity, each with its connection of the best `Rank`. Unless the need names its
    /// agents, these are the best `most` of the `AgentRanking`.
    func free(_ need: Need, for ticket: TaskTicket, atMost most: Int = shortlist, _ tx: borrowing Transaction) -> [(
        agent: Name, worker: Worker, load: Int
    )] {
        let me = tx.cluster.me
        return connectedAgents(for: need, atMost: most, includingFull: false, tx) { agent in
            if tx.reading(Permits.self, { $0.isBehindRequest(of: me, ticket, at: agent) }) { return nil }
            let ranked = connections(of: agent, for: need, tx).compactMap {
                worker, limit -> (worker: Worker, rank: Rank)? in
                let capacity = limit - (tasksByWorker[worker]?.count ?? 0)
                guard capacity > 0, !need.excludedVersions.contains(worker.version) else { return nil }
                let hasSuspended = worker.instance != nil && worker.instance == ticket.suspendedBy
                let distance = worker.connection.node == me ? 0 : 1
                return (
                    worker,
                    (.max - versionStartMs(of: worker), hasSuspended ? 0 : 1, -capacity, distance, worker.connection)
                )
            }
            guard let best = ranked.min(by: { $0.rank < $1.rank }) else { return nil }
            return (agent, best.worker, tasksByAgent[agent]?.count ?? 0)
        }
    }

    /// The lowest is preferred: the newest version, the process that has suspended the task, the least load, this node.
    private typealias Rank = (age: UInt64, replays: Int, load: Int, distance: Int, connection: ConsumerID)

    /// 0 for a worker without a version.
    private func versionStartMs(of worker: Worker) -> UInt64 {
        worker.version.flatMap { versionStartsMs[worker.agent]?[$0] } ?? 0
    }

    /// A human-readable reason why an open task has no agent.
    func shortage(of need: Need, in workflow: Name, _ tx: borrowing Transaction) -> String {
        let nodes = tx.cluster.presentNodes.count
        let need = narrow(need, to: workflow)
        let agents = connectedAgents(for: need, atMost: Self.shortlist, includingFull: true, tx) { $0 }
        for agent in agents { if let reason = Permits.reason(toWaitForAgent: agent, tx) { return reason } }
        if agents.contains(where: { !connections(of: $0, for: need, tx).isEmpty }) {
            return "no \(need.text) has free capacity"
        }
        if !agents.isEmpty {
            let connections = agents.flatMap { (limits[$0] ?? [:]).keys }
            let lacking = need.skills.first { skill in connections.contains { !isGranted([skill], to: $0, tx) } }
            let grant = lacking.map { CapabilityGrant.text(for: $0) } ?? "work task \(workflow)"
            return "no connected \(need.text) has the grant `\(grant)`"
        }
        if !need.prompts.isEmpty, !hasGateway {
            return Prompt.needsGateway
        }
        return "no \(need.text) accepts tasks at any of \(nodes) node\(nodes == 1 ? "" : "s")"
    }

    // MARK: - Queues

    /// Queues a task. Returns whether no other task waits for the same agents.
    mutating func enqueue(_ ticket: TaskTicket, for need: Need, nowMs: UInt64) -> Bool {
        let need = narrow(need, to: ticket.subject)
        defer { promising.insert(need) }
        if let known = queues.waiting[ticket.task], known.need == need, known.ticket == ticket { return false }
        dequeue(ticket.task)
        return queues.insert(ticket, for: need, nowMs: nowMs)
    }

    mutating func dequeue(_ task: Name) {
        guard let emptied = queues.remove(task) else { return }
        awaitingSlots.remove(emptied)
        promising.remove(emptied)
    }

    /// Removes and returns the first task for which an agent has capacity.
    mutating func next(_ tx: borrowing Transaction) -> Name? {
        freed = freed.filter { hasCapacity($0) }
        var traits: Set<TaskQueues.Trait> = freed.isEmpty ? [] : [.any]
        for agent in freed {
            traits.insert(.name(agent))
            for skill in ranking.skills(of: agent) { traits.insert(.skill(skill)) }
        }
        tx.meter.charge(steps: 4 * (promising.count + traits.count))
        var cursors = Heap(
            promising.compactMap { queues.first(for: $0) } + traits.compactMap { queues.first(under: $0) })
        var previous: Name?
        while let cursor = cursors.min {
            cursors.removeMin()
            if let next = queues.next(after: cursor) { cursors.insert(next) }
            let (need, ticket) = (cursor.need, cursor.ticket)
            // Several cursors may pass one queue.
            guard exchange(&previous, with: ticket.task) != ticket.task else { continue }
            let agents = free(need, for: ticket, tx).map(\.agent)
            if agents.contains(where: { !rivals.comeFirst(at: $0, before: ticket.priority, tx) }) {
                promising.insert(need)
                dequeue(ticket.task)
                return ticket.task
            }
            if !agents.isEmpty {
                yielding.insert(need)
                yieldingUntil = yieldingUntil ?? tx.now.advanced(milliseconds: RivalTasks.patienceMs)
            }
            if awaitsSlot(need, ticket, tx) { awaitingSlots.insert(need) }
            promising.remove(need)
        }
        (promising, freed) = ([], [])
        return nil
    }

    /// Whether a task is behind this node's request for a permit at some connected agent that fits it.
    private func awaitsSlot(_ need: Need, _ ticket: TaskTicket, _ tx: borrowing Transaction) -> Bool {
        guard tx.reading(Permits.self, { !$0.all.isEmpty }) else { return false }
        let me = tx.cluster.me
        return !connectedAgents(for: need, atMost: 1, includingFull: true, tx) { agent in
            tx.reading(Permits.self) { $0.isBehindRequest(of: me, ticket, at: agent) } ? agent : nil
        }.isEmpty
    }

    /// Whether `next` may return a task.
    mutating func hasAssignments(at now: Instant) -> Bool {
        if let until = yieldingUntil, until <= now { stopYielding() }
        return !promising.isEmpty || !freed.isEmpty
    }

    /// Records that a task waits at another coordinator, or with nil that it does not.
    mutating func note(_ task: Name, waitingElsewhere rival: RivalTasks.Rival?) {
        if rivals.note(task, rival) { stopYielding() }
    }

    private mutating func stopYielding() {
        promising.formUnion(exchange(&yielding, with: []))
        yieldingUntil = nil
    }
}

extension Workers.Need {
    /// The need of a step, which names one agent or none.
    init(step agent: Name?, skills: [Name], _ tx: borrowing Transaction) {
        let agents = agent.map { [$0] } ?? []
        self.init(agents: agents, skills: skills, prompts: agents.filter { Prompt.exists($0, tx) })
    }
}
