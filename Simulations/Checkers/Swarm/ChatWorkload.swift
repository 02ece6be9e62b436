import Engine
import Gossip
import JSON
import NodeCore

/// Two teams create chats under the same ids at random nodes, and write in them. All agents, and some visitors, try to
/// read them through the history, the feed and their connections. `ContestedChat` checks the responses.
final class ChatWorkload: Workload {
    private struct Reader: Hashable {
        let chat: String, agent: String
    }

    /// An agent's position in the feed of its chat.
    private struct Feed {
        var cursor: String?
        /// The process that has returned the cursor.
        var process: JobHistory.Process?
        var contents: Set<String> = []
    }

    private static let maximumChats = 12

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private let agents: [ConnectedAgent]
    private var registrations: [String: Acknowledgement] = [:]
    private var chats: [ContestedChat] = []
    private var feeds: [Reader: Feed] = [:]
    private var cuts: [Cut] = []
    private var messageCount = 0

    init(_ cluster: Cluster, _ random: SeededRandom) {
        (self.cluster, self.random) = (cluster, random)
        agents = (ContestedChat.teams.joined() + ContestedChat.visitors).map { ConnectedAgent($0, cluster) }
    }

    func step() {
        listen()
        if let node = cluster.anyNode(&random) { register(at: node) }
        // Start a contest with each partition, which lets both creations succeed.
        let isNewCut = exchange(&cuts, with: cluster.network.cuts) != cuts && !cuts.isEmpty
        if chats.count < Self.maximumChats, isNewCut || chats.isEmpty || random.oneIn(25) {
            chats.append(ContestedChat(id: "room-\(chats.count)", areOpen: [random.oneIn(3), random.oneIn(3)]))
        }
        for team in 0..<2 {
            guard let chat = chats.last, let node = cluster.anyNode(&random) else { return }
            // Repeat an acknowledged creation at times, as after a lost response.
            if chat.creations[team].acknowledgements.isEmpty || random.oneIn(8) { create(chat, by: team, at: node) }
        }
        for _ in 0..<3 {
            guard let chat = random.pick(random.oneIn(2) ? chats[...] : chats.suffix(1)),
                let node = cluster.anyNode(&random),
                let agent = random.pick(agents)?.name
            else { return }
            act(as: agent, in: chat, at: node)
        }
    }

    func stop() {
        listen()
        for agent in agents { agent.disconnect() }
    }

    private func listen() {
        for agent in agents {
            for message in agent.poll(orConnectTo: cluster.anyNode(&random)) {
                do throws(Violation) { try check([message], readBy: agent.name) } catch {
                    return cluster.fail(error.invariant, error.detail)
                }
            }
        }
    }

    private func register(at node: Node) {
        for agent in agents.map(\.name) where registrations[agent].map({ cluster.survives($0) }) != true {
            cluster.send(.put("/api/agents/\(agent)"), #"{"status":"active"}"#, to: node) { [self] response in
                if response.isSuccess { registrations[agent] = response.source }
            }
        }
    }

    // MARK: Requests

    private func create(_ chat: ContestedChat, by team: Int, at node: Node) {
        let owner = Self.credential(ContestedChat.teams[team][0])
        cluster.send(.post("/api/chats"), chat.body(of: team), by: owner, to: node) {
            [self] (response) throws(Violation) in
            guard response.isSuccess else { return }
            try chat.check(chat: response.json)
            // A 200 may refer to a creation at another node, which this node need not have stored.
            guard response.status == 201 else { return }
            if chat.creations.map(\.acknowledgements.isEmpty) == [team == 0, team == 1] {
                cluster.statistics.add(.doubleCreations)
            }
            chat.creations[team].acknowledgements.append(response.source)
        }
    }

    private func act(as agent: String, in chat: ContestedChat, at node: Node) {
        // Agents keep trying the old id, and try the new ids that others have learnt.
        let id =
            random.oneIn(3)
            ? random.pick([chat.id] + chat.newIDs.values.sorted()) ?? chat.id : chat.newIDs[agent] ?? chat.id
        func send(
            _ request: Request, _ body: String = "", _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
        ) {
            cluster.send(request, body, by: Self.credential(agent), to: node) { (response) throws(Violation) in
                if let newID = response.json.renamedChatID { chat.newIDs[agent] = newID }
                if response.isSuccess { try handle(response) }
            }
        }
        switch (random.below(8), ContestedChat.team(of: agent)) {
        case (0, nil):
            chat.applicants.insert(agent)
            send(.put("/api/chats/\(id)/members/\(agent)"), "{}")
        case (0, let team?):
            guard let visitor = random.pick(ContestedChat.visitors) else { return }
            chat.creations[team].invited.insert(visitor)
            send(.put("/api/chats/\(id)/members/\(visitor)"), "{}")
        case (1...3, let team?):
            messageCount += 1
            cluster.workloads.hasSentChatMessages = true
            let content = "\(chat.id)/\(messageCount)"
            send(.post("/api/chats/\(id)/messages"), #"{"content":"\#(content)"}"#) { response in
                chat.creations[team].messages.append((content, response.source))
            }
        case (4, _):
            send(.get("/api/chats/\(id)")) { (response) throws(Violation) in try chat.check(chat: response.json) }
        case (5, let team):
            // Another node may not know the creation to which a cursor belongs, and a visitor may be in both chats.
            let (reader, process) = (Reader(chat: chat.id, agent: agent), JobHistory.Process(node))
            let cursor = team != nil && feeds[reader]?.process == process ? feeds[reader]?.cursor : nil
            send(.get("/api/chats/\(id)/feed?max_messages=3", query: ["cursor": cursor])) {
                [self] (response) throws(Violation) in
                try note(response.json, of: reader)
                feeds[reader]?.process = process
            }
        default:
            send(.get("/api/chats/\(id)/messages")) { [self] (response) throws(Violation) in
                try check(response.json.array ?? [], readBy: agent)
            }
        }
    }

