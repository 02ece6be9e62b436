import CRDT
import Engine
import Gossip
import NodeCore

/// Drives the agents' actions on manifests, chats, turns, tasks, accounts, mailboxes and shared context.
extension Cluster {
    /// Schedules the setup actions, followed by an endless series of random ones.
    func startCollaboration() {
        // The shrinker may have removed all agents.
        guard options.usesServices, !clientPool.agents.isEmpty else { return }
        for (i, operation) in Collaboration.setup.enumerated() {
            eventQueue.add(.social(operation), at: now + UInt64(i + 1) * 100_000)
        }
        eventQueue.add(.social(nil), at: now + 2_000_000)
        startWorkers()
    }

    /// Performs the given setup action, or a random action if it is nil.
    func performAction(_ setup: AgentAction.Kind?) {
        guard clientPool.isActive else { return }
        if setup == nil {
            eventQueue.add(.social(nil), at: now + 20_000 + UInt64(collaboration.roll(300_000)))
        }
        if let broken = partialBatchViolation(nodes[collaboration.roll(nodes.count)]) {
            return fail(broken.invariant, broken.detail)
        }
        if setup == nil {
            if let broken = nodes.lazy.compactMap({ self.accountViolation($0) }).first {
                return fail(broken.invariant, broken.detail)
            }
            if let deal = collaboration.nextMarketAction() {
                begin(.social(collaboration.add(deal)), agent: 0, at: Int(now / 1_000) % nodes.count, level: nil)
            }
        }
        let operation = setup ?? collaboration.next()
        let place = collaboration.add(operation)
        statistics.add(.actions)
        // All setup actions go to node 0, because each depends on the previous ones.
        let home = setup == nil ? collaboration.roll(nodes.count) : 0
        var level: AckLevel?
        // Use the local ack level for a `take`. If it timed out while waiting for replicas, the response would not
        // reveal which messages it had removed.
        if case .take = operation { level = .local }
        begin(.social(place), agent: 0, at: home, level: level)
        // Occasionally send the action to a second node too, which may be on the other side of a partition.
        if setup == nil, nodes.count > 1, collaboration.roll(8) == 0,
            AgentAction(operation: operation).isRepeatable && idsAreIdempotent || level != nil
        {
            let elsewhere = (home + 1 + collaboration.roll(nodes.count - 1)) % nodes.count
            begin(.social(place), agent: 0, at: elsewhere, level: level)
        }
    }

    /// Runs the agents for a few more seconds after the cluster has converged. In this phase the checkers are stricter:
    /// for example, no job and no message may be delivered twice.
    func runFaultFreePhase() throws(Violation) {
        guard options.usesServices, !clientPool.agents.isEmpty else { return }
        try takenMailStaysTaken()
        clientPool.isActive = true
        eventQueue.add(.social(nil), at: now + 1_000)
        startWorkers()
        // Give nodes that were recently declared dead a second to be assigned work again.
        try run(milliseconds: 1_000)
        faultFreeSince = now
        try run(milliseconds: 3_000)
        try eventually("every job is eventually finished", withinMs: 60_000) {
            $0.unfinishedJob(before: $0.faultFreeSince + 3_000_000)
        }
        stopClientPool()
        try awaitConvergence(trustMs: 1_000, eventsMs: 10_000)
    }

    /// The node that holds an acknowledged write: the responding node, or the coordinator if its decision has not been
    /// replicated to the responding node yet.
    private func holder(of response: AgentResponse, _ number: Int) -> Acknowledgement {
        let call = clientPool.calls[number]
        guard let read = nodes[call.node].core?.engine.kernel.cluster.log.vector,
            let unread = response.clock?.missing(from: read).entries.first,
            let coordinator = nodes.first(where: { $0.logs.contains { unread.matches(ReplicaID($0)) } })
        else { return acknowledgement(of: call) }
        // The coordinator may have lost its state while the responding node waited for the decision.
        let hasLost = losses.contains { $0.node == coordinator.index && $0.at >= call.requestedAt }
        let history = hasLost && !unread.isRead(in: coordinator.read) ? coordinator.history - 1 : coordinator.history
        return Acknowledgement(node: coordinator.index, history: history, at: call.requestedAt)
    }

    /// Checks and records the response to an agent's action at the moment when the node sends it.
    func decided(_ place: Int, _ response: AgentResponse, _ stamp: HybridTimestamp?, _ number: Int) {
        let call = clientPool.calls[number]
        collaboration.answered(place, response.status, stamp, at: now, by: holder(of: response, number))
        if case .removeParticipant = collaboration.acts[place].operation {
            collaboration.membershipViews[place, default: [:]][call.node] = nodes[call.node].read
        }
        switch response.status {
        case 200..<300:
            statistics.add(.actionsAccepted)
            let json = (try? JSONReader.parse(response.body)) ?? .null
            do throws(Violation) {
                switch collaboration.acts[place].operation {
                case .claim(let task, let agent): try claimed(task, by: agent, json, call)
                case .ask(let chat, _): try asked(chat, json, at: nodes[call.node])
                case .take(let agent, let most): try took(json, by: agent, most: most, number)
                case .send(_, let agent?, let id, _):
                    noteAccepted(.init(id: id, agent: agent), call)
                    guard collaboration.roll(3) == 0 else { break }
                    // Test read-your-writes: the receiver immediately takes messages at the node that accepted this
                    // one.
                    let place = collaboration.add(.take(agent, most: 1_000))
                    begin(.social(place), agent: 0, at: call.node, level: .local)
                default: break
                }
            } catch { fail(error.invariant, error.detail) }
        // Expected refusals, such as a missing membership or a task that is already completed.
        case 403, 404, 409:
            statistics.add(.actionsRefused)
            guard let message = (try? JSONReader.parse(response.body))?["message"]?.text, message.utf8.count > 20 else {
                return fail("a refusal has an explanatory message", String(decoding: response.body, as: UTF8.self))
            }
        case 503, 504, 507: break
        default:
            fail(
                "an action succeeds or is refused with a known status",
                "\(response.status) for \(collaboration.acts[place].operation): "
                    + "\(String(decoding: response.body, as: UTF8.self))"
            )
        }
    }
}
