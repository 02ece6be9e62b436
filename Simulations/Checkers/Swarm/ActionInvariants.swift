import CRDT
import Chats
import Context
import Engine
import JSON
import NodeCore
import ServiceKit

/// The invariants of turns, claims, batches and accounts that are checked during a run.
extension Cluster {
    /// Calls `act`, which gives an action to a node, and compares the node's state before and after it.
    func checkEffects(_ operation: AgentAction.Kind, _ call: Int, at node: Node, _ act: () -> Void) {
        // A paused process handles the action later, so there is nothing to compare.
        guard !node.isPaused else { return act() }
        switch operation {
        case .say(let chat, let agent, _):
            let before = speaker(of: chat, at: node)
            act()
            let after = speaker(of: chat, at: node)
            guard let before, before.name != AgentAction.name(agent), let after, before == after else { return }
            clientPool.calls[call].isOutOfTurn = true
            checkSpeakerTurn(call)
        case .part(let key):
            let before = parts(at: node)
            act()
            let after = parts(at: node)
            guard let before, let after, before != after else { return }
            let name = "k\(key)"
            if before.without(name) != after.without(name) || after[name] == nil {
                fail("a patch changes only the fields that it names", "\(name) of \(before) gave \(after)")
            }
        default: act()
        }
    }

    /// Fails if a node has accepted a chat message while it knew that another agent held the turn.
    func checkSpeakerTurn(_ call: Int) {
        guard clientPool.calls[call].isOutOfTurn, clientPool.calls[call].status == 201 else { return }
        fail(
            "no agent speaks during another agent's turn", "request \(call + 1) at node \(clientPool.calls[call].node)")
    }

    private struct Speaker: Equatable {
        let name: String
        let token: JSON?
    }

    private func speaker(of chat: String, at node: Node) -> Speaker? {
        let json = look(node, .get("/api/chats/\(chat)/speaker")).flatMap { try? JSONReader.parse($0) }
        return json?["current_speaker"]?.text.map { Speaker(name: $0, token: json?["token"]) }
    }

    private func parts(at node: Node) -> JSON? {
        let entry = look(node, .get("/api/context/\(AgentAction.namespace)/\(AgentAction.parts)"))
        return entry.flatMap { try? JSONReader.parse($0) }?["value"]
    }

    /// Checks and records a successful claim.
    func claimed(_ task: String, by agent: Int, _ response: JSON, _ call: Call) throws(Violation) {
        let name = AgentAction.name(agent)
        guard response["assigned_to"] == .array([.string(name)]), let until = response["lease_expires_at"]?.text,
            let token = response["token"]?.number.flatMap({ Int(exactly: $0) })
        else { throw Violation("a successful claim assigns the task to the agent", "\(name) claimed: \(response)") }
        let last = collaboration.leases[task]
        collaboration.claims[task] = (agent, token)
        collaboration.leases[task] = Collaboration.Lease(agent: agent, token: token, until: until, at: now)
        // A renewal by the same agent with the same token must extend the lease. Skip the check if clock differences
        // could explain an earlier end, because another node may have become the task's coordinator.
        guard statistics[.farClocks] == 0, let last, last.agent == agent, last.token == token,
            call.receivedAt > last.at + clockSpreadMs * 1_000
        else {
            return
        }
        if until <= last.until {
            throw Violation("renewing a claim extends its lease", "\(last.until), then \(until) for \(task)")
        }
    }

    /// Returns a violation if a node shows only a part of a batch.
    func partialBatchViolation(_ node: Node) -> Violation? {
        let pairs = Request.get("/api/context/\(AgentAction.pairs)?limit=10&values=true")
        // Skip the check if a disk has lost entries, because a node may then legitimately hold only a part of a batch.
        guard !hadHoles, let json = look(node, pairs).flatMap({ try? JSONReader.parse($0) }) else {
            return nil
        }
        let values = AgentAction.pair.map { Cluster.value(of: $0, in: json) }
        if values[0] == values[1] { return nil }
        return Violation("a batch becomes visible atomically", "\(json) at node \(node.index)")
    }

