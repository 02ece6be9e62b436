import Engine
import JSON
import Mailboxes
import NodeCore

/// The invariants of mailboxes: a message waits until it is taken, is delivered in priority order, and does not return.
extension Cluster {
    /// Checks and records the response to a `take`.
    func took(_ response: JSON, by agent: Int, most: Int, _ number: Int) throws(Violation) {
        let (call, name) = (clientPool.calls[number], AgentAction.name(agent))
        guard let list = response.array, list.count <= most else {
            throw Violation("a take returns at most the requested number of messages", "\(name): \(response)")
        }
        var last: JSON?
        var ids: Set<String> = []
        for message in list {
            guard let id = message["id"]?.text, let place = collaboration.mail.letters[id],
                case .send(let from, let to, _, _) = collaboration.acts[place].operation,
                message["content"] == .number(Double(place)), message["sender"]?.text == AgentAction.name(from)
            else { throw Violation("a message has the content that was sent", "\(message)") }
            guard to == agent || to == nil && from != agent else {
                throw Violation(
                    "an agent receives only its own messages and the broadcasts of others", "\(name) got \(message)")
            }
            if let last, !Cluster.comes(last, before: message) {
                throw Violation("messages are ordered by priority, then by age", "\(last), then \(message)")
            }
            last = message
            ids.insert(id)
            let copy = Mail.Copy(id: id, agent: agent)
            let takings = mayLookNew(message, copy) ? [] : collaboration.mail.taken[copy] ?? []
            if takings.contains(where: { $0.node == call.node && $0.history == call.history }) {
                throw Violation("no node delivers a message twice", "\(name) took \(id) at node \(call.node)")
            }
            if isFaultFree, let earlier = takings.first(where: { survives($0) }) {
                throw Violation(
                    "no message is taken twice in the absence of faults",
                    "\(name) took \(id) at node \(earlier.node), and then at node \(call.node)")
            }
            collaboration.mail.takenFrom[copy, default: []].insert(message["replica"]?.text ?? "")
            collaboration.mail.taken[copy, default: []].append(acknowledgement(of: call))
        }
        guard list.count < most, collaboration.mail.wasAlone(number, agent) else { return }
        for kept in collaboration.mail.kept where kept.copy.agent == agent && collaboration.mail.taken[kept.copy] == nil
        {
            guard kept.node == call.node, kept.history == call.history, kept.at < call.receivedAt else { continue }
            // Skip a message that was sent twice. Only one of its copies is delivered, and that one may reach this node
            // a little later.
            guard let place = collaboration.mail.letters[kept.copy.id], !collaboration.twins.contains(place) else {
                continue
            }
            if mayHaveClosedMailbox(of: agent, after: place) { continue }
            throw Violation(
                "a message can be taken at the node that accepted it", "\(name) missed \(kept.copy.id)")
        }
    }

    /// Whether a message is a second copy of one that was taken, and nodes may have forgotten the id of the first copy.
    private func mayLookNew(_ message: JSON, _ copy: Mail.Copy) -> Bool {
        forgetsIDs && collaboration.mail.letters[copy.id] ?? .max < collaboration.mail.actsBeforeJump
            && collaboration.mail.takenFrom[copy]?.contains(message["replica"]?.text ?? "") == false
    }

    /// Records that a node has accepted a direct message.
    func noteAccepted(_ copy: Mail.Copy, _ call: Call) {
        collaboration.mail.kept.append(
            Mail.Kept(copy: copy, node: call.node, history: call.history, at: now))
    }

    /// Checks a 507 response. `backlog_full` is allowed only for a message whose receiver was sent enough messages to
    /// fill its mailbox. Any other 507 requires a full disk.
    func refusalViolation(_ response: AgentResponse, _ call: Call, _ node: Node) -> Violation? {
        guard let json = try? JSONReader.parse(response.body), json["code"] == .string("backlog_full") else {
            return diskFullViolation(node)
        }
        if case .social(let place) = call.purpose,
            case .send(_, let receiver?, _, _) = collaboration.acts[place].operation
        {
            let sent = collaboration.acts.count { act in
                if case .send(_, let to, _, _) = act.operation { to == receiver } else { false }
            }
            if sent > Mail.mailboxSize { return nil }
        }
        return Violation("only a full mailbox refuses a write with backlog_full", "node \(node.index): \(json)")
    }

    /// Checks that no node of a converged cluster offers a message that was taken, even with short retention.
    func takenMailStaysTaken() throws(Violation) {
        for node in running {
            for agent in Collaboration.agents {
                let peek = look(node, .get("/api/bus/peek?limit=1000", query: ["agent_id": AgentAction.name(agent)]))
                let waiting = peek.flatMap { try? JSONReader.parse($0) }?.array ?? []
                for message in waiting {
                    let id = message["id"]?.text ?? ""
                    let copy = Mail.Copy(id: id, agent: agent)
                    guard collaboration.mail.taken[copy]?.contains(where: { survives($0) }) ?? false else { continue }
                    if mayLookNew(message, copy) { continue }
                    throw Violation(
                        "a message that was taken does not come back",
                        "\(id) for \(AgentAction.name(agent)) at node \(node.index)")
                }
            }
        }
    }

    private static func comes(_ message: JSON, before other: JSON) -> Bool {
        let (a, b) = (message["priority"]?.number ?? -1, other["priority"]?.number ?? -1)
        return a > b || a == b && (message["stamp"]?.text ?? "") < (other["stamp"]?.text ?? "")
    }

    /// Checks that every acknowledged message was taken or is still waiting at the end of the run.
    func checkMailboxes(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        try takenMailStaysTaken()
        var stamps: [String: String] = [:]
        for message in shown[Cluster.allMail]?.array ?? [] {
            if let id = message["id"]?.text { stamps[id] = message["stamp"]?.text }
        }
        let acknowledged = done(survives) { if case .send = $0 { true } else { false } }
        for agent in Collaboration.agents {
            let sent = acknowledged.filter { !mayHaveClosedMailbox(of: agent, after: $0.done.place) }
            let waiting = Set((shown["messages for \(agent)"]?.array ?? []).compactMap { $0["id"]?.text })
            // Count the messages that may be missing legitimately. A node may have marked messages as taken and died
            // before it responded, so each `take` without a response excuses as many messages as it requested.
            var unreported = collaboration.unanswered.reduce(0) { sum, place in
                if case .take(agent, let most) = collaboration.acts[place].operation { sum + most } else { sum }
            }
            // An agent receives broadcasts from the time of its first direct message, which opens its mailbox.
            let opened = sent.compactMap { if case .send(_, agent, let id, _) = $0.act { stamps[id] } else { nil } }
                .min()
            for case (.send(let from, let to, let id, _), let done) in sent {
                let isMeant = to == agent || to == nil && from != agent && stamps[id] ?? "" > opened ?? "~"
                guard isMeant, !waiting.contains(id), collaboration.mail.taken[.init(id: id, agent: agent)] == nil
                else {
                    continue
                }
                unreported -= 1
                guard unreported < 0 else { continue }
                throw Violation(
                    "a message waits until it is taken",
                    "\(id) for \(AgentAction.name(agent)), accepted by node \(done.holder.node)")
            }
        }
    }
}
