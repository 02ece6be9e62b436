import CRDT
import Chats
import Context
import Engine
import JSON
import Kit
import NodeCore

/// What must hold among agents whenever a node answers one of them.
extension Cluster {
    /// Lets a node be given an act, and compares what the node shows before and after it.
    func watched(_ what: SocialAct.What, _ call: Int, at node: Node, _ act: () -> Void) {
        // A stopped process is given it later.
        guard !node.isPaused else { return act() }
        switch what {
        case .say(let chat, let agent, _):
            let before = speaker(of: chat, at: node)
            act()
            let after = speaker(of: chat, at: node)
            guard let before, before.name != SocialAct.name(agent), let after, before == after else { return }
            crowd.calls[call].isOutOfTurn = true
            speaksInTurn(call)
        case .part(let key):
            let before = parts(at: node)
            act()
            let after = parts(at: node)
            guard let before, let after, before != after else { return }
            let name = "k\(key)"
            if before.without(name) != after.without(name) || after[name] == nil {
                fail("a patch of a value changes the parts that it names", "\(name) of \(before) gave \(after)")
            }
        default: act()
        }
    }

    /// Nobody speaks while another agent has the turn, as far as the node knows.
    func speaksInTurn(_ call: Int) {
        guard crowd.calls[call].isOutOfTurn, crowd.calls[call].status == 201 else { return }
        fail("nobody speaks while another agent has the turn", "request \(call + 1) at node \(crowd.calls[call].node)")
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
        let entry = look(node, .get("/api/context/\(SocialAct.namespace)/\(SocialAct.parts)"))
        return entry.flatMap { try? JSONReader.parse($0) }?["value"]
    }

    /// A node said yes to a claim.
    func claimed(_ task: String, by agent: Int, _ answer: JSON, _ call: Call) throws(Violation) {
        let name = SocialAct.name(agent)
        guard answer["assigned_to"] == .array([.string(name)]), let until = answer["lease_expires_at"]?.text,
            let token = answer["token"]?.number.flatMap({ Int(exactly: $0) })
        else { throw Violation("whoever is told that it has a task has it", "\(name) claimed: \(answer)") }
        let last = society.leases[task]
        society.claims[task] = (agent, token)
        society.leases[task] = Society.Lease(agent: agent, token: token, until: until, at: now)
        // Another node may decide by now, whose clock differs.
        guard tally[.farClocks] == 0, let last, last.agent == agent, last.token == token,
            call.tookAt > last.at + clockSpreadMs * 1_000
        else {
            return
        }
        if until <= last.until {
            throw Violation("a claim that is repeated lasts longer", "\(last.until), then \(until) for \(task)")
        }
    }

    /// Whether a node shows a part of a batch.
    func isHalfABatch(_ node: Node) -> Violation? {
        let pairs = Request.get("/api/context/\(SocialAct.pairs)?limit=10&values=true")
        // Where a disk was harmed, a node may go on with a part.
        guard !hadHoles, let json = look(node, pairs).flatMap({ try? JSONReader.parse($0) }) else {
            return nil
        }
        let values = SocialAct.pair.map { Cluster.value(of: $0, in: json) }
        if values[0] == values[1] { return nil }
        return Violation("what one batch writes is shown together", "\(json) at node \(node.index)")
    }

    /// Credits are neither made nor lost: what agents have, and what is put aside for tasks, is what was granted.
    func isMoneyMade(_ node: Node) -> Violation? {
        guard !hadHoles, node.core?.engine.isCatchingUp == false,
            let documents = node.core?.engine.documents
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
            for name in documents.names(prefix: "task/\(Society.paid)") {
                let task = "task/\(Society.paid)" + String(decoding: name, as: UTF8.self)
                kept += try documents.counter("reward", of: task)?.value ?? 0
            }
        } catch {
            return Violation("credits are neither made nor lost", "\(error.message), at node \(node.index)")
        }
        if granted != kept {
            return Violation(
                "credits are neither made nor lost", "\(granted) were granted, and node \(node.index) knows of \(kept)")
        }
        guard !startedImages else { return nil }
        return poor.isEmpty ? nil : Violation("no account falls below zero", "\(poor) at node \(node.index)")
    }

    /// The value under a key in a list of shared context.
    static func value(of key: String, in entries: JSON?) -> JSON? {
        entries?.array?.first { $0["key"]?.text == key }?["value"]
    }

    /// How far the clocks of two nodes may be apart, in milliseconds.
    var clockSpreadMs: UInt64 {
        hadWrongClocks ? 2 * UInt64(Plan.mostWrongMs) : 2 * options.skewMs + 100
    }

    /// A node has decided about the turn in a chat, and `asked` passes that on.
    func asked(_ chat: String, _ answer: JSON, at asked: Node) throws(Violation) {
        guard answer["granted"] == .bool(true), let speaker = answer["current_speaker"]?.text,
            let name = answer["decided_by"]?.text,
            let node = nodes.first(where: { "n\($0.index)" == name }),
            let token = answer["token"]?.number.flatMap({ Int(exactly: $0) })
        else { return }
        // A node on the other side of a partition may have granted it under the same token. What the decider repeats of
        // that, it has not granted itself.
        let grants = asked.core?.engine.documents.fields(of: "turn/\(chat)", prefix: "grant/\(node.replica)") ?? []
        let grant = grants.filter { node.logs.contains($0.stamp.replica.rawValue) }.max { $0.stamp < $1.stamp }
        let own = grant.flatMap { try? JSONReader.parse($0.value) }
        guard own?["agent"] == .string(speaker), own?["token"] == answer["token"] else { return }
        let turn = Society.Turn(chat: chat, node: node.index, life: node.life, token: token)
        if let other = society.turns.updateValue(speaker, forKey: turn), other != speaker {
            throw Violation("one node gives the turn to one agent at a time", "\(other) and \(speaker) in \(chat)")
        }
    }
}
