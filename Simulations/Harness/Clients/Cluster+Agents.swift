import CRDT
import Engine
import Events
import Gossip
import Graph
import JSON
import NodeCore

/// Drives the agents: sends their requests, retries them, and checks and records the responses.
extension Cluster {
    /// Starts all simulated clients and workloads.
    func startClientPool() {
        clientPool.isActive = true
        for agent in clientPool.agents.indices { eventQueue.add(.agent(agent), at: now + thinkTime(of: agent)) }
        startClients()
        startCollaboration()
        startWorkloads()
        while clientPool.roamers.count < options.roamers {
            clientPool.roamers.append(nil)
            eventQueue.add(.roamer(clientPool.roamers.count - 1), at: now + 1_000)
        }
    }

    /// Stops new requests. Pending requests still complete.
    func stopClientPool() {
        clientPool.isActive = false
        stopWorkers()
    }

    private func thinkTime(of agent: Int) -> UInt64 {
        options.postIntervalMs * 500 + clientPool.agents[agent].rng.below(options.postIntervalMs * 1_000 + 1)
    }

    // MARK: Agents

    func step(agent: Int) {
        guard clientPool.isActive else { return }
        eventQueue.add(.agent(agent), at: now + thinkTime(of: agent))
        if clientPool.agents[agent].happens(options.hopRate) {
            clientPool.agents[agent].home = clientPool.agents[agent].roll(nodes.count)
        }
        let home = clientPool.agents[agent].home
        let seen = clientPool.memory(of: agent, elsewhereThan: home)
        switch clientPool.agents[agent].roll(24) {
        case 0...2:
            let place = writeHistory.graph.write(clientPool.graphWrite(by: agent))
            let clock = clientPool.agents[agent].roll(4) == 0 ? seen?.clock : nil
            begin(.graph(place), agent: agent, at: home, clock: clock)
        case 3, 4:
            guard let seen else { return post(agent: agent, at: home) }
            begin(.read(seen.subject), agent: agent, at: home, clock: seen.clock)
        case 5: repost(agent: agent, at: home)
        default: post(agent: agent, at: home)
        }
    }

    /// Posts a recently acknowledged event again, to test deduplication. Posts a new event instead if short retention
    /// or a wrong clock could make a node forget the id.
    private func repost(agent: Int, at home: Int) {
        guard !clientPool.recent.isEmpty, options.keptEntries == 0, idsAreIdempotent else {
            return post(agent: agent, at: home)
        }
        let place = clientPool.recent[clientPool.agents[agent].roll(clientPool.recent.count)]
        // Do not repost the response to a Soorma request: a real client sends it only once, to the node that it is
        // connected to.
        guard workerPool.responses[place] == nil else { return }
        begin(.event(place, other: false), agent: agent, at: home)
    }

    private func post(agent: Int, at home: Int) {
        let isTwin = nodes.count > 1 && clientPool.agents[agent].happens(options.duplicateIDRate) && idsAreIdempotent
        let isConflict = isTwin && clientPool.agents[agent].happens(options.conflictRate)
        let posting = clientPool.agents[agent].compose(
            number: agent, recent: clientPool.recent, writeHistory: writeHistory, filler: options.filler,
            twin: isConflict)
        let place = writeHistory.add(posting)
        statistics.add(.events)
        begin(.event(place, other: false), agent: agent, at: home)
        guard isTwin else { return }
        statistics.add(.twins)
        if isConflict { statistics.add(.conflicts) }
        let elsewhere = (home + 1 + clientPool.agents[agent].roll(nodes.count - 1)) % nodes.count
        begin(.event(place, other: isConflict), agent: agent, at: elsewhere)
    }

    func begin(
        _ purpose: Call.Purpose, agent: Int, at node: Int, attempt: Int = 0, clock: CompactVector? = nil,
        level: AckLevel? = nil, requestedAt: UInt64? = nil, after wait: UInt64 = 0
    ) {
        let call = clientPool.calls.count
        let isWrite = if case .read = purpose { false } else { true }
        var level = level ?? (isWrite ? clientPool.level(by: agent) : .local)
        // Without `--cluster-size`, a client cannot know the size of a majority.
        if level == .majority, !options.statesSize { level = .disks(2) }
        clientPool.calls.append(
            Call(purpose: purpose, agent: agent, node: node, attempt: attempt, clock: clock, level: level))
        clientPool.calls[call].requestedAt = requestedAt ?? now
        if case .event(let place, _) = purpose {
            writeHistory[place].requestedAt = writeHistory[place].requestedAt ?? now
            clientPool.calls[call].requestedAt = writeHistory[place].requestedAt!
        }
        let sent = now + wait
        eventQueue.add(.call(call), at: sent + clientPool.delay())
        eventQueue.add(.requestTimeout(call: call), at: sent + 2_000_000)
    }

