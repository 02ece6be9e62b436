import CRDT
import Engine
import JSON
import Mailboxes
import ServiceKit
import Work

/// Heartbeats, and the searches that depend on them.
extension Agents {
    /// Records a heartbeat. An agent that was offline, or silent for five minutes, becomes active.
    package mutating func heartbeat(
        of agent: Name, by caller: Caller, _ tx: inout Transaction
    ) throws(NodeError) -> (AgentView, Reply) {
        try caller.check(is: agent)
        var changes = AgentChanges(of: agent, tx)
        guard let view = changes.view else { throw .unknownAgent(agent) }
        let isSilent = tx.nowMs > view.aliveMs + PresenceRecord.heartbeatTimeoutMs && !tx.agents.isPresent(agent)
        let isBack = isSilent || view.status == PresenceRecord.offlineStatus
        changes.renew(.heartbeat, tx)
        if isBack { changes.set(.status, .string(AgentView.defaultStatus)) }
        return try write(changes, by: caller, &tx)
    }

    /// Keeps `PresenceField.beating` set exactly while an agent's heartbeats last.
    static func followHeartbeats(of agent: Name, _ tx: inout Transaction) -> NextCheck {
        let (name, beating) = (DocumentKind.agent.name(agent), AgentField.beating.name())
        guard let (written, value) = tx.documents.write(to: beating, of: name),
            let record = tx.agents.presence(of: agent)
        else { return .onChange }
        guard value != nil else { return record.hasConnected ? .onChange : resumeHeartbeats(of: agent, &tx) }
        let endMs = record.aliveMs + PresenceRecord.heartbeatTimeoutMs
        guard tx.nowMs > endMs else { return NextCheck(atMs: endMs + 1, isLive: false) }
        let later = NextCheck(atMs: tx.nowMs + PresenceRecord.heartbeatTimeoutMs / 4, isLive: false)
        guard tx.cluster.coordinator(of: agent.text, preferred: nil) == tx.cluster.me else { return later }
        guard let lastMs = AgentView(agent, tx)?.heartbeatMs else { return .onChange }
        let last = DocumentMap.Change.set(
            field: AgentField.heartbeat.name(), value: JSONValue.number(Int(lastMs)).encoded())
        return (try? tx.put(name, [last, .expire(field: beating, written: written)])) == nil ? later : .onChange
    }

    /// Sets the field again if it was removed by a node that had missed the latest heartbeat, as in a partition.
    private static func resumeHeartbeats(of agent: Name, _ tx: inout Transaction) -> NextCheck {
        guard let view = AgentView(agent, tx), let lastMs = view.heartbeatMs, lastMs > view.number(.heartbeat) ?? .max,
            tx.nowMs <= lastMs + PresenceRecord.heartbeatTimeoutMs
        else { return .onChange }
        let mark = DocumentMap.Change.set(
            field: AgentField.beating.name(), value: JSONValue.number(Int(lastMs)).encoded())
        guard (try? tx.put(DocumentKind.agent.name(agent), [mark])) == nil else { return .onChange }
        return NextCheck(atMs: tx.nowMs + PresenceRecord.heartbeatTimeoutMs / 4, isLive: false)
    }

    /// Lists the agents that match a filter, and renders each with `show`. Omits agents that the caller may not read.
    package mutating func list<Item>(
        _ filter: AgentFilter, _ tx: inout Transaction,
        _ show: (borrowing Agents, AgentView, inout Transaction) throws -> Item
    ) throws(NodeError) -> Response<[Item]> {
        index.refresh(tx.documents)
        // An agent can become absent without a write, so liveness is not a search term and is checked for each agent.
        let liveness = Liveness(index, tx)
        // The same holds for an agent that is busy because of a claim.
        let (busy, wantsBusy) = (index.term(.status, Name(AgentStatus.busy)), filter.status?.text == AgentStatus.busy)
        let atWork = filter.status == nil ? [] : busyWithClaims(tx)
        let ids = find(
            [(.status, wantsBusy ? nil : filter.status), (.type, filter.type), (.resource, filter.resource)],
            capability: filter.capability, after: filter.page.cursor, atMost: filter.page.lookahead, tx
        ) { number in
            let hasStatus = wantsBusy ? index.has(number, busy) || atWork.contains(number) : !atWork.contains(number)
            return hasStatus && filter.isAlive.map { liveness.isPresent(number) == $0 } ?? true
        }
        return try filter.page.response(of: ids, tx.meter, position: \.self) { id in
            guard let view = AgentView(id, tx) else { return nil }
            tx.meter.charge(steps: view.steps)
            return try show(self, view, &tx)
        }
    }

