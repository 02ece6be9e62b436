import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Agents that take work, over which connections, and what they have. All nodes know the same, as presence and claims say it.
struct Workers: Sendable {
    /// What sessions join to take work; no queue group can have this name.
    static let group = "\u{27e8}work\u{27e9}"
    /// Requests that wait for work have numbers of their own.
    private static let pollBit: UInt64 = 1 << 63

    struct Worker: Sendable {
        let agent: Name
        let limit: Int
        /// The parts that it does.
        var parts: Set<Name> = []
        var room: Int { max(0, limit - parts.count) }
    }

    /// Who can do a task.
    struct Need: Hashable, Sendable {
        /// One of these; any if there are none.
        var agents: [Name] = []
        var skills: [Name] = []
        /// It has told the cluster about itself.
        var isIntroduced = false
        /// Each of these must allow `write agent` for it.
        var restrictions: [Grants] = []

        func fits(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
            guard agents.isEmpty || agents.contains(agent), !isIntroduced || tx.agents.exists(agent) else {
                return false
            }
            for skill in skills where !tx.agents.hasSkill(skill, agent) { return false }
            return restrictions.allSatisfy { $0.allows(.write, .agent, agent.canonical.span.bytes) }
        }

        var text: String {
            let names = agents.map { "\"\($0.shown)\"" }.joined(separator: " or ")
            let abilities = skills.map { "\"\($0.shown)\"" }.joined(separator: " and ")
            return "agent" + (names.isEmpty ? "" : " \(names)") + (abilities.isEmpty ? "" : " that can \(abilities)")
        }
    }

    private(set) var workers: [ConsumerID: Worker] = [:]
    private var byAgent: [Name: Set<ConsumerID>] = [:]
    /// Where each part of each execution is done.
    private var seats: [Name: [String: ConsumerID]] = [:]
    /// What executions wait for.
    private var wanted: [Name: Set<Need>] = [:]
    /// Executions that wait for an agent, the first first, and some that do so no more.
    private var queues: [Need: [Name]] = [:]
    private var queued: [Need: Set<Name>] = [:]
    /// When `refresh` may look at them again.
    private var mayRefresh = Instant(microseconds: 0)
    /// When it wants to.
    var wake: Instant? { isStale ? mayRefresh : nil }
    /// Somebody may have come or gone since `refresh`.
    private var isStale = true

    var count: Int { workers.count }
    var agents: some Collection<Name> { byAgent.keys }
    func isBusy(_ agent: Name) -> Bool { byAgent[agent]?.contains { workers[$0]?.parts.isEmpty == false } ?? false }
    var waitingCount: Int { wanted.count }

    static func poll(_ request: RequestID) -> SessionID { SessionID(request.rawValue | pollBit) }
    static func isPoll(_ session: SessionID) -> Bool { session.rawValue & pollBit != 0 }
    static func request(_ session: SessionID) -> RequestID { RequestID(session.rawValue & ~pollBit) }

    mutating func noteChange() { isStale = true }

    /// Follows who is connected. Returns executions that may go on.
    mutating func refresh(_ tx: borrowing Transaction) -> [Name] {
        let now = tx.now
        guard isStale, now >= mayRefresh else { return [] }
        isStale = false
        let sessions = tx.clients.presence.sessions(now: now)
        // Each worker takes a microsecond. Collecting changes keeps that to a tenth of the time, and with many sessions to
        // once in a turn.
        let pause = workers.count >= 64 ? workers.count * 10 : sessions.count >= 64 ? 1 : 0
        mayRefresh = Instant(microseconds: now.microseconds + UInt64(pause))
        let before = workers
        workers = [:]
        byAgent = [:]
        for (seat, session, isGone) in sessions where !isGone {
            guard let limit = session.groups[Self.group], let agent = session.agent else { continue }
            workers[seat] = Worker(agent: agent, limit: limit, parts: before[seat]?.parts ?? [])
            byAgent[agent, default: []].insert(seat)
        }
        var concerned: Set<Name> = []
        // A restarted node may give a connection's number to another agent.
        func hasChanged(_ seat: ConsumerID) -> Bool {
            workers[seat] == nil || workers[seat]?.agent != before[seat]?.agent
        }
        for (key, parts) in seats where parts.values.contains(where: hasChanged) { concerned.insert(key) }
        // Also those that hold on to a part of an agent which may be back.
        for (seat, worker) in workers.sorted(by: { $0.key < $1.key }) where hasChanged(seat) {
            concerned.formUnion(orphans[worker.agent] ?? [])
            concerned.formUnion(take(for: seat, tx))
        }
        return concerned.sorted()
    }

    /// Executions with a part whose agent is gone, by agent.
    private var orphans: [Name: Set<Name>] = [:]