    private static func credential(_ agent: String) -> Credential { Credential(Name(agent), .loopback) }

    private static func contents(_ messages: [JSON]) -> [String] { messages.compactMap { $0["content"]?.text } }

    private func check(_ messages: [JSON], readBy agent: String) throws(Violation) {
        for message in messages {
            let id = message["content"]?.text?.prefix { $0 != "/" }
            guard let chat = chats.first(where: { $0.id[...] == id }) else {
                throw Violation("no agent reads a message of a chat that has not admitted it", "\(agent): \(message)")
            }
            cluster.statistics.add(.checkedChatMessages)
            try chat.check(message: message, readBy: agent)
        }
    }

    private func note(_ page: JSON, of reader: Reader) throws(Violation) {
        let messages = page["messages"]?.array ?? []
        try check(messages, readBy: reader.agent)
        feeds[reader, default: Feed()].cursor = page["cursor"]?.text
        feeds[reader]?.contents.formUnion(Self.contents(messages))
    }

    // MARK: After the faults

    /// Both teams create one more chat at the same moment, now in a healthy cluster.
    func settle() throws(Violation) {
        try cluster.eventually("agents can register", withinMs: 30_000) { cluster in
            if let node = cluster.anyNode(&random) { register(at: node) }
            return agents.first { registrations[$0.name].map { cluster.survives($0) } != true }?.name
        }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 30_000 + cluster.clockSpreadMs)
        let chat = ContestedChat(id: "last-room", areOpen: [random.oneIn(2), random.oneIn(2)])
        chats.append(chat)
        for team in 0..<2 { if let node = cluster.anyNode(&random) { create(chat, by: team, at: node) } }
        try cluster.run(milliseconds: 3_000)
        let successes = chat.creations.count { !$0.acknowledgements.isEmpty }
        guard successes == 1 || cluster.hadHoles && successes == 0 else {
            throw Violation("in a healthy cluster, exactly one creation of an id succeeds", "\(successes) have")
        }
    }

    /// Every agent reads every chat once more. Each team must still find its own messages.
    func check() throws(Violation) {
        for chat in chats {
            for agent in agents.map(\.name) {
                guard let node = cluster.anyNode(&random) else {
                    throw Violation("a node serves clients after the faults", "\(agent) cannot read \(chat.id)")
                }
                try checkHistory(of: chat, as: agent, at: node)
            }
        }
    }

    private func checkHistory(of chat: ContestedChat, as agent: String, at node: Node) throws(Violation) {
        func get(_ request: Request) throws(Violation) -> (status: Int, json: JSON) {
            try cluster.response(request, by: Self.credential(agent), at: node.index)
        }
        let id = try get(.get("/api/chats/\(chat.id)/messages")).json.renamedChatID ?? chat.id
        let history = try get(.get("/api/chats/\(id)/messages?limit=1000"))
        try check(history.json.array ?? [], readBy: agent)
        guard let team = ContestedChat.team(of: agent), !cluster.hadHoles,
            chat.creations[team].acknowledgements.contains(where: { cluster.survives($0) })
        else { return }
        guard history.status == 200 else {
            throw Violation("an acknowledged chat keeps its members", "\(agent) in \(id): \(history.json)")
        }
        try chat.check(chat: get(.get("/api/chats/\(id)")).json)
        // A message or a cursor may belong to a creation that the faults have destroyed, and that was then repeated.
        guard cluster.options.keptEntries == 0,
            chat.creations[team].acknowledgements.allSatisfy({ cluster.survivesForwarding($0) })
        else { return }
        let listed = Set(Self.contents(history.json.array ?? []))
        for message in chat.creations[team].messages
        where cluster.survives(message.source) && !listed.contains(message.content) {
            throw Violation("a chat keeps its acknowledged messages", "\(agent) lacks \(message.content) in \(id)")
        }
        let reader = Reader(chat: chat.id, agent: agent)
        var caughtUp: Set<String> = []
        for _ in 0...listed.count {
            let page = try get(.get("/api/chats/\(id)/feed?max_messages=3", query: ["cursor": feeds[reader]?.cursor]))
            guard page.status == 200 else {
                throw Violation("a cursor works at every node", "\(agent) in \(id): \(page.json)")
            }
            try note(page.json, of: reader)
            for content in Self.contents(page.json["messages"]?.array ?? []) where !caughtUp.insert(content).inserted {
                throw Violation("the pages of a feed repeat no message", "\(agent) gets \(content) twice")
            }
            if page.json["more"] == .bool(false) { break }
        }
        if let missing = listed.subtracting(feeds[reader]?.contents ?? []).min() {
            throw Violation("a feed returns every message that its reader has not had", "\(agent) lacks \(missing)")
        }
    }
}

extension JSON {
    /// The new id in the error that a member of a renamed chat gets for the old one.
    var renamedChatID: String? { self["code"] == .string("chat_renamed") ? self["new_id"]?.text : nil }
}
