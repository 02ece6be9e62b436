import Accounts
import Agents
import CRDT
import Chats
import Context
import Engine
import JSON
import Mailboxes
import NodeCore
import ServiceKit
import Work

/// The final invariants of agents, chats, turns, tasks and shared context: all nodes return identical responses, no
/// acknowledged write is lost, and no claim or turn outlives its lease.
extension Cluster {
    /// The reads that together cover the state that agents' actions change.
    static var collaborationViews: [View] {
        var views: [View] = [
            (
                "manifests",
                .get("/api/agents?limit=100")
            ),
            // Agents post tasks for as long as a run lasts, so a long run has hundreds.
            ("tasks", .get("/api/tasks?limit=100000")),
            ("accounts", .get("/api/accounts?limit=100")),
            (
                "context",
                .get("/api/context/\(AgentAction.namespace)?limit=100&values=true")
            ),
        ]
        for chat in Collaboration.chats {
            views.append(("chat \(chat)", .get("/api/chats/\(chat)")))
            views.append(
                (
                    "messages of \(chat)",
                    .get("/api/chats/\(chat)/messages?limit=10000")
                ))
            views.append(("speaker of \(chat)", .get("/api/chats/\(chat)/speaker")))
        }
        for agent in Collaboration.agents {
            views.append(("reputation of \(agent)", .get("/api/agents/\(AgentAction.name(agent))/reputation")))
            views.append(
                (
                    "messages for \(agent)",
                    .get("/api/bus/peek?limit=1000", query: ["agent_id": AgentAction.name(agent)])
                ))
        }
        views.append((allMail, .get("/api/bus/history?limit=10000")))
        return views
    }

    static let allMail = "messages between agents"

    /// Waits until all claims and turns have expired, and failed tasks have reopened.
    func settleCollaboration() throws(Violation) {
        guard options.usesServices else { return }
        try run(milliseconds: UInt64(Collaboration.leaseMs) + 2_000)
        // A turn that was granted before the chat's rules arrived has the default duration of one minute.
        try eventually(
            "a turn expires and passes to the next agent", withinMs: 65_000 + clockSpreadMs
        ) { $0.openTurn() }
        // Allow for clock skew, so that the last turn has also expired at the node whose clock is furthest behind.
        try run(milliseconds: clockSpreadMs + 1_000)
        if let problem = try membershipMismatch() {
            throw Violation("no node is declared dead after the faults have ended", problem)
        }
    }

    /// Describes a turn that is held or requested at the first running node; nil if there is none.
    private func openTurn() -> String? {
        for chat in Collaboration.chats {
            let speaker = running.first.flatMap { look($0, .get("/api/chats/\(chat)/speaker")) }
                .flatMap { try? JSONReader.parse($0) }
            // Skip the chats in which a scenario has configured long turns.
            guard let speaker, speaker["slot_ms"] == .number(Double(Collaboration.slotMs)) else { continue }
            if speaker["current_speaker"] != .null || speaker["queue"] != .array([]) { return "\(speaker)" }
        }
        return nil
    }