    func arrive(call: Int) {
        let node = nodes[clientPool.calls[call].node]
        // Break the connection if the node is not up, or if the request predates a time jump. An id makes a retry
        // idempotent for only ten minutes, so such a request could be applied twice.
        guard node.isRunning, node.state == .up, clientPool.calls[call].requestedAt >= jumped.at else {
            return eventQueue.add(.broken(call: call), at: now + clientPool.delay())
        }
        clientPool.calls[call].history = node.history
        clientPool.calls[call].receivedAt = now
        node.openCalls.append(call)
        let id = RequestID(UInt64(call) + 1)
        let (clock, level) = (clientPool.calls[call].clock, clientPool.calls[call].level)
        if level != .local { statistics.add(.replicatedWrites) }
        switch clientPool.calls[call].purpose {
        case .event(let place, let other):
            feed(
                node, .request(id, .post("/api/events"), by: .local, after: clock, ack: level),
                other ? writeHistory[place].otherBody! : writeHistory[place].body)
        case .graph(let place):
            let write = writeHistory.graph.writes[place]
            feed(node, .request(id, .graph(write), by: .local, after: clock, ack: level), write.body(place))
        case .social(let place):
            let act = collaboration.ask(place, at: now)
            if trace.isWritten { trace.line(at: now, "request \(call + 1) is \(act.operation)") }
            checkEffects(act.operation, call, at: node) {
                let credential = act.needsOperator ? node.operatorCredential : .local
                feed(node, .request(id, act.request, by: credential, after: clock, ack: level), act.body(place))
            }
        case .read(.event(let place)):
            feed(node, .request(id, .get("/api/events/\(writeHistory[place].key.text)"), by: .local, after: clock))
        case .read(.graph(let graphNode, _)):
            feed(node, .request(id, .get("/api/graph/nodes/\(graphNode)"), by: .local, after: clock))
        }
    }

    /// Checks and records the response to a post if the node has written the event: 201, or 504 if the event did not
    /// reach the requested ack level in time.
    func took(_ place: Int, _ status: UInt16, _ bytes: [UInt8], _ body: Range<Int>, _ call: Call, _ node: Node) {
        let isNew: Bool
        switch status {
        case 201:
            guard let observed = ObservedEvent(bytes, body) else {
                return fail("the response to an accepted post contains the event", "node \(node.index)")
            }
            deliveries.note(EntryName(replica: observed.replica, sequence: observed.sequence), of: place)
            // Skip the comparison with the node's delivery order if its observer session may have missed the event. For
            // example, a durable node that has changed its id accepts events before it has closed its old sessions.
            let wasUnseen = call.level != .local && node.missesHistory
            guard node.core?.engine.kernel.replica == node.replica, node.observer.hasChannel, !wasUnseen else {
                if node.logs.contains(observed.replica) { writeHistory[place].stored.append((node.index, node.read)) }
                return
            }
            let broken = deliveries.taken(
                observed, by: node.log(of: observed), observer: node.observer, isLate: call.level != .local)
            if let broken { return fail(broken.invariant, broken.detail) }
            // Count the entry as new only once: the response to a retry may already have reported it.
            isNew = deliveries.counts(observed, by: node.log(of: observed))
        case 504:
            let written = (try? JSONReader.parse(Array(bytes[body])))?["written"]
            guard let observed = written.flatMap({ ObservedEvent($0) }), observed.key == writeHistory[place].key else {
                return fail("a 504 response contains the written event", Cluster.text(Array(bytes[body])))
            }
            if let broken = unsyncedDeliveryViolation(place, observed, at: node) {
                return fail(broken.invariant, broken.detail)
            }
            deliveries.note(EntryName(replica: observed.replica, sequence: observed.sequence), of: place)
            isNew = deliveries.counts(observed, by: node.log(of: observed))
        default: return
        }
        guard isNew else { return }
        writeHistory[place].copies += 1
        writeHistory[place].stored.append((node.index, node.read))
        if writeHistory[place].copies == 2 { statistics.add(.copies) }
    }

