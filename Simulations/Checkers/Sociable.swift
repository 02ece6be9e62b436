import Accounts
import Agents
import CRDT
import Chats
import Context
import Engine
import JSON
import Kit
import Mailboxes
import NodeCore
import Tasks

/// What agents did among each other, once all is quiet: every node shows the same to the byte, nothing that a survivor
/// acknowledged is lost, and nothing outlives its lease.
extension Cluster {
    /// Where everything of the society can be read.
    static var societyViews: [View] {
        var views: [View] = [
            (
                "manifests",
                .get("/api/agents?limit=100")
            ),
            ("tasks", .get("/api/tasks?limit=100")),
            ("accounts", .get("/api/accounts?limit=100")),
            (
                "context",
                .get("/api/context/\(SocialAct.namespace)?limit=100&values=true")
            ),
        ]
        for chat in Society.chats {
            views.append(("chat \(chat)", .get("/api/chats/\(chat)")))
            views.append(
                (
                    "messages of \(chat)",
                    .get("/api/chats/\(chat)/messages?limit=10000")
                ))
            views.append(("speaker of \(chat)", .get("/api/chats/\(chat)/speaker")))
        }
        for agent in Society.agents {
            views.append(("reputation of \(agent)", .get("/api/agents/\(SocialAct.name(agent))/reputation")))
            views.append(
                ("messages for \(agent)", .get("/api/bus/peek?limit=1000", query: ["agent_id": SocialAct.name(agent)])))
        }
        views.append((allMail, .get("/api/bus/history?limit=10000")))
        return views
    }

    static let allMail = "messages between agents"

    /// Turns and claims end by themselves, and what failed is open again after a pause.
    func settleSociety() throws(Violation) {
        guard options.isSocial else { return }
        try run(milliseconds: UInt64(Society.leaseMs) + 2_000)
        // A turn that was given before the rules were known lasts a minute.
        try eventually(
            "a turn ends with its time, and the next agent gets it", withinMs: 65_000 + clockSpreadMs
        ) { $0.openTurn() }
        // Not all clocks say so at once, and the turn may have ended just now.
        try run(milliseconds: clockSpreadMs + 1_000)
        if let problem = try distrust() { throw Violation("once it is calm nobody is called dead", problem) }
    }

    /// A turn that somebody has or waits for, as the first node shows it.
    private func openTurn() -> String? {
        for chat in Society.chats {
            let speaker = running.first.flatMap { look($0, .get("/api/chats/\(chat)/speaker")) }
                .flatMap { try? JSONReader.parse($0) }
            // In some stories turns last longer than anybody waits.
            guard let speaker, speaker["slot_ms"] == .number(Double(Society.slotMs)) else { continue }
            if speaker["current_speaker"] != .null || speaker["queue"] != .array([]) { return "\(speaker)" }
        }
        return nil
    }

    /// Checks what all nodes show against each other and against what was done.
    func societyAgrees(_ survivors: [Node], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        guard options.isSocial, let first = survivors.first else { return }
        for node in survivors { if let broken = isMoneyMade(node) { throw broken } }
        var shown: [String: JSON] = [:]
        // Of short logs each node holds as much as it has read since it started.
        let views = Cluster.societyViews.filter {
            options.keptEntries == 0 && !hadHoles || !$0.name.hasPrefix("messages")
        }
        for (name, request) in views {
            var (status, body) = try ask(first, request)
            let json = (try? JSONReader.parse(body)) ?? .null
            guard status == 200 || status == 404 else {
                throw Violation("a view of the society is shown", "\(name): \(status) at node \(first.index)")
            }
            if status == 200 { shown[name] = json }
            // Without rules, a turn lasts a minute, and may end now by one clock and not by another.
            if name.hasPrefix("speaker"), json["slot_ms"] == .number(60_000) { continue }
            for other in survivors.dropFirst() {
                var (theirs, bytes) = try ask(other, request)
                // Shares of a node that is gone are shown as waiting until a node is linked to all members.
                for _ in 0..<(name == "accounts" ? 30 : 0) where bytes != body {
                    try run(milliseconds: 1_000)
                    (status, body) = try ask(first, request)
                    (theirs, bytes) = try ask(other, request)
                }
                // A chat's last activity is that of its last message that is held.
                if options.keptEntries > 0, name.hasPrefix("chat "), let mine = json.without("last_activity_at"),
                    mine == (try? JSONReader.parse(bytes))?.without("last_activity_at")
                {
                    (theirs, bytes) = (status, body)
                }
                guard theirs != status || bytes != body else { continue }
                throw Violation(
                    "every node shows the same of agents, chats, turns and tasks",
                    "\(name): node \(first.index) says \(status) \(Self.difference(body, bytes)) node \(other.index) "
                        + "\(theirs)")
            }
        }
        for view in Cluster.societyViews where !views.contains(where: { $0.name == view.name }) {
            try heldMessagesAgree(view, survivors)
        }
        let all = shown.filter { $0.key.hasPrefix("messages of") || $0.key == Cluster.allMail }
        society.messageCount =
            views.count < Cluster.societyViews.count ? nil : all.values.reduce(0) { $0 + ($1.array?.count ?? 0) }
        try lastWritesShow(shown, survives)
        try membersAreRight(shown, survives)
        try tasksAreRight(shown, survives)
        guard views.count == Cluster.societyViews.count else { return }
        try messagesAreThere(shown, survives)
        try mailIsThere(shown, survives)
    }

