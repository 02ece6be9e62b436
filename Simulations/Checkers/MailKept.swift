import Engine
import JSON
import Mailboxes
import NodeCore

/// Messages between agents: each one waits until it is taken, and then it is gone.
extension Cluster {
    /// A node gives an agent messages from its mailbox.
    func took(_ answer: JSON, by agent: Int, most: Int, _ number: Int) throws(Violation) {
        let (call, name) = (crowd.calls[number], SocialAct.name(agent))
        guard let list = answer.array, list.count <= most else {
            throw Violation("nobody is given more messages than asked for", "\(name): \(answer)")
        }
        var last: JSON?
        var ids: Set<String> = []
        for message in list {
            guard let id = message["id"]?.text, let place = society.mail.letters[id],
                case .send(let from, let to, _, _) = society.acts[place].what,
                message["content"] == .number(Double(place)), message["sender"]?.text == SocialAct.name(from)
            else { throw Violation("a message says what was sent", "\(message)") }
            guard to == agent || to == nil && from != agent else {
                throw Violation("an agent is given what others sent to it or to all", "\(name) got \(message)")
            }
            if let last, !Cluster.comes(last, before: message) {
                throw Violation("the most important messages come first, then the oldest", "\(last), then \(message)")
            }
            last = message
            ids.insert(id)
            let copy = Mail.Copy(id: id, agent: agent)
            let takings = mayLookNew(message, copy) ? [] : society.mail.taken[copy] ?? []
            if takings.contains(where: { $0.node == call.node && $0.history == call.history }) {
                throw Violation("no node gives out a message twice", "\(name) took \(id) at node \(call.node)")
            }
            if isPeaceful, let earlier = takings.first(where: { survives($0) }) {
                throw Violation(
                    "nobody takes a message twice while the nodes see each other",
                    "\(name) took \(id) at node \(earlier.node), and then at node \(call.node)")
            }
            society.mail.takenFrom[copy, default: []].insert(message["replica"]?.text ?? "")
            society.mail.taken[copy, default: []].append(call.acknowledgement(nodes.count))
        }
        guard list.count < most, society.mail.wasAlone(number, agent) else { return }
        for kept in society.mail.kept where kept.copy.agent == agent && society.mail.taken[kept.copy] == nil {
            guard kept.node == call.node, kept.history == call.history, kept.at < call.tookAt else { continue }
            // Of two copies, the one that counts may come a little later.
            guard let place = society.mail.letters[kept.copy.id], !society.twins.contains(place) else { continue }
            if mayHaveLeftRetention(kept) { continue }
            throw Violation(
                "whoever takes at the node that accepted a message gets it", "\(name) missed \(kept.copy.id)")
        }
    }

    /// Whether a message is a second copy of one that was taken, and nodes may have forgotten the id of the first copy.
    private func mayLookNew(_ message: JSON, _ copy: Mail.Copy) -> Bool {
        forgetsIDs && society.mail.letters[copy.id] ?? .max < society.mail.actsBeforeJump
            && society.mail.takenFrom[copy]?.contains(message["replica"]?.text ?? "") == false
    }

    /// A node has accepted a message for one agent.
    func noteAccepted(_ copy: Mail.Copy, _ call: Call) {
        society.mail.kept.append(
            Mail.Kept(copy: copy, node: call.node, history: call.history, at: now, entriesRead: call.entriesRead))
    }

    /// Whether so many entries may follow a message that a short log has dropped it. Logs drop whole slabs of an
    /// eighth of the limit, and a slab can outgrow that by one request.
    private func mayHaveLeftRetention(_ kept: Mail.Kept) -> Bool {
        guard options.keptEntries > 0 else { return false }
        for node in running { society.mail.heads.merge(readAside(node), uniquingKeysWith: max) }
        return society.mail.heads.values.reduce(0, +) > kept.entriesRead + UInt64(options.keptEntries * 3 / 4)
    }

    /// Once all nodes are equal, none of them offers a message that was taken, however short the logs are.
    func takenMailStaysTaken() throws(Violation) {
        for node in running {
            for agent in Society.agents {
                let peek = look(node, .get("/api/bus/peek?limit=1000", query: ["agent_id": SocialAct.name(agent)]))
                let waiting = peek.flatMap { try? JSONReader.parse($0) }?.array ?? []
                for message in waiting {
                    let id = message["id"]?.text ?? ""
                    let copy = Mail.Copy(id: id, agent: agent)
                    guard society.mail.taken[copy]?.contains(where: { survives($0) }) ?? false else { continue }
                    if mayLookNew(message, copy) { continue }
                    throw Violation(
                        "a message that was taken does not come back",
                        "\(id) for \(SocialAct.name(agent)) at node \(node.index)")
                }
            }
        }
    }

    private static func comes(_ message: JSON, before other: JSON) -> Bool {
        let (a, b) = (message["priority"]?.number ?? -1, other["priority"]?.number ?? -1)
        return a > b || a == b && (message["stamp"]?.text ?? "") < (other["stamp"]?.text ?? "")
    }

    /// What every node shows of all mailboxes in the end.
    func mailIsThere(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        try takenMailStaysTaken()
        var stamps: [String: String] = [:]
        for message in shown[Cluster.allMail]?.array ?? [] {
            if let id = message["id"]?.text { stamps[id] = message["stamp"]?.text }
        }
        let sent = done(survives) { if case .send = $0 { true } else { false } }
        for agent in Society.agents {
            let waiting = Set((shown["messages for \(agent)"]?.array ?? []).compactMap { $0["id"]?.text })
            // A node may have recorded a receipt and died before its response. That costs at most the requested messages.
            var unreported = society.unanswered.reduce(0) { sum, place in
                if case .take(agent, let most) = society.acts[place].what { sum + most } else { sum }
            }
            // Whoever has a mailbox gets what is sent to all.
            let opened = sent.compactMap { if case .send(_, agent, let id, _) = $0.act { stamps[id] } else { nil } }
                .min()
            for case (.send(let from, let to, let id, _), let done) in sent {
                let isMeant = to == agent || to == nil && from != agent && stamps[id] ?? "" > opened ?? "~"
                guard isMeant, !waiting.contains(id), society.mail.taken[.init(id: id, agent: agent)] == nil else {
                    continue
                }
                unreported -= 1
                guard unreported < 0 else { continue }
                throw Violation(
                    "a message waits until it is taken",
                    "\(id) for \(SocialAct.name(agent)), accepted by node \(done.holder.node)")
            }
        }
    }
}