    /// The index's numbers of the agents whose `AgentStatus` is `busy` in place of the stored one.
    private func busyWithClaims(_ tx: borrowing Transaction) -> Set<UInt32> {
        let available = AgentStatus.available.map { index.term(.status, Name($0)) }
        let working = tx.reading(TaskBoard.self) { $0.workingAgents }
        tx.meter.charge(steps: 2 * working.count)
        return Set(working.compactMap(index.number).filter { number in available.contains { index.has(number, $0) } })
    }

    /// Names the agents that are gone: they have had a connection or sent a heartbeat, and have now done neither for five
    /// minutes. An agent that has retired or set its status to `offline` has left on purpose, and is not gone.
    package mutating func measureAgents(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        if tx.cluster.allows(.read) { index.refresh(tx.documents) }
        var gone: [(seenMs: UInt64, number: UInt32)] = []
        let (liveness, presence, now) = (Liveness(index, tx), tx.clients.presence, tx.now)
        index.find([]) { number in
            guard let seenMs = index.seenMs(number), tx.nowMs > seenMs + PresenceRecord.heartbeatTimeoutMs else {
                return true
            }
            let (record, id) = liveness.record(number)
            if !record.isOffline, tx.nowMs > record.aliveMs + PresenceRecord.heartbeatTimeoutMs,
                !(id.map { presence.isOnline($0, now: now) } ?? false)
            {
                gone.append((max(seenMs, record.aliveMs), number))
            }
            return true
        }
        out.gauge(
            "agents_gone", "Agents that have had no connection and sent no heartbeat for five minutes.", gone.count)
        out.family("agent_gone_since_seconds", .gauge, "The Unix time at which a gone agent was last seen.")
        for (seenMs, number) in gone.sorted(by: >).prefix(MetricsWriter.maximumAgents)
        where tx.may(.read, .agent, index.id(number)) {
            out.sample(["agent": index.id(number).text], Int(seenMs / 1_000))
        }
    }

    /// Finds the least busy agent with a capability, and renders it with `show`.
    package mutating func leastBusy<Item>(
        _ query: LeastBusyQuery, _ tx: inout Transaction,
        _ show: (borrowing Agents, AgentView, inout Transaction) throws -> Item
    ) throws -> Response<Load<Item>> {
        index.refresh(tx.documents)
        let liveness = Liveness(index, tx)
        let best = try tx.with(TaskBoard.self) { tasks, tx in
            try tx.with(Mailboxes.self) { leastBusy(query, liveness, tasks, &$0, $1) }
        }
        guard let (id, load) = best, let view = AgentView(id, tx) else {
            let having = query.capability.map { " with the capability \($0.shown)" } ?? ""
            throw NodeError.notFound(
                "no agent\(having) is available; see GET /api/agents, or wait for a heartbeat")
        }
        return .ok(Load(agent: try show(self, view, &tx), waiting: load.waiting))
    }

    private typealias Rank = (isBusy: Int, tasks: Int, waiting: Int, messages: Int, weight: UInt64)

    /// Agents that are not busy rank first, then those with the fewest claimed tasks, waiting messages and total
    /// messages. Ties are broken by `key`, in the same way at every node.
    private mutating func leastBusy(
        _ query: LeastBusyQuery, _ liveness: Liveness, _ tasks: borrowing TaskBoard, _ mailboxes: inout Mailboxes,
        _ tx: borrowing Transaction
    ) -> (id: Name, load: Rank)? {
        let (capability, busy) = (query.capability, index.term(.status, Name(AgentStatus.busy)))
        let text = (query.key ?? capability ?? "").bytes
        let seed = XXH64.hash(text.span.bytes)
        var best: (id: Name, load: Rank)?
        // An agent may match several capabilities.
        var judged: Set<UInt32> = []
        let names = capability.map { tx.agents.capabilities(including: $0).map { Optional($0) } } ?? [nil]
        func judge(_ number: UInt32) -> Bool {
            guard names.count == 1 || judged.insert(number).inserted else { return true }
            let isBusy = index.has(number, busy) ? 1 : 0
            // Rendezvous hashing (Thaler, Ravishankar, 1998): adding an agent moves keys only to that agent.
            let weight = ~XXH64.avalanche(seed ^ index.hashOfID(number))
            // Skip the lookups for an agent that would lose even without any load.
            if let lowest = best?.load, lowest < (isBusy, 0, 0, 0, weight) { return true }
            let id = index.id(number)
            guard tx.may(.read, .agent, id), capability != AgentDirectory.gatewaySkill || tx.agents.isGateway(id) else {
                return true
            }
            let mail = mailboxes.load(of: id, tx)
            let load: Rank = (isBusy, tasks.claimedCount(by: id), mail.waiting, mail.messages, weight)
            if best.map({ load < $0.load }) ?? true { best = (id, load) }
            return true
        }
        for name in names { index.find([(.skill, name)]) { !liveness.isPresent($0) || judge($0) } }
        return best
    }
}
