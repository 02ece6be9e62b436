import CRDT
import Deciding
import Engine
import JSON
import Spending

/// Agents to run, and what they cost, as dashboards read them.
extension Workflows {
    mutating func answer(
        _ request: DashboardRequest, _ call: Call, _ body: RawSpan, _ spending: inout Spending, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        switch request {
        case .agents:
            reaction.reply(call.id, list: try agentNames(engine)) { name, out in
                guard engine.may(.read, .agent, name) else { return false }
                out += agent(name, engine).encoded()
                return true
            }
        case .agent(let id):
            let name = try self.name(of: id, engine)
            try engine.check(.read, .agent, name)
            reaction.reply(call.id, agent(name, engine))
        case .createAgent: try createAgent(call, body, &engine, &reaction)
        case .removeAgent(let id):
            let name = try self.name(of: id, engine)
            try engine.check(.act, .agent, name)
            guard engine.documents.exists(DocumentKind.prompt.name(name)) else {
                throw .conflict("agent \(name.shown) is a program; DELETE /api/manifests/\(name) retires it")
            }
            reaction.reply(
                call.id, Reply(status: 204, stamp: try engine.put(DocumentKind.prompt.name(name), [.remove], &reaction))
            )
        case .traces(let limit):
            let found = index.all.newest(limit, before: nil) { engine.may(.read, .task, $0.workflow) }
            page(found, call, engine, &reaction) { workflows, id, engine in
                (try? workflows.trace(id, for: call.caller, engine))?.tree.json(of: id)
            }
        case .trace(let id, let format):
            let (tree, execution) = try trace(id, for: call.caller, engine)
            reaction.reply(call.id, format == .otlp ? tree.otlp : tree.json(of: execution))
        case .logs(let page): reaction.reply(call.id, try logs(page, engine))
        case .logStream: try openLogs(call, &engine, &reaction)
        case .log:
            let input = try RequestBody(body)
            let known = try input.text("executionId").map { id throws(NodeError) in
                try execution(id, for: engine.caller, engine)
            }
            try log(
                input, known, by: try call.caller.agent(or: try input.text("agentId"), "agentId"), &engine, &reaction)
            reaction.reply(call.id, Reply(status: 201), .object([("message", .string("Logged"))]))
        case .costs(let page): reaction.reply(call.id, .array(try costs(page, engine)))
        case .gateway(let path):
            guard let url = gateway(engine) else {
                throw NodeError(status: 503, message: "no gateway to models is connected; start one with hypha llm")
            }
            reaction.reply(call.id, Reply(status: 307), .object([("location", .string(url + path))]))
        case .count: try count(call, body, &spending, &engine, &reaction)
        case .estimate(let name): reaction.reply(call.id, try estimate(name, engine, reaction))
        }
    }

    // MARK: - Agents

    /// Agents that were introduced, that are a model and a prompt, or that take work.
    private func agentNames(_ engine: borrowing Engine) throws(NodeError) -> [String] {
        let known = engine.keys(of: .agent) + engine.keys(of: .prompt)
        try engine.meter.require(steps: 20 * known.count, for: "looking through all \(known.count) agents")
        return Set(known.map { String(decoding: $0, as: UTF8.self) } + workers.agents).sorted()
    }

    /// An id for programs that expect one of this form: the same at every node.
    static func id(of name: String) -> String {
        let bytes = Array(name.utf8)
        return UUID(computed: XXH64.hash(bytes.span.bytes), XXH64.hash(bytes.span.bytes, seed: 1)).text
    }

    /// The agent with this name or id.
    func name(of id: String, _ engine: borrowing Engine) throws(NodeError) -> String {
        if engine.isAgent(id) || engine.documents.exists(DocumentKind.prompt.name(id)) || workers.seat(of: id) != nil {
            return id
        }
        guard UUID(id) != nil, let name = try agentNames(engine).first(where: { Self.id(of: $0) == id.lowercased() })
        else {
            throw .notFound("there is no agent \(id.shown); GET /api/agents lists those that are here")
        }
        return name
    }

    private static let timeoutMs = 30_000

    static func settings(_ name: String, _ engine: borrowing Engine) -> JSONValue {
        engine.documents.value(of: "settings", in: DocumentKind.prompt.name(name)).flatMap { try? JSONValue($0) }
            ?? .null
    }

    /// Every agent has all numbers: dashboards format them without looking.
    private func agent(_ name: String, _ engine: borrowing Engine) -> JSONValue {
        let settings = Self.settings(name, engine)
        let model = settings["model"] ?? .string("")
        return .object([
            ("id", .string(Self.id(of: name))), ("name", .string(name)), ("model", model),
            ("status", .string(workers.isBusy(name) ? "running" : "idle")),
            (
                "config",
                .object([
                    ("name", .string(name)), ("model", model), ("systemPrompt", settings["systemPrompt"] ?? .null),
                    ("temperature", settings["temperature"] ?? .number("0.7")),
                    ("timeout", settings["timeout"] ?? .number(Self.timeoutMs)),
                    ("maxRetries", settings["maxRetries"] ?? .number(3)),
                    ("maxTokens", settings["maxTokens"] ?? .null),
                ])
            ),
        ])
    }