    /// Where nodes hold different messages, each message still has one time and content, and one place among the others.
    private func heldMessagesAgree(_ view: View, _ survivors: [Node]) throws(Violation) {
        var lists: [[JSON]] = []
        for node in survivors { lists.append(try answer(view.request, at: node.index).1.array ?? []) }
        for (node, list) in zip(survivors, lists).dropFirst() {
            let shared = Set(list.compactMap { $0["stamp"]?.text }).intersection(
                lists[0].compactMap { $0["stamp"]?.text })
            let (mine, theirs) = (
                lists[0].filter { shared.contains($0["stamp"]?.text ?? "") },
                list.filter { shared.contains($0["stamp"]?.text ?? "") }
            )
            guard let (a, b) = zip(mine, theirs).first(where: { $0 != $1 }) else { continue }
            throw Violation(
                "a message has the same time and place at every node", "\(view.name): \(a), at node \(node.index) \(b)")
        }
    }

    /// Where two texts begin to differ.
    private static func difference(_ a: [UInt8], _ b: [UInt8]) -> String {
        var at = 0
        while at < min(a.count, b.count), a[at] == b[at] { at += 1 }
        func part(_ text: [UInt8]) -> String {
            String(decoding: text[max(0, min(at, text.count) - 80)..<min(text.count, at + 120)], as: UTF8.self)
        }
        return "\(part(a)) | \(part(b))"
    }

    // MARK: Last writes

    /// Acts that were done for certain, by survivors, of those that matter.
    func done(
        _ survives: (Acknowledgement) -> Bool, where matters: (SocialAct.What) -> Bool
    ) -> [(act: SocialAct.What, done: SocialDone)] {
        society.done.filter { survives($0.holder) && matters(society.acts[$0.place].what) }
            .map { (society.acts[$0.place].what, $0) }
    }

    /// A field shows the last write that a survivor acknowledged, or one that came later or may have.
    private func lastWritesShow(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        // Whoever is introduced again begins without what its profile said.
        func mayComeAfter(_ stamp: HybridTimestamp, _ what: SocialAct.What) -> Bool {
            society.done.contains { society.acts[$0.place].what == what && $0.stamp.map { $0 > stamp } ?? true }
                || society.unanswered.contains { society.acts[$0].what == what }
        }
        func check(
            _ what: String, _ value: JSON?, introduction: SocialAct.What? = nil, _ isWrite: (SocialAct.What) -> Bool
        ) throws(Violation) {
            let certain = done(survives, where: isWrite)
            guard let last = certain.compactMap(\.done.stamp).max() else { return }
            var allowed = Set(certain.filter { $0.done.stamp == last }.map(\.done.place))
            for other in society.done where isWrite(society.acts[other.place].what) {
                if other.stamp.map({ $0 > last }) ?? true { allowed.insert(other.place) }
            }
            allowed.formUnion(society.unanswered.filter { isWrite(society.acts[$0].what) })
            if value == nil, let introduction, mayComeAfter(last, introduction) { return }
            guard let number = value?.number.flatMap({ Int(exactly: $0) }), allowed.contains(number) else {
                throw Violation(
                    "a field shows the last write that a survivor acknowledged, or a later one",
                    "\(what) shows \(value.map { "\($0)" } ?? "nothing"), not one of \(allowed.sorted())")
            }
        }
        let manifests = shown["manifests"]?.array ?? []
        // The one who comes and goes takes its profile along.
        for agent in Society.agents.dropLast() {
            let manifest = manifests.first { $0["agent_id"]?.text == SocialAct.name(agent) }
            for key in 0..<Society.keys {
                try check(
                    "profile k\(key) of \(agent)", manifest?["public_profile"]?["k\(key)"],
                    introduction: .introduce(agent)
                ) {
                    $0 == .profile(agent, key: key)
                }
            }
        }
        for key in 0..<Society.keys {
            try check("context k\(key)", Cluster.value(of: "k\(key)", in: shown["context"])) {
                $0 == .context(key: key)
            }
        }
    }