    /// Checks a response at the moment when the node sends it, and schedules its arrival at the agent.
    func replied(to call: Int, _ response: AgentResponse, _ stamp: HybridTimestamp?, _ node: Node) {
        (clientPool.calls[call].hasResponse, clientPool.calls[call].status) = (true, response.status)
        if node.openWrites.remove(call) != nil, case .graph(let place) = clientPool.calls[call].purpose {
            writeHistory.graph.ended(place)
        }
        switch (response.status, clientPool.calls[call].purpose) {
        case (504, .graph(let place)): writeHistory.graph.neverAnswered(place)
        case (504, _), (..<400, _), (_, .graph), (_, .read), (_, .social): break
        case (_, .event(let place, _)): writeHistory[place].refusals += 1
        }
        if case .event(let place, _) = clientPool.calls[call].purpose, writeHistory.traits(of: place).isOutcome {
            let given = acknowledgement(of: clientPool.calls[call])
            outcomes.note(response, of: place, given, hasShortRetention: options.keptEntries > 0)
        }
        if let broken = ackLevelViolation(response, clientPool.calls[call], node) {
            fail(broken.invariant, broken.detail)
        }
        if response.status == 507, let broken = refusalViolation(response, clientPool.calls[call], node) {
            fail(broken.invariant, broken.detail)
        }
        if let broken = clockWaitViolation(response, clientPool.calls[call], node) {
            fail(broken.invariant, broken.detail)
        }
        if case .graph(let place) = clientPool.calls[call].purpose, response.status < 300 {
            let write = writeHistory.graph.writes[place]
            if let id = write.node ?? (try? JSONReader.parse(response.body))?["id"]?.text, let stamp {
                clientPool.calls[call].taken = .graph(id: id, stamp)
                let read = write.removes ? node.core?.engine.kernel.cluster.log.heads.context : nil
                writeHistory.graph.take(
                    place, of: id, at: stamp, now: now, by: acknowledgement(of: clientPool.calls[call])
                ) { read?.covers($0) ?? true }
            } else if !write.mayChangeNothing {
                fail("the response to a graph write has a stamp", "\(response.status) at node \(node.index)")
            }
        }
        if case .social(let place) = clientPool.calls[call].purpose {
            decided(place, response, stamp, call)
            checkSpeakerTurn(call)
        }
        eventQueue.add(.response(call: call, response), at: now + clientPool.delay())
    }

    /// Checks that a successful write has reached its ack level, and that the reported number of copies is possible.
    private func ackLevelViolation(_ response: AgentResponse, _ call: Call, _ node: Node) -> Violation? {
        guard call.level != .local else { return nil }
        let needed = call.level.nodes(nodes.count)
        let reached = response.reached?.nodes(nodes.count) ?? 0
        if response.status < 300, reached < needed {
            return Violation(
                "a write is acknowledged at the requested level",
                "ack=\(call.level) returned \(response.status) with "
                    + "\(response.reached?.description ?? "nothing") at node \(node.index)"
            )
        }
        let durable = nodes.indices.count(where: options.hasDisk)
        // A node that runs without its disk has a copy in memory, and the unmounted disk keeps its own.
        let inMemoryOrOnDisk = nodes.count + statistics[.unmountedDisks]
        let machines = if case .memory = call.level { inMemoryOrOnDisk } else { durable }
        // A replaced machine stays on the roster for a while, and may have confirmed its copy before its successor did.
        // To its peers, a wiped or restored disk is a replacement too. A replacement is also counted as one of those.
        let counted = machines + max(statistics[.replacements], statistics[.wipedDisks] + statistics[.restoredDisks])
        if response.status < 300, reached > counted {
            return Violation("the reported copies do not exceed the number of nodes", "\(reached) of \(counted)")
        }
        return nil
    }

    /// Checks that a request with `Hypha-Clock` has waited for the full timeout before a 503, unless its node is
    /// leaving, and that the entries in `Hypha-Clock-Lost` are really lost.
    private func clockWaitViolation(_ response: AgentResponse, _ call: Call, _ node: Node) -> Violation? {
        // The limit has a margin of 10 %, because node clocks drift against the simulation's clock.
        let waitedMs = (now - call.receivedAt) / 1_000
        if response.isTooEarly, node.state == .up, call.receivedAt >= jumped.at, waitedMs < Cluster.clockWaitMs * 9 / 10
        {
            return Violation(
                "a request waits for its clock until the timeout", "\(waitedMs) ms at node \(node.index)")
        }
        // Check `Hypha-Clock-Lost` only in immediate responses. One that has waited for a disk or for replicas
        // describes an earlier state than the node has now.
        guard node.disk == nil, call.level == .local else { return nil }
        do throws(Violation) { if let lost = response.lost { try checkReportedLoss(lost, at: node) } } catch {
            return error
        }
        return nil
    }