    private func createAgent(
        _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let input = try RequestBody(body)
        let name = try input.requiredText("name")
        try engine.check(.act, .agent, name)
        let numbers = (
            temperature: try input.double("temperature", 0...2), timeout: try input.number("timeout", 1...86_400_000),
            retries: try input.number("maxRetries", 0...100), tokens: try input.number("maxTokens", 1...1 << 31)
        )
        var settings: [(key: String, value: JSONValue)] = [("model", .string(try input.text("model") ?? "gpt-4o-mini"))]
        if let prompt = try input.text("systemPrompt", limit: 65_536) {
            settings.append(("systemPrompt", .string(prompt)))
        }
        if numbers.temperature != nil, let given = input["temperature"] { settings.append(("temperature", given)) }
        for (key, number) in [
            ("timeout", numbers.timeout), ("maxRetries", numbers.retries), ("maxTokens", numbers.tokens),
        ] {
            if let number { settings.append((key, .number(number))) }
        }
        let document = DocumentKind.prompt.name(name)
        let isNew = !engine.documents.exists(document)
        guard !isNew || engine.keys(of: .prompt).count < Self.maximumWorkflows else {
            throw NodeError(
                status: 507,
                message: "there are \(Self.maximumWorkflows) agents made of prompts, which is the most; delete some")
        }
        let change = DocumentMap.Change.set(field: "settings", value: JSONValue.object(settings).encoded())
        let stamp = try engine.putOrCreate(document, [change], &reaction)
        reaction.reply(call.id, Reply(status: isNew ? 201 : 200, stamp: stamp), agent(name, engine))
    }

    /// The workflow of one step that runs an agent.
    static func definition(running agent: String) -> JSONValue {
        .object([
            (
                "steps",
                .array([
                    .object([("id", .string("answer")), ("agent", .string(agent)), ("input", .string("{{input}}"))])
                ])
            )
        ])
    }

    /// Where models are asked: at a gateway that is connected here, or else at any.
    private func gateway(_ engine: borrowing Engine) -> String? {
        let need = Workers.Need(skills: [Engine.gatewaySkill])
        guard let (_, agent) = workers.find(need, engine) else { return nil }
        return engine.documents.fields(of: DocumentKind.agent.name(agent)).lazy.compactMap { field in
            field.name.hasSuffix("url") ? (try? JSONValue(field.value))?.string : nil
        }.first
    }

    // MARK: - Costs

    /// Takes what a gateway says of a question to a model: once, however often it says so.
    private mutating func count(
        _ call: Call, _ bytes: RawSpan, _ spending: inout Spending, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let body = try RequestBody(bytes)
        let agent = try body.text("agentId") ?? ""
        let model = try body.text("model")
        try Usage.check(.object(body.members))
        let usage = model == nil ? nil : Usage(.object(body.members))
        let event = JSONValue.object(
            [
                ("topic", .string(Spending.topic)), ("type", "asked"),
                ("source", .string(agent.isEmpty ? engine.settings.name : agent)),
                ("correlation_id", body["taskId"] ?? .null), ("data", .object(body.others(["id", "reservation"]))),
            ] + (body["id"].map { [("id", $0)] } ?? []))
        try engine.checkWritable()
        let text = event.encoded()
        // The topic is reserved and the source is the agent that spent, so the node publishes the event.
        let status = try engine.acting(as: .node) { (engine: inout Engine) throws(NodeError) -> UInt16 in
            try engine.post(try BusDraft(text.span.bytes), text.span.bytes, &reaction).status
        }
        guard status == 201 else {
            return reaction.reply(call.id, .object([("message", "It was counted before")]))
        }
        if let reservation = try body.text("reservation") {
            try spending.settle(reservation, usage, &engine, &reaction)
        }
        if let usage {
            var isFirst = false
            if let task = try body.text("taskId"), let (id, part) = Self.part(task, engine) {
                let known = try execution(id, for: engine.caller, engine)
                isFirst = known.usages.isEmpty
                let field = ExecutionField.own(ExecutionField.usage, part, engine)
                let mine = engine.documents.value(of: field, in: DocumentKind.execution.name(id)).flatMap {
                    try? JSONValue($0)
                }
                let all =
                    (mine?.elements ?? []).suffix(Self.maximumUsages - 1) + [
                        .object([("model", .string(usage.model))] + usage.json)
                    ]
                try engine.put(
                    DocumentKind.execution.name(id), [.set(field: field, value: JSONValue.array(Array(all)).encoded())],
                    &reaction)
            }
            try Spending.count([usage], by: agent, isFirst: isFirst, &engine, &reaction)
        }
        reaction.reply(call.id, Reply(status: 201), .object([("message", "Counted")]))
    }