    // MARK: Members

    /// A member that was removed stays removed whatever role it was given, and whoever was brought in last is in.
    private func membersAreRight(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        for chat in Society.chats {
            guard let participants = shown["chat \(chat)"]?["participants"]?.array?.compactMap(\.text) else { continue }
            for agent in Society.agents.dropFirst().dropLast() {
                func isEntry(_ what: SocialAct.What) -> Bool {
                    if case .bringIn(chat, agent, _) = what { true } else { what == .makeChat(chat) }
                }
                func isExit(_ what: SocialAct.What) -> Bool { what == .takeOut(chat: chat, agent) }
                let doubtful = society.unanswered.map { society.acts[$0].what }
                // 201 brought somebody in, 200 gave a role alone.
                let entries = society.done.filter { $0.status == 201 && isEntry(society.acts[$0.place].what) }
                let exits = society.done.filter { isExit(society.acts[$0.place].what) }
                let isIn = participants.contains(SocialAct.name(agent))
                func last(_ list: [SocialDone], _ survives: (Acknowledgement) -> Bool) -> HybridTimestamp? {
                    list.filter { survives($0.holder) }.compactMap(\.stamp).max()
                }
                if isIn, let exit = last(exits, survives),
                    !entries.contains(where: { $0.stamp.map { $0 > exit } ?? true }),
                    !doubtful.contains(where: isEntry)
                {
                    throw Violation(
                        "a member that was removed stays removed, whatever role the other side gave it",
                        "\(SocialAct.name(agent)) in \(chat)")
                }
                if !isIn, let entry = last(entries, survives),
                    !exits.contains(where: { $0.stamp.map { $0 > entry } ?? true }), !doubtful.contains(where: isExit)
                {
                    throw Violation("whoever was brought in last is a member", "\(SocialAct.name(agent)) in \(chat)")
                }
            }
        }
    }

    // MARK: Messages

    /// A message that was accepted is there, once; it is tagged if its sender was out by then, and only then.
    private func messagesAreThere(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        for chat in Society.chats {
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
                        "no message is lost that a survivor acknowledged",
                        "\(id) in \(chat), by node \(done.holder.node)")
                }
                guard message["content"]?.text == "\(done.place)", message["from"]?.text == SocialAct.name(agent) else {
                    throw Violation("a message says what was sent", "\(message)")
                }
                let wasEverOut = (society.done.map(\.place) + society.unanswered).contains { place in
                    switch society.acts[place].what {
                    case .takeOut(chat, agent), .retire(agent): true
                    default: false
                    }
                }
                if message["after_removal"] == .bool(true), !wasEverOut {
                    throw Violation("only who was removed speaks after a removal", "\(message)")
                }
            }
        }
    }

    // MARK: Turns and tasks

    /// Whoever has a task gives it back when its time is over, and a result that was accepted stays one.
    private func tasksAreRight(_ shown: [String: JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        let tasks = shown["tasks"]?.array ?? []
        for task in tasks
        where task["status"]?.text == "claimed" && task["lease_ms"] == .number(Double(Society.leaseMs)) {
            throw Violation("no claim outlives its lease", "\(task)")
        }
        let completed = done(survives) { if case .complete = $0 { true } else { false } }
        for case (.complete(let id, _, _), let done) in completed {
            if !tasks.contains(where: { $0["id"]?.text == id }), mayHaveEndedAWeekAgo(id) { continue }
            guard let task = tasks.first(where: { $0["id"]?.text == id }), task["status"]?.text == "completed" else {
                throw Violation(
                    "a task that a survivor took as completed stays completed", "\(id), by node \(done.holder.node)")
            }
            let results = (society.done.map(\.place) + society.unanswered).filter { place in
                if case .complete(id, _, _) = society.acts[place].what { true } else { false }
            }
            guard let result = task["result"]?.number.flatMap({ Int(exactly: $0) }), results.contains(result) else {
                throw Violation("a task's result is one that somebody gave", "\(task)")
            }
        }
        // The first one has posted them all, and earns no reputation with its own.
        for agent in Society.agents.dropFirst().dropLast() {
            let tasks = Set(
                completed.compactMap { if case .complete(let id, agent, _) = $0.act { id } else { nil } })
            let counted = shown["reputation of \(agent)"]?["completed"]?.number ?? 0
            if Int(counted) < tasks.count {
                throw Violation(
                    "an agent's reputation counts every task that it has completed",
                    "\(Int(counted)) for \(SocialAct.name(agent)), which completed \(tasks.sorted())")
            }
        }
    }
}

extension Request {
    /// Whether another node may have to decide it.
    var mayBeForwarded: Bool { ["turns", "tasks"].contains(endpoint?.operation.tag.label) }
}
