import HyphaClient
import CLISupport
import JSON
import Transport

/// One agent of `hypha demo`. It consumes orders from a queue group, works on tasks and talks in a chat.
struct DemoAgent {
    private static let names = ["ada", "bob", "cleo", "dev", "eve", "finn", "gil", "hana", "ivo", "kim"]
    private static let skills = ["bake", "cook", "taste"]
    static let dishes = ["ramen", "lasagne", "tagine", "paella", "curry"]
    private static let methods = [
        ("sauce", "slow"), ("sauce", "with wine"), ("bread", "sourdough"), ("bread", "yeast"), ("plate", "flowers"),
    ]
    private static let remarks = [
        "We need more basil.", "The oven is free.", "Who tastes the soup?", "Table four is waiting.",
        "That smells good.",
    ]

    private let name: String
    private let skill: String
    private let client: Client

    init(_ index: Int, nodes: [NodeURL]) {
        let round = index / Self.names.count
        name = Self.names[index % Self.names.count] + (round > 0 ? "-\(round + 1)" : "")
        skill = Self.skills[index % Self.skills.count]
        // Each agent starts at a different node.
        let first = index % nodes.count
        client = .forUser(Array(nodes[first...] + nodes[..<first]), agent: name, retryTimeout: .seconds(10))
    }

    /// Runs until all nodes have been unreachable for the client's retry timeout.
    func run() async throws {
        try await register()
        try await client.joinChat("kitchen")
        let orders = try await client.consume(group: "kitchen", filter: .topic("kitchen.orders"), maxInFlight: 1)
        try await withThrowingTaskGroup(of: Void.self) { group in
            group.addTask { for try await order in orders { try await ignoringRejection { try await serve(order) } } }
            group.addTask {
                let worker = Worker(client: client) { task in
                    task.json["step"]?.string == nil ? try await work() : try await perform(step: task)
                }
                // The demo needs all its agents, so a retired one registers again.
                while true { do { try await worker.run(register: register) } catch is RetiredError {} }
            }
            group.addTask {
                while true {
                    try await pause(500...4_000)
                    try await ignoringRejection(act)
                }
            }
            try await group.next()
            group.cancelAll()
        }
    }

    private func register() async throws {
        try await client.request(
            .put, "/api/agents/\(name)",
            body: ["status": "active", "capabilities": .texts([skill]), "public_profile": ["name": .string(name)]])
    }

    /// Prepares an order, reports it, and rates the method used. The preferred method changes every minute.
    private func serve(_ order: Delivery) async throws {
        try await pause(200...1_500)
        guard order.event.data != .string(DemoHost.hopelessDish) else { return try await order.nack() }
        let trace = order.event.json["correlation_id"] ?? .string(Client.randomID())
        let method = Int.random(in: Self.methods.indices)
        let (scope, pattern) = Self.methods[method]
        let preferred = Int(MonotonicClock.now() / 60_000_000) % Self.methods.count
        let (type, value): (JSONValue, JSONValue) =
            switch method {
            case preferred: ("reward", 0.08)
            case (preferred + Self.methods.count - 1) % Self.methods.count: ("penalty", 0.05)
            default: ("reward", 0.01)
            }
        try await post(
            "/api/events",
            [
                "type": type, "scope": .string("kitchen.\(scope)"), "trace_id": trace, "agent_id": .string(name),
                "parent_ids": [.string(order.event.id)], "payload": ["pattern": .string(pattern), "value": value],
            ])
        try await publish("kitchen.served", type: "served", order.event.data, trace: trace)
        try await order.ack()
    }

    /// Places an order, posts a task or talks, at random.
    private func act() async throws {
        let dish = Self.pick(Self.dishes)
        switch Int.random(in: 0..<9) {
        case 0...2:
            try await publish("kitchen.orders", type: "ordered", .string(dish), trace: .string(Client.randomID()))
        case 3...4:
            let skill = Self.pick(Self.skills)
            try await post(
                "/api/tasks", ["description": .string("\(skill) \(dish)"), "skills_required": .texts([skill])])
        case 5...6: try await talk()
        default: break
        }
    }

    /// Works on a task. One attempt in eight fails, and another agent may then retry it.
    private func work() async throws -> JSONValue {
        try await client.request(.patch, "/api/agents/\(name)", body: ["status": "busy"])
        try await pause(1_000...5_000)
        try await client.request(.patch, "/api/agents/\(name)", body: ["status": "active"])
        if Int.random(in: 0..<8) == 0 { throw TaskFailure("burnt") }
        return "done"
    }

    /// Does a step of a workflow of `DemoHost`, with a log line and a made-up model call.
    private func perform(step task: AssignedTask) async throws -> JSONValue {
        let (step, subject) = (
            task.json["step"]?.plain ?? "", (task.input["dish"] ?? task.input["initial"]?["dish"] ?? task.input).plain
        )
        func log(_ text: String, level: JSONValue = "info") async throws {
            try await task.report(
                "log", members: [("message", .string(text)), ("level", level)], retry: .ifNotExecuted)
        }
        try await log("starting on \(subject)")
        try await pause(300...1_500)
        try await ignoringRejection {
            try await post(
                "/api/costs",
                [
                    "agent_id": .string(name), "task_id": .string(task.id),
                    "model": .string(step == "plan" ? DemoHost.models.large : DemoHost.models.small),
                    "prompt_tokens": .number(Int.random(in: 400...4_000)),
                    "completion_tokens": .number(Int.random(in: 50...600)),
                ])
        }
        if step == "cook", subject == DemoHost.hopelessDish {
            let error = "OvenError: the \(subject) has collapsed"
            try await log(
                """
                Traceback (most recent call last):
                  File "kitchen/cook.py", line 31, in cook
                    oven.open_door()
                \(error)
                """, level: "error")
            throw TaskFailure(error)
        }
        return step == "plan"
            ? ["dish": .string(subject), "ingredients": ["onions", "stock", "herbs"]] : .string("\(subject): done")
    }

    /// Posts a message in the chat if the agent gets the turn.
    private func talk() async throws {
        let agent: JSONValue = ["agent_id": .string(name)]
        let turn = try await client.request(
            .post, "/api/chats/kitchen/speaker/request", body: agent, retry: .idempotent)
        if turn["granted"] == true {
            try await pause(300...2_000)
            try await client.post(.string(Self.pick(Self.remarks)), inChat: "kitchen")
        }
        try await client.request(.post, "/api/chats/kitchen/speaker/release", body: agent, retry: .idempotent)
    }

    private func publish(_ topic: JSONValue, type: JSONValue, _ data: JSONValue, trace: JSONValue) async throws {
        try await post(
            "/api/events",
            ["topic": topic, "type": type, "source": .string(name), "data": data, "correlation_id": trace])
    }

    private func post(_ path: Client.Path, _ body: JSONValue) async throws {
        try await client.request(.post, path, body: body, retry: .withIdempotencyKey)
    }

    /// Runs an action and ignores API errors. They are expected here: another agent may have the turn, or the node may
    /// be in a minority partition.
    private func ignoringRejection(_ action: () async throws -> Void) async throws {
        do { try await action() } catch is APIError {}
    }

    private func pause(_ milliseconds: ClosedRange<Int>) async throws {
        try await Task.sleep(for: .milliseconds(Int.random(in: milliseconds)))
    }

    private static func pick(_ choices: [String]) -> String { choices[Int.random(in: choices.indices)] }
}