    func answered(call: Int, _ response: AgentResponse) {
        guard !clientPool.calls[call].isDone else { return }
        if response.status == 503 || response.status == 507 {
            if response.status == 503 { statistics.add(.unavailable) }
            return retry(call: call)
        }
        finish(call)
        let call = clientPool.calls[call]
        if let verdict = call.verdict(response) { return statistics.add(verdict) }
        if call.level != .local, response.status < 300 { statistics.add(.replicatedAcks) }
        switch call.purpose {
        case .event(let place, let other): posted(place, other: other, response, call)
        case .graph(let place): written(place, response, call)
        case .read(let subject): reported(subject, response, call)
        // Nothing to do: the result of an agent's action was recorded when the node sent the response.
        case .social: break
        }
    }

    private func refused(_ response: AgentResponse, _ call: Call) {
        fail("a valid request is accepted", "node \(call.node) returned \(response.status): \(Self.text(response))")
    }

    private static func text(_ response: AgentResponse) -> String { text(response.body) }
    private static func text(_ body: [UInt8]) -> String { String(decoding: body.prefix(300), as: UTF8.self) }

    private func remember(_ subject: Memory.Subject, _ response: AgentResponse, _ call: Call) {
        guard let clock = response.clock else { return }
        clientPool.agents[call.agent].remember(Memory(subject: subject, clock: clock, node: call.node))
    }

    private func posted(_ place: Int, other: Bool, _ response: AgentResponse, _ call: Call) {
        switch response.status {
        case 200, 201:
            guard let observed = ObservedEvent(response.body, 0..<response.body.count),
                observed.key == writeHistory[place].key
            else {
                return fail("the response to an accepted post contains the event and its id", Self.text(response))
            }
            let body = other ? writeHistory[place].otherBody! : writeHistory[place].body
            if response.status == 200, !ReadConsistency.responses(response.body, to: body) {
                return fail("the response to a post matches the posted event", Self.text(response))
            }
            if response.status == 200 { statistics.add(.repeats) }
            var given = acknowledgement(of: call)
            given.confirmedAt = now
            writeHistory[place].acknowledgements.append(given)
            if response.status == 200 { writeHistory[place].repeats.insert(given) }
            if let request = workerPool.responses[place] { answered(request, isTaken: true) }
            clientPool.remember(place)
            remember(.event(place), response, call)
        case 409 where writeHistory[place].otherBody != nil: statistics.add(.refusedConflicts)
        default: refused(response, call)
        }
    }

    private func written(_ place: Int, _ response: AgentResponse, _ call: Call) {
        let write = writeHistory.graph.writes[place]
        switch response.status {
        case 200, 201:
            do throws(Violation) {
                let id = try FinalStateInvariants.checkGraphResponse(
                    (try? JSONReader.parse(response.body)) ?? .null, to: write, at: place)
                if write.makesNode, clientPool.graphNodes.count < 8, !clientPool.graphNodes.contains(id) {
                    clientPool.graphNodes.append(id)
                }
            } catch { return fail(error.invariant, error.detail) }
        case 204 where write.removes && response.body.isEmpty: break
        // The graph node has not been replicated here yet, was lost with its only holder, or was removed.
        case 404 where !write.makesNode: return
        // Another agent has created or changed the graph node in the meantime.
        case 409 where write.makesNode && write.isRepeatable: return
        default: return refused(response, call)
        }
        statistics.add(write.removes ? .graphRemovals : .graphWrites)
        if let taken = call.taken { remember(taken, response, call) }
    }

    /// Checks that a read with `Hypha-Clock` reflects the write from which the agent got that clock.
    private func reported(_ subject: Memory.Subject, _ response: AgentResponse, _ call: Call) {
        guard response.status == 200 || response.status == 404 else { return refused(response, call) }
        // Skip the check if the faults have destroyed every copy of an entry, which `checkLostClock` has verified.
        guard response.lost == nil, !hadHoles else { return }
        statistics.add(.clockReads)
        let json = response.status == 200 ? (try? JSONReader.parse(response.body)) ?? .null : nil
        switch subject {
        case .event(let place):
            // With short retention, the event may have been dropped.
            guard json != nil || options.keptEntries == 0 else { return }
            guard json?["id"] == .string(writeHistory[place].key.text) else {
                return fail(
                    "a read with a clock reflects the write that produced the clock",
                    "node \(call.node) returns \(response.status) for event \(writeHistory[place].key.text)")
            }
        case .graph(let id, let stamp):
            do throws(Violation) {
                try FinalStateInvariants.showsAtLeast(stamp, of: id, json, history: writeHistory.graph)
            } catch { return fail(error.invariant, "node \(call.node): \(error.detail)") }
        }
        remember(subject, response, call)
    }