    /// Compares the nodes with each other, and with the history of the agents' actions.
    func checkCollaboration(_ survivors: [Node], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        guard options.usesServices, let first = survivors.first else { return }
        for node in survivors { if let broken = accountViolation(node) { throw broken } }
        var shown: [String: JSON] = [:]
        // Do not compare message lists if retention is limited or a disk has lost entries: nodes may then store
        // different messages. Waiting mail is pinned, so retention does not excuse a difference in a mailbox.
        let views = Cluster.collaborationViews.filter {
            !$0.name.hasPrefix("messages")
                || !hadHoles && (options.keptEntries == 0 || $0.name.hasPrefix("messages for"))
        }
        for (name, request) in views {
            var (status, body) = try ask(first, request)
            let json = (try? JSONReader.parse(body)) ?? .null
            guard status == 200 || status == 404 else {
                throw Violation("a read returns 200 or 404", "\(name): \(status) at node \(first.index)")
            }
            if status == 200 { shown[name] = json }
            // Skip a chat whose turn has the default duration of one minute. That turn may have expired by one node's
            // clock and not yet by another's.
            if name.hasPrefix("speaker"), json["slot_ms"] == .number(60_000) { continue }
            for other in survivors.dropFirst() {
                var (theirs, bytes) = try ask(other, request)
                // Retry the comparison of accounts for up to 30 s. A node reports the credits held by a departed node
                // as waiting until it is linked to all members, so responses may differ for a while.
                for _ in 0..<(name == "accounts" ? 30 : 0) where bytes != body {
                    try run(milliseconds: 1_000)
                    (status, body) = try ask(first, request)
                    (theirs, bytes) = try ask(other, request)
                }
                // Ignore a difference in `last_activity_at`. It is the time of the chat's last retained message, and
                // nodes with limited retention may retain different messages.
                if options.keptEntries > 0, name.hasPrefix("chat "), let mine = json.without("last_activity_at"),
                    mine == (try? JSONReader.parse(bytes))?.without("last_activity_at")
                {
                    (theirs, bytes) = (status, body)
                }
                guard theirs != status || bytes != body else { continue }
                throw Violation(
                    "all nodes return identical agents, chats, turns and tasks",
                    "\(name): node \(first.index) says \(status) \(Self.difference(body, bytes)) node \(other.index) "
                        + "\(theirs)")
            }
        }
        for view in Cluster.collaborationViews where !views.contains(where: { $0.name == view.name }) {
            try heldMessagesAgree(view, survivors)
        }
        let all = shown.filter { $0.key.hasPrefix("messages of") || $0.key == Cluster.allMail }
        collaboration.messageCount =
            views.count < Cluster.collaborationViews.count ? nil : all.values.reduce(0) { $0 + ($1.array?.count ?? 0) }
        try checkLastWrites(shown, survives)
        try checkParticipants(shown, survives)
        try checkTasks(shown, survives)
        try checkGrantedCredits(shown, survives)
        guard !hadHoles else { return }
        try checkChatMessages(shown, survives)
        for view in Cluster.collaborationViews where view.name == Cluster.allMail && shown[view.name] == nil {
            shown[view.name] = try response(view.request, at: first.index).1
        }
        try checkMailboxes(shown, survives)
    }

    /// Checks that the messages which two nodes both hold have the same content and the same order.
    private func heldMessagesAgree(_ view: View, _ survivors: [Node]) throws(Violation) {
        var lists: [[JSON]] = []
        for node in survivors { lists.append(try response(view.request, at: node.index).1.array ?? []) }
        for (node, list) in zip(survivors, lists).dropFirst() {
            let shared = Set(list.compactMap { $0["stamp"]?.text }).intersection(
                lists[0].compactMap { $0["stamp"]?.text })
            let (mine, theirs) = (
                lists[0].filter { shared.contains($0["stamp"]?.text ?? "") },
                list.filter { shared.contains($0["stamp"]?.text ?? "") }
            )
            guard let (a, b) = zip(mine, theirs).first(where: { $0 != $1 }) else { continue }
            throw Violation(
                "a message has the same time and position at every node",
                "\(view.name): \(a), at node \(node.index) \(b)")
        }
    }

    /// Excerpts of two responses around their first difference.
    private static func difference(_ a: [UInt8], _ b: [UInt8]) -> String {
        var at = 0
        while at < min(a.count, b.count), a[at] == b[at] { at += 1 }
        func part(_ text: [UInt8]) -> String {
            String(decoding: text[max(0, min(at, text.count) - 80)..<min(text.count, at + 120)], as: UTF8.self)
        }
        return "\(part(a)) | \(part(b))"
    }

    // MARK: Last writes

    /// The acknowledged actions that satisfy `matters` and that no injected fault can have destroyed, according to
    /// `survives`.
    func done(
        _ survives: (Acknowledgement) -> Bool, where matters: (AgentAction.Kind) -> Bool
    ) -> [(act: AgentAction.Kind, done: CompletedAction)] {
        collaboration.done.filter { survives($0.holder) && matters(collaboration.acts[$0.place].operation) }
            .map { (collaboration.acts[$0.place].operation, $0) }
    }

