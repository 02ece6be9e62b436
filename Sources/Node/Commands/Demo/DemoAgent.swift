import Client
import Glibc
import JSON
import Transport

/// One agent of `hypha demo`. Like any other agent, it receives events over a WebSocket and acts through HTTP requests.
struct DemoAgent {
    private static let names = ["ada", "bob", "cleo", "dev", "eve", "finn", "gil", "hana", "ivo", "kim"]
    private static let skills = ["bake", "cook", "taste"]
    private static let dishes = ["ramen", "lasagne", "tagine", "paella", "curry"]
    private static let ways = [
        ("sauce", "slow"), ("sauce", "with wine"), ("bread", "sourdough"), ("bread", "yeast"), ("plate", "flowers"),
    ]
    private static let remarks = [
        "We need more basil.", "The oven is free.", "Who tastes the soup?", "Table four is waiting.",
        "That smells good.",
    ]
    /// How long an agent keeps looking for a responsive node.
    private static let patienceMs = 10_000

    private let name: String
    private let skill: String
    private let nodes: [NodeURL]
    /// The index of the connected node.
    private var at: Int

    init(_ index: Int, nodes: [NodeURL]) {
        let round = index / Self.names.count
        name = Self.names[index % Self.names.count] + (round > 0 ? "-\(round + 1)" : "")
        skill = Self.skills[index % Self.skills.count]
        self.nodes = nodes
        at = index % nodes.count
    }

    /// Runs until no node has responded for `patienceMs`.
    mutating func live() {
        var end = Deadline(milliseconds: Self.patienceMs)
        while end.remainingMs > 0 {
            do throws(ClientError) {
                try introduce()
                var socket = try WebSocketClient(to: nodes[at], path: "/ws?agent=\(name)")
                try socket.send(Self.subscription.encoded())
                while true {
                    end = Deadline(milliseconds: Self.patienceMs)
                    switch try socket.next(milliseconds: Self.random(500...4_000)) {
                    case .text(let text): try serve(text, &socket)
                    case .silence: try findSomethingToDo()
                    }
                }
            } catch {
                at = (at + 1) % nodes.count
                poll(nil, 0, 300)
            }
        }
    }

    private func introduce() throws(ClientError) {
        try ask(
            "PUT", "/api/agents/\(name)",
            ["status": "active", "capabilities": .texts([skill]), "public_profile": ["name": .string(name)]])
        try ask(
            "POST", "/api/chats",
            ["id": "kitchen", "chat_type": "group", "created_by": .string(name), "topic": "what is cooking"])
        try ask("PUT", "/api/chats/kitchen/members/\(name)", [:])
    }

    private static let subscription: JSONValue = [
        "type": "subscribe", "group": "kitchen", "filter": ["topic": "kitchen.orders"], "max_in_flight": .number(1),
    ]

    /// Prepares an order, reports it, and rates the method used. The preferred method changes every minute.
    private func serve(_ text: [UInt8], _ socket: inout WebSocketClient) throws(ClientError) {
        guard let frame = try? JSONValue(text), frame["group"] != nil, let order = frame["data"], let id = order["id"],
            let trace = order["correlation_id"]
        else { return }
        poll(nil, 0, Int32(Self.random(200...1_500)))
        let way = Self.random(0...Self.ways.count - 1)
        let (scope, pattern) = Self.ways[way]
        let taste = Int(MonotonicClock.now() / 60_000_000) % Self.ways.count
        let (type, value) =
            switch way {
            case taste: ("reward", "0.08")
            case (taste + Self.ways.count - 1) % Self.ways.count: ("penalty", "0.05")
            default: ("reward", "0.01")
            }
        try ask(
            "POST", "/api/events",
            [
                "type": .string(type), "scope": .string("kitchen.\(scope)"), "trace_id": trace,
                "agent_id": .string(name), "parent_ids": [id],
                "payload": ["pattern": .string(pattern), "value": .number(value)],
            ])
        try publish("kitchen.served", type: "served", order["data"] ?? .null, trace: trace)
        let done: JSONValue = ["type": "ack", "group": "kitchen", "id": id]
        try socket.send(done.encoded())
    }

    private func findSomethingToDo() throws(ClientError) {
        switch Self.random(0...9) {
        case 0...2:
            let trace = UUID(random: Entropy.next(), Entropy.next()).text
            try publish("kitchen.orders", type: "ordered", .string(Self.random(Self.dishes)), trace: .string(trace))
        case 3...4:
            let needed = Self.random(Self.skills)
            try ask(
                "POST", "/api/tasks",
                [
                    "description": .string("\(needed) \(Self.random(Self.dishes))"), "created_by": .string(name),
                    "skills_required": .texts([needed]),
                ])
        case 5...7: try work()
        default: try talk()
        }
    }

    /// Claims a task that this agent can do, and does it.
    private func work() throws(ClientError) {
        let open = try ask("GET", "/api/tasks?status=open&skill=\(skill)&limit=20")?.elements ?? []
        guard !open.isEmpty, let id = Self.random(open)["id"]?.string else { return }
        guard let claim = try ask("POST", "/api/tasks/\(id)/claim", ["agent_id": .string(name)]),
            let token = claim["token"]
        else { return }
        try ask("PATCH", "/api/agents/\(name)", ["status": "busy"])
        poll(nil, 0, Int32(Self.random(1_000...5_000)))
        // One task in eight fails, and another agent may then retry it.
        let outcome = Self.random(0...7) == 0 ? ("fail", "reason") : ("complete", "result")
        try ask(
            "POST", "/api/tasks/\(id)/\(outcome.0)",
            ["agent_id": .string(name), "token": token, outcome.1: .string(outcome.0 == "fail" ? "burnt" : "done")])
        try ask("PATCH", "/api/agents/\(name)", ["status": "active"])
    }

    /// Posts a message in the chat if the agent gets the turn.
    private func talk() throws(ClientError) {
        let me: JSONValue = ["agent_id": .string(name)]
        if try ask("POST", "/api/chats/kitchen/speaker/request", me)?["granted"] == .bool(true) {
            poll(nil, 0, Int32(Self.random(300...2_000)))
            let remark = Self.random(Self.remarks)
            try ask("POST", "/api/chats/kitchen/messages", ["from": .string(name), "content": .string(remark)])
        }
        try ask("POST", "/api/chats/kitchen/speaker/release", me)
    }

    private func publish(_ topic: String, type: String, _ data: JSONValue, trace: JSONValue) throws(ClientError) {
        try ask(
            "POST", "/api/events",
            [
                "topic": .string(topic), "type": .string(type), "source": .string(name), "data": data,
                "correlation_id": trace,
            ])
    }

    /// Returns the node's response; nil if the request was refused, for example because another agent was faster.
    @discardableResult
    private func ask(_ method: String, _ path: String, _ body: JSONValue? = nil) throws(ClientError) -> JSONValue? {
        do throws(ClientError) {
            return try HTTPClient(nodes[at]).json(method, path, body: body?.encoded()).0
        } catch .refused {
            return nil
        }
    }

    private static func random(_ range: ClosedRange<Int>) -> Int {
        range.lowerBound + Int(Entropy.next() % UInt64(range.count))
    }

    private static func random<Element>(_ choices: [Element]) -> Element { choices[random(0...choices.count - 1)] }
}