    /// Notes who does which parts of an execution now. Returns executions that may go on, as somebody has room again.
    mutating func note(
        _ key: Name, _ parts: [String: ConsumerID], orphans lost: Set<Name>, _ tx: borrowing Transaction
    ) -> [Name] {
        var freed: Set<ConsumerID> = []
        for (part, seat) in seats[key] ?? [:] where parts[part] != seat {
            if workers[seat]?.parts.remove("\(key):\(part)") != nil { freed.insert(seat) }
        }
        for (part, seat) in parts { workers[seat]?.parts.insert("\(key):\(part)") }
        seats[key] = parts.isEmpty ? nil : parts
        if !orphans.isEmpty {
            for agent in orphans.keys where !lost.contains(agent) { orphans[agent]?.remove(key) }
            orphans = orphans.filter { !$0.value.isEmpty }
        }
        for agent in lost { orphans[agent, default: []].insert(key) }
        return freed.sorted().flatMap { take(for: $0, tx) }
    }

    /// Agents that can do something and have room, each where it has most, in order of their names.
    func free(_ need: Need, _ tx: borrowing Transaction) -> [(seat: ConsumerID, agent: Name, load: Int)] {
        (need.agents.isEmpty ? Array(byAgent.keys) : need.agents).sorted().compactMap { agent in
            guard let seats = byAgent[agent], need.fits(agent, tx) else { return nil }
            func rank(_ seat: ConsumerID) -> (Int, Int) {
                (workers[seat]?.room ?? 0, seat.node == tx.cluster.me ? 1 : 0)
            }
            let best = seats.filter { rank($0).0 > 0 }.max { rank($0) != rank($1) ? rank($0) < rank($1) : $0 > $1 }
            return best.map { seat in
                (seat, agent, seats.reduce(0) { $0 + (workers[$1]?.parts.count ?? 0) })
            }
        }
    }

    /// The agent for a part: one of this node if there is any, and of those the one with the most room.
    /// `given` is the number of parts that each is about to be given besides.
    func find(
        _ need: Need, given: [ConsumerID: Int] = [:], _ tx: borrowing Transaction
    ) -> (seat: ConsumerID, agent: Name)? {
        let me = tx.cluster.me
        let agents = need.agents.isEmpty ? byAgent.keys.sorted() : need.agents
        tx.meter.charge(steps: 4 * agents.count)
        let seats = agents.filter { byAgent[$0] != nil && need.fits($0, tx) }.flatMap { byAgent[$0] ?? [] }
        func room(_ seat: ConsumerID) -> Int { (workers[seat]?.room ?? 0) - (given[seat] ?? 0) }
        let free = seats.filter { room($0) > 0 }
        func rank(_ seat: ConsumerID) -> (Int, Int) { (seat.node == me ? 1 : 0, room(seat)) }
        let best = free.max { rank($0) != rank($1) ? rank($0) < rank($1) : $0 > $1 }
        return best.map { ($0, workers[$0]?.agent ?? "") }
    }

    /// Where an agent is connected, with or without room.
    func seat(of agent: Name) -> ConsumerID? { byAgent[agent]?.min() }
    func isThere(_ need: Need, _ tx: borrowing Transaction) -> Bool {
        (need.agents.isEmpty ? Array(byAgent.keys) : need.agents).contains {
            byAgent[$0] != nil && need.fits($0, tx)
        }
    }

    mutating func wait(_ key: Name, for need: Need) {
        wanted[key, default: []].insert(need)
        guard queued[need, default: []].insert(key).inserted else { return }
        queues[need, default: []].append(key)
        guard let queue = queues[need], queue.count >= 64, queue.count & (queue.count - 1) == 0 else { return }
        let kept = queue.filter { wanted[$0]?.contains(need) == true }
        (queues[need], queued[need]) = (kept, Set(kept))
    }

    /// Before an execution is looked at again. If it still waits afterwards, it keeps its place.
    mutating func stopWaiting(_ key: Name) { wanted[key] = nil }

    /// Takes out as many executions as a worker has room for.
    private mutating func take(for seat: ConsumerID, _ tx: borrowing Transaction) -> [Name] {
        guard let worker = workers[seat], worker.room > 0 else { return [] }
        let needs = queues.keys.filter { $0.fits(worker.agent, tx) }
            .map { (order: $0.text + "\($0.restrictions.map(\.all))", need: $0) }
        var found: [Name] = []
        for (_, need) in needs.sorted(by: { $0.order < $1.order }) {
            var (count, seen) = (0, 0)
            for key in queues[need] ?? [] where count < worker.room {
                seen += 1
                queued[need]?.remove(key)
                guard wanted[key]?.contains(need) == true else { continue }
                count += 1
                found.append(key)
            }
            queues[need]?.removeFirst(seen)
            if queues[need]?.isEmpty ?? true { (queues[need], queued[need]) = (nil, nil) }
        }
        return found
    }
}

/// The last requests for work that have ended. A coordinator that does not know of that may still assign work to them.
struct Missed: Sendable {
    private static let maximum = 10_000
    private var requests: Set<RequestID> = []
    private var order: [RequestID] = []

    func contains(_ request: RequestID) -> Bool { requests.contains(request) }

    mutating func remove(_ request: RequestID) { requests.remove(request) }

    mutating func insert(_ request: RequestID) {
        guard requests.insert(request).inserted else { return }
        order.append(request)
        guard order.count > 2 * Self.maximum else { return }
        for old in order.prefix(Self.maximum) { requests.remove(old) }
        order.removeFirst(Self.maximum)
    }
}