    /// Checks last-writer-wins: each field must have the value of the last acknowledged write that no fault can have
    /// destroyed, or of a write that may be later.
    private func checkLastWrites(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        // Whether `operation` may have taken effect after the write with this stamp, and so may have overwritten it.
        // For example, registering an agent again clears its profile.
        func mayComeAfter(_ stamp: HybridTimestamp, _ operation: AgentAction.Kind) -> Bool {
            collaboration.done.contains {
                collaboration.acts[$0.place].operation == operation && $0.stamp.map { $0 > stamp } ?? true
            }
                || collaboration.unanswered.contains { collaboration.acts[$0].operation == operation }
        }
        func check(
            _ operation: String, _ value: JSON?, introduction: AgentAction.Kind? = nil,
            _ isWrite: (AgentAction.Kind) -> Bool
        ) throws(Violation) {
            let certain = done(survives, where: isWrite)
            guard let last = certain.compactMap(\.done.stamp).max() else { return }
            var allowed = Set(certain.filter { $0.done.stamp == last }.map(\.done.place))
            for other in collaboration.done where isWrite(collaboration.acts[other.place].operation) {
                if other.stamp.map({ $0 > last }) ?? true { allowed.insert(other.place) }
            }
            allowed.formUnion(collaboration.unanswered.filter { isWrite(collaboration.acts[$0].operation) })
            if value == nil, let introduction, mayComeAfter(last, introduction) { return }
            guard let number = value?.number.flatMap({ Int(exactly: $0) }), allowed.contains(number) else {
                throw Violation(
                    "a field has its last acknowledged value or a later one",
                    "\(operation) shows \(value.map { "\($0)" } ?? "nothing"), not one of \(allowed.sorted())")
            }
        }
        let manifests = shown["manifests"]?.array ?? []
        // Skip the last agent, whose profile is deleted whenever it retires.
        for agent in Collaboration.agents.dropLast() {
            let manifest = manifests.first { $0["agent_id"]?.text == AgentAction.name(agent) }
            for key in 0..<Collaboration.keys {
                try check(
                    "profile k\(key) of \(agent)", manifest?["public_profile"]?["k\(key)"],
                    introduction: .introduce(agent)
                ) {
                    $0 == .profile(agent, key: key)
                }
            }
        }
        for key in 0..<Collaboration.keys {
            try check("context k\(key)", Cluster.value(of: "k\(key)", in: shown["context"])) {
                $0 == .context(key: key)
            }
        }
    }

    // MARK: Members

    /// Checks that an addition to a chat counts if it has seen all removals. A change of role must not undo a removal.
    private func checkParticipants(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        for chat in Collaboration.chats {
            guard let participants = shown["chat \(chat)"]?["participants"]?.array?.compactMap(\.text) else { continue }
            for agent in Collaboration.agents.dropFirst().dropLast() {
                func isAddition(_ operation: AgentAction.Kind) -> Bool {
                    if case .addParticipant(chat, agent, _) = operation { true } else { operation == .makeChat(chat) }
                }
                func isRemoval(_ operation: AgentAction.Kind) -> Bool {
                    operation == .removeParticipant(chat: chat, agent)
                }
                let doubtful = collaboration.unanswered.map { collaboration.acts[$0].operation }
                // Status 201 means that the agent was added, and 200 that only its role changed.
                let entries = collaboration.done.filter {
                    $0.status == 201 && isAddition(collaboration.acts[$0.place].operation)
                }
                let exits = collaboration.done.filter { isRemoval(collaboration.acts[$0.place].operation) }
                let isIn = participants.contains(AgentAction.name(agent))
                func last(_ list: [CompletedAction], _ survives: (Acknowledgement) -> Bool) -> HybridTimestamp? {
                    list.filter { survives($0.holder) }.compactMap(\.stamp).max()
                }
                if isIn, let exit = last(exits, survives),
                    !entries.contains(where: { $0.stamp.map { $0 > exit } ?? true }),
                    !doubtful.contains(where: isAddition)
                {
                    throw Violation(
                        "a removed participant stays removed despite a concurrent change of role",
                        "\(AgentAction.name(agent)) in \(chat)")
                }
                let isAdded = entries.contains { entry in
                    survives(entry.holder) && exits.allSatisfy { collaboration.hasSeen($0, entry) }
                }
                if !isIn, isAdded, !doubtful.contains(where: isRemoval) {
                    throw Violation(
                        "an agent that was added after its last removal is a participant",
                        "\(AgentAction.name(agent)) in \(chat)")
                }
            }
        }
    }

