/// Messages between agents: each one waits until it is taken, and then it is gone.
extension Cluster {
    /// Whether nodes know all that they were ever told, so that nothing but a fault explains what is missing.
    var knowsAll: Bool { options.keptEntries == 0 && !hadHoles }

    /// And all have right clocks: what is stamped in the future is applied later.
    var isTrustworthy: Bool { knowsAll && tally[.clockSteps] == 0 && options.brokenClockMs == 0 }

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
            if isPeaceful, isTrustworthy, let earlier = society.mail.taken[copy]?.first(where: { survives($0) }) {
                throw Violation(
                    "nobody takes a message twice while the nodes see each other",
                    "\(name) took \(id) at node \(earlier.node), and then at node \(call.node)")
            }
            society.mail.taken[copy, default: []].append(call.acknowledgement(nodes.count))
        }
        guard list.count < most, knowsAll, society.mail.wasAlone(number, agent) else { return }
        for kept in society.mail.kept where kept.copy.agent == agent && society.mail.taken[kept.copy] == nil {
            guard kept.node == call.node, kept.history == call.history, kept.at < call.tookAt else { continue }
            // Of two copies, the one that counts may come a little later.
            guard let place = society.mail.letters[kept.copy.id], !society.twins.contains(place) else { continue }
            throw Violation(
                "whoever takes at the node that accepted a message gets it", "\(name) missed \(kept.copy.id)")
        }
    }

    private static func comes(_ message: JSON, before other: JSON) -> Bool {
        let (a, b) = (message["priority"]?.number ?? -1, other["priority"]?.number ?? -1)
        return a > b || a == b && (message["stamp"]?.text ?? "") < (other["stamp"]?.text ?? "")
    }

    /// What every node shows of all mailboxes in the end.
    func mailIsThere(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        var stamps: [String: String] = [:]
        for message in shown[Cluster.allMail]?.array ?? [] {
            if let id = message["id"]?.text { stamps[id] = message["stamp"]?.text }
        }
        let sent = done(survives) { if case .send = $0 { true } else { false } }
        for agent in Society.agents {
            let waiting = Set((shown["messages for \(agent)"]?.array ?? []).compactMap { $0["id"]?.text })
            for id in waiting.sorted()
            where society.mail.taken[.init(id: id, agent: agent)]?.contains(where: survives) ?? false {
                throw Violation("a message that was taken does not come back", "\(id) for \(SocialAct.name(agent))")
            }
            // A node may have written down what it takes, and died before it could answer.
            let isDoubtful = society.unanswered.contains {
                if case .take(agent, _) = society.acts[$0].what { true } else { false }
            }
            if isDoubtful { continue }
            // Whoever has a mailbox gets what is sent to all.
            let opened = sent.compactMap { if case .send(_, agent, let id, _) = $0.act { stamps[id] } else { nil } }
                .min()
            for case (.send(let from, let to, let id, _), let done) in sent {
                let isMeant = to == agent || to == nil && from != agent && stamps[id] ?? "" > opened ?? "~"
                guard isMeant, !waiting.contains(id), society.mail.taken[.init(id: id, agent: agent)] == nil else {
                    continue
                }
                throw Violation(
                    "a message waits until it is taken",
                    "\(id) for \(SocialAct.name(agent)), accepted by node \(done.holder.node)")
            }
        }
    }
}