    /// The most questions of one part that are shown.
    private static let maximumUsages = 1_000

    /// What the newest executions took, each question to a model by itself.
    private mutating func costs(_ page: CostPage, _ engine: borrowing Engine) throws(NodeError) -> [JSONValue] {
        let prices = Spending.prices(engine)
        var found: [JSONValue] = []
        let keys = index.all.newest(1_000, before: nil) { entry in
            engine.may(.read, .task, entry.workflow) && page.workflow.map { $0 == entry.workflow } ?? true
                && engine.wallMs(of: entry.created) >= page.fromMs ?? 0
                && engine.wallMs(of: entry.created) <= page.toMs ?? .max
        }
        for key in keys where found.count < page.limit {
            try engine.meter.require(steps: 20, for: "listing the costs of so many executions")
            guard let execution = try? execution(String(decoding: key, as: UTF8.self), for: engine.caller, engine)
            else { continue }
            for (part, _) in execution.results.sorted(by: { $0.key < $1.key }) {
                guard let result = execution.result(part) else { continue }
                guard page.agent.map({ $0 == result.agent || $0 == Self.id(of: result.agent) }) ?? true else {
                    continue
                }
                for (number, usage) in Usage.all(in: execution.usage(part)).enumerated() {
                    let cost = prices.cost(of: usage)
                    found.append(
                        .object(
                            [
                                ("id", .string("\(execution.id):\(part)#\(number)")),
                                ("executionId", .string(execution.id)),
                                ("agentId", .string(Self.id(of: result.agent))), ("agentName", .string(result.agent)),
                                ("workflowName", .string(execution.terms.workflow)), ("model", .string(usage.model)),
                            ] + usage.json + [
                                ("tokens", .object(usage.json)), ("cost", .number("\(cost ?? 0)")),
                                ("hasPrice", .bool(cost != nil)),
                                ("currency", .string("USD")), ("timestamp", .time(result.atMs)),
                            ]))
                }
            }
        }
        return Array(found.prefix(page.limit))
    }

    /// What an execution would cost: each step as it did on average, else as much as a usual question.
    private mutating func estimate(
        _ name: String, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) -> JSONValue {
        let (_, workflow) = try workflow(name, engine)
        let prices = Spending.prices(engine)
        let slice = engine.meter.slice(steps: Meter.stepsPerPage)
        let past = index.all.newest(100, before: nil) { $0.workflow == name && $0.status == .completed }
            .compactMap {
                engine.meter.isOver(slice)
                    ? nil : try? execution(String(decoding: $0, as: UTF8.self), for: engine.caller, engine)
            }
        var (cost, total, known) = (0.0, Usage.zero, 0)
        let steps = workflow.steps.compactMap { step -> JSONValue? in
            guard let agent = step.agentName else { return nil }
            let seen = past.compactMap { execution in
                execution.result(step.id).map { _ in Usage.all(in: execution.usage(step.id)) }.flatMap {
                    $0.isEmpty ? nil : $0
                }
            }
            let all = seen.flatMap { $0 }
            let sum = all.reduce(Usage.zero, +)
            let model = all.last?.model ?? Self.settings(agent, engine)["model"]?.string ?? "unknown"
            let usage =
                seen.isEmpty
                ? Usage(model: model, promptTokens: 1_000, completionTokens: 500)
                : Usage(
                    model: model, promptTokens: sum.promptTokens / seen.count,
                    completionTokens: sum.completionTokens / seen.count)
            let stepCost = prices.cost(of: usage) ?? 0
            if !seen.isEmpty { known += 1 }
            (cost, total) = (cost + stepCost, total + usage)
            return .object([
                ("stepId", .string(step.id)), ("agentName", .string(agent)), ("model", .string(model)),
                ("estimatedTokens", .object(usage.json)), ("estimatedCost", .number("\(stepCost)")),
                ("confidence", .string(seen.count >= 10 ? "high" : seen.isEmpty ? "low" : "medium")),
            ])
        }
        return .object([
            ("workflowName", .string(name)), ("estimatedCost", .number("\(cost)")), ("currency", .string("USD")),
            ("breakdown", .array(steps)), ("tokenCount", .object(total.json)),
            ("confidence", .string(known == 0 ? "low" : known == steps.count && past.count >= 10 ? "high" : "medium")),
            ("basedOn", .string(known > 0 ? "historical" : "heuristic")), ("timestamp", .time(engine.nowMs(reaction))),
        ])
    }
}

extension DocumentKind {
    /// An agent that is a model and a prompt.
    static let prompt = DocumentKind(rawValue: "prompt")
}