    // MARK: Messages

    /// Checks that every acknowledged chat message is listed once, and is tagged `after_removal` only if its sender may
    /// have been removed.
    private func checkChatMessages(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        for chat in Collaboration.chats {
            guard let messages = shown["messages of \(chat)"]?.array else { continue }
            var found: [String: JSON] = [:]
            for message in messages {
                guard let id = message["id"]?.text, found.updateValue(message, forKey: id) == nil else {
                    throw Violation("no message is listed twice", "\(message)")
                }
            }
            let said = done(survives) { if case .say(chat, _, _) = $0 { true } else { false } }
            for case (.say(_, let agent, let id), let done) in said {
                guard let message = found[id] else {
                    throw Violation(
                        "no acknowledged message is lost",
                        "\(id) in \(chat), by node \(done.holder.node)")
                }
                guard message["content"]?.text == "\(done.place)", message["from"]?.text == AgentAction.name(agent)
                else {
                    throw Violation("a message has the content that was sent", "\(message)")
                }
                let wasEverOut = (collaboration.done.map(\.place) + collaboration.unanswered).contains { place in
                    switch collaboration.acts[place].operation {
                    case .removeParticipant(chat, agent), .retire(agent): true
                    default: false
                    }
                }
                if message["after_removal"] == .bool(true), !wasEverOut {
                    throw Violation("only messages of removed agents are tagged after_removal", "\(message)")
                }
            }
        }
    }

    // MARK: Turns and tasks

    /// Checks that all claims have expired, and that completed tasks keep their result and count towards reputation.
    private func checkTasks(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        let tasks = shown["tasks"]?.array ?? []
        for task in tasks
        where task["status"]?.text == "claimed" && task["lease_ms"] == .number(Double(Collaboration.leaseMs)) {
            throw Violation("no claim outlives its lease", "\(task)")
        }
        let completed = done(survives) { if case .complete = $0 { true } else { false } }
        for case (.complete(let id, _, _), let done) in completed {
            if !tasks.contains(where: { $0["id"]?.text == id }), mayHaveEndedAWeekAgo(id) { continue }
            guard let task = tasks.first(where: { $0["id"]?.text == id }), task["status"]?.text == "completed" else {
                throw Violation(
                    "a completed task stays completed", "\(id), by node \(done.holder.node)")
            }
            let results = (collaboration.done.map(\.place) + collaboration.unanswered).filter { place in
                if case .complete(id, _, _) = collaboration.acts[place].operation { true } else { false }
            }
            guard let result = task["result"]?.number.flatMap({ Int(exactly: $0) }), results.contains(result) else {
                throw Violation("a task's result was submitted by an agent", "\(task)")
            }
        }
        // Skip agent 0, which has posted all tasks and earns no reputation from its own.
        for agent in Collaboration.agents.dropFirst().dropLast() {
            let tasks = Set(
                completed.compactMap { if case .complete(let id, agent, _) = $0.act { id } else { nil } })
            let counted = shown["reputation of \(agent)"]?["completed"]?.number ?? 0
            if Int(counted) < tasks.count {
                throw Violation(
                    "an agent's reputation counts every task that it has completed",
                    "\(Int(counted)) for \(AgentAction.name(agent)), which completed \(tasks.sorted())")
            }
        }
    }
}

extension Request {
    /// Whether the request may be forwarded to a coordinator, or may reserve an id there.
    var mayAwaitCoordinator: Bool {
        ["turns", "tasks"].contains(endpoint?.operation.tag.label)
            || ["workflows", "chats"].contains(endpoint?.operation.tag.label) && traits.kind == .write
    }
}