    /// Checks that the balances and the escrowed rewards add up to the granted credits, and that no balance is
    /// negative.
    func accountViolation(_ node: Node) -> Violation? {
        guard !hadHoles, node.core?.engine.kernel.allows(.read) == true,
            let documents = node.core?.engine.kernel.documents
        else {
            return nil
        }
        var (granted, kept, poor) = (Int64(0), Int64(0), "")
        do {
            for name in documents.names(prefix: "account/") {
                let account = "account/" + String(decoding: name, as: UTF8.self)
                let balance = try documents.counter("credits", of: account)?.value ?? 0
                granted += try documents.counter("granted", of: account)?.value ?? 0
                kept += balance
                if balance < 0 { poor = "\(account): \(balance)" }
            }
            for name in documents.names(prefix: "task/\(Collaboration.paid)") {
                let task = "task/\(Collaboration.paid)" + String(decoding: name, as: UTF8.self)
                kept += try documents.counter("reward", of: task)?.value ?? 0
            }
        } catch {
            return Violation("credits are conserved", "\(error.message), at node \(node.index)")
        }
        let (surplus, grant) = (kept - granted, Int64(Collaboration.grant))
        guard surplus.isMultiple(of: grant), (0...grant * Int64(deletableGrants)).contains(surplus) else {
            return Violation(
                "credits are conserved", "\(granted) were granted, and node \(node.index) knows of \(kept)")
        }
        guard !startedImages else { return nil }
        return poor.isEmpty ? nil : Violation("no account falls below zero", "\(poor) at node \(node.index)")
    }

    /// Checks the agents' credits against the grants that clients have requested. Each acknowledged grant must be in a
    /// balance or a reward. A repeated one may count twice, because its agent may have spent the duplicate.
    func checkGrantedCredits(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        guard !hadHoles, setBackDisks == 0, collaboration.grantRequests > 0 else { return }
        let names = Collaboration.agents.map(AgentAction.name)
        let accounts = (shown["accounts"]?.array ?? []).filter { names.contains($0["agent_id"]?.text ?? "") }
        let balances = accounts.reduce(0) { $0 + Int($1["balance"]?.number ?? 0) }
        let grants = Set(done(survives) { if case .grant = $0 { true } else { false } }.map(\.done.place))
        // Each request for a paid task may have reserved a reward, and only a repeated one can have done so twice.
        let posts = collaboration.firstRequestedAt.keys.filter {
            if case .post(let task) = collaboration.acts[$0].operation {
                task.hasPrefix(Collaboration.paid)
            } else {
                false
            }
        }
        let reserved =
            Collaboration.reward * (posts.count + posts.count(where: collaboration.twins.contains) * nodes.count)
        guard balances <= Collaboration.grant * collaboration.grantRequests,
            balances + reserved >= Collaboration.grant * grants.count
        else {
            throw Violation(
                "the credits of all agents match the requested grants",
                "\(balances) and at most \(reserved) in rewards, after \(grants.count) to "
                    + "\(collaboration.grantRequests) grants of \(Collaboration.grant)")
        }
    }

    /// The value of a key in a list of context entries.
    static func value(of key: String, in entries: JSON?) -> JSON? {
        entries?.array?.first { $0["key"]?.text == key }?["value"]
    }

    /// The maximum difference between the clocks of two nodes.
    var clockSpreadMs: UInt64 {
        hadWrongClocks ? 2 * UInt64(Plan.maxClockErrorMs) : 2 * options.skewMs + 100
    }

    /// Checks that a coordinator never grants the same turn to two agents. `asked` is the node that received the
    /// agent's request for the turn, and may have forwarded it to the coordinator.
    func asked(_ chat: String, _ response: JSON, at asked: Node) throws(Violation) {
        guard response["granted"] == .bool(true), let speaker = response["current_speaker"]?.text,
            let name = response["decided_by"]?.text,
            let node = nodes.first(where: { $0.name == name }),
            let token = response["token"]?.number.flatMap({ Int(exactly: $0) })
        else { return }
        // Count the response only if the coordinator has written this grant itself. It may instead be reporting a grant
        // with the same token that a node on the other side of a partition has made.
        guard let documents = asked.core?.engine.kernel.documents,
            let key = ChatIdentity.holder(of: Name(chat), in: documents)?.key
        else { return }
        let grants = documents.fields(of: "turn/\(key.text)", prefix: "grant/\(node.replica)")
        let grant = grants.filter { node.logs.contains($0.stamp.replica.rawValue) }.max { $0.stamp < $1.stamp }
        let own = grant.flatMap { try? JSONReader.parse($0.value) }
        guard own?["agent"] == .string(speaker), own?["token"] == response["token"] else { return }
        let turn = Collaboration.Turn(chat: chat, node: node.index, life: node.life, token: token)
        if let other = collaboration.turns.updateValue(speaker, forKey: turn), other != speaker {
            throw Violation("one node gives the turn to one agent at a time", "\(other) and \(speaker) in \(chat)")
        }
    }
}