    /// Retries an unanswered request at another node, if the request is idempotent.
    func retry(call: Int) {
        guard !clientPool.calls[call].isDone else { return }
        finish(call)
        let last = clientPool.calls[call]
        guard last.attempt < 12, last.requestedAt >= jumped.at else { return }
        if case .graph(let place) = last.purpose, !writeHistory.graph.writes[place].isRepeatable { return }
        if case .social(let place) = last.purpose, !collaboration.acts[place].isRepeatable { return }
        if case .event(let place, _) = last.purpose, let request = workerPool.responses[place] {
            return answered(request, isTaken: false)
        }
        guard idsAreIdempotent else { return }
        statistics.add(.retries)
        let elsewhere = nodes.count == 1 ? 0 : (last.node + 1 + clientPool.roll(nodes.count - 1)) % nodes.count
        clientPool.agents[last.agent].home = elsewhere
        begin(
            last.purpose, agent: last.agent, at: elsewhere, attempt: last.attempt + 1, clock: last.clock,
            level: last.level, requestedAt: last.requestedAt, after: clientPool.timeoutLimit())
    }

    private func finish(_ call: Int) {
        clientPool.calls[call].isDone = true
        let node = nodes[clientPool.calls[call].node]
        if let place = node.openCalls.firstIndex(of: call) { node.openCalls.swapAt(place, node.openCalls.count - 1) }
        if node.openCalls.last == call { node.openCalls.removeLast() }
    }

    /// The durability that a successful response to a request guarantees. Call it at the time of the response.
    func acknowledgement(of call: Call) -> Acknowledgement {
        let copies = machinesWithCopy(call.level, at: call.node, requestedAt: call.requestedAt)
        return Acknowledgement(node: call.node, history: call.history, copies: copies, at: call.requestedAt)
    }

    /// The same for the request of a workload.
    func acknowledgement(of response: Response, at level: AckLevel) -> Acknowledgement {
        var given = response.source
        (given.copies, given.confirmedAt) = (machinesWithCopy(level, at: given.node, requestedAt: given.at), now)
        return given
    }

    /// The least number of machines that have stored an acknowledged write. A level counts nodes, and one machine may
    /// confirm as two: before and after it has lost its state, or with and without its disk.
    private func machinesWithCopy(_ level: AckLevel, at responder: Int, requestedAt: UInt64) -> Int {
        let needed = level.nodes(nodes.count)
        guard needed > 1 else { return needed }
        let countsMemory = level == .memory(needed)
        let successors = losses.count { loss in
            loss.at >= requestedAt && loss.node != responder && nodes[loss.node].life > loss.life
        }
        let unmounted = nodes.count { node in
            countsMemory && node.index != responder && node.unmounted != nil && node.startedAt >= requestedAt
        }
        // At least one peer has confirmed, besides any copy at the responding node.
        let least = countsMemory || nodes[responder].disk != nil ? 2 : 1
        return max(least, needed - successors - unmounted)
    }

    /// The number of requests that have been neither answered nor abandoned.
    var openCallCount: Int { clientPool.calls.count { !$0.isDone } }
}

extension Request {
    static func graph(_ write: GraphWrite) -> Request {
        switch write.operation {
        case .node: .post("/api/graph/nodes")
        case .retype(let id), .note(let id), .unnote(let id): .patch("/api/graph/nodes/\(id)")
        case .remove(let id): .delete("/api/graph/nodes/\(id)")
        case .edge(let from, _): .post("/api/graph/nodes/\(from)/edges")
        case .cut(let from, let edge): .delete("/api/graph/nodes/\(from)/edges/\(edge.to)", query: ["type": edge.type])
        }
    }
}

extension Call {
    /// Classifies a response that failed only to reach its ack level: too few members (409) or a timeout (504). Returns
    /// nil for any other response.
    func verdict(_ response: AgentResponse) -> Statistic? {
        guard level != .local else { return nil }
        switch response.status {
        case 409 where response.isAboutMembers: return .tooFew
        case 504: return .tooLate
        default: return nil
        }
    }
}

extension AckLevel {
    /// The minimum number of copies that this level requires in a cluster of `size` nodes.
    func nodes(_ size: Int) -> Int {
        switch self {
        case .local, .peer, .standard: 1
        case .disks(let count), .memory(let count): count
        case .majority: size / 2 + 1
        }
    }
}
