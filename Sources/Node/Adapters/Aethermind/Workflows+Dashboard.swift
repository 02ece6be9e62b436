import CRDT
import Engine
import JSON
import Kit
import Spending

/// Agents to run, and what they cost, as dashboards read them.
extension Workflows {
    mutating func answer(
        _ request: DashboardRequest, _ call: Call, _ body: RawSpan, _ spending: inout Spending, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .agents:
            reaction.reply(call.id, list: try agentNames(tx)) { name, out in
                guard tx.may(.read, .agent, name) else { return false }
                out += agent(name, tx).encoded()
                return true
            }
        case .agent(let id):
            let name = try self.name(of: id, tx)
            try tx.check(.read, .agent, name)
            reaction.reply(call.id, agent(name, tx))
        case .createAgent: try createAgent(call, body, &tx)
        case .removeAgent(let id):
            let name = try self.name(of: id, tx)
            try tx.check(.act, .agent, name)
            guard tx.documents.exists(DocumentKind.prompt.name(name)) else {
                throw .conflict("agent \(name.shown) is a program; DELETE /api/manifests/\(name) retires it")
            }
            reaction.reply(
                call.id, Reply(status: 204, stamp: try tx.put(DocumentKind.prompt.name(name), [.remove]))
            )
        case .traces(let limit):
            let found = index.all.newest(limit, before: nil) { tx.may(.read, .task, $0.workflow) }
            page(found, call, &tx) { workflows, id, engine in
                (try? workflows.trace(id, for: tx.caller, tx))?.tree.json(of: id)
            }
        case .trace(let id, let format):
            let (tree, execution) = try trace(id, for: tx.caller, tx)
            reaction.reply(call.id, format == .otlp ? tree.otlp : tree.json(of: execution))
        case .logs(let page): reaction.reply(call.id, try logs(page, tx))
        case .logStream: try openLogs(call, &tx)
        case .log:
            let input = try RequestBody(body)
            let known = try input.text("executionId").map { id throws(NodeError) in
                try execution(id, for: tx.caller, tx)
            }
            try log(
                input, known, by: try tx.caller.agent(or: try input.text("agentId"), "agentId"), &tx)
            reaction.reply(call.id, Reply(status: 201), .object([("message", .string("Logged"))]))
        case .costs(let page): reaction.reply(call.id, .array(try costs(page, tx)))
        case .gateway(let path):
            guard let url = gateway(tx) else {
                throw NodeError(status: 503, message: "no gateway to models is connected; start one with hypha llm")
            }
            reaction.reply(call.id, Reply(status: 307), .object([("location", .string(url + path))]))
        case .count: try count(call, body, &spending, &tx)
        case .estimate(let name): reaction.reply(call.id, try estimate(name, tx))
        }
    }

    // MARK: - Agents

    /// Agents that were introduced, that are a model and a prompt, or that take work.
    private func agentNames(_ tx: borrowing Transaction) throws(NodeError) -> [String] {
        let known = tx.keys(of: .agent) + tx.keys(of: .prompt)
        try tx.meter.require(steps: 20 * known.count, for: "looking through all \(known.count) agents")
        return Set(known.map { String(decoding: $0, as: UTF8.self) } + workers.agents).sorted()
    }

    /// An id for programs that expect one of this form: the same at every node.
    static func id(of name: String) -> String {
        let bytes = Array(name.utf8)
        return UUID(computed: XXH64.hash(bytes.span.bytes), XXH64.hash(bytes.span.bytes, seed: 1)).text
    }

    /// The agent with this name or id.
    func name(of id: String, _ tx: borrowing Transaction) throws(NodeError) -> String {
        if tx.agents.exists(id) || tx.documents.exists(DocumentKind.prompt.name(id)) || workers.seat(of: id) != nil {
            return id
        }
        guard UUID(id) != nil, let name = try agentNames(tx).first(where: { Self.id(of: $0) == id.lowercased() })
        else {
            throw .notFound("there is no agent \(id.shown); GET /api/agents lists those that are here")
        }
        return name
    }

    private static let timeoutMs = 30_000

    static func settings(_ name: String, _ tx: borrowing Transaction) -> JSONValue {
        tx.documents.value(of: "settings", in: DocumentKind.prompt.name(name)).flatMap { try? JSONValue($0) }
            ?? .null
    }

    /// Every agent has all numbers: dashboards format them without looking.
    private func agent(_ name: String, _ tx: borrowing Transaction) -> JSONValue {
        let settings = Self.settings(name, tx)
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
        _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let input = try RequestBody(body)
        let name = try input.requiredText("name")
        try tx.check(.act, .agent, name)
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
        let isNew = !tx.documents.exists(document)
        guard !isNew || tx.keys(of: .prompt).count < Self.maximumWorkflows else {
            throw NodeError(
                status: 507,
                message: "there are \(Self.maximumWorkflows) agents made of prompts, which is the most; delete some")
        }
        let change = DocumentMap.Change.set(field: "settings", value: JSONValue.object(settings).encoded())
        let stamp = try tx.putOrCreate(document, [change])
        reaction.reply(call.id, Reply(status: isNew ? 201 : 200, stamp: stamp), agent(name, tx))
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
    private func gateway(_ tx: borrowing Transaction) -> String? {
        let need = Workers.Need(skills: [AgentDirectory.gatewaySkill])
        guard let (_, agent) = workers.find(need, tx) else { return nil }
        return tx.documents.fields(of: DocumentKind.agent.name(agent)).lazy.compactMap { field in
            field.name.hasSuffix("url") ? (try? JSONValue(field.value))?.string : nil
        }.first
    }

    // MARK: - Costs

    /// Takes what a gateway says of a question to a model: once, however often it says so.
    private mutating func count(
        _ call: Call, _ bytes: RawSpan, _ spending: inout Spending, _ tx: inout Transaction
    ) throws(NodeError) {
        let body = try RequestBody(bytes)
        let agent = try body.text("agentId") ?? ""
        let model = try body.text("model")
        try Usage.check(.object(body.members))
        let usage = model == nil ? nil : Usage(.object(body.members))
        let event = JSONValue.object(
            [
                ("topic", .string(Spending.topic)), ("type", "asked"),
                ("source", .string(agent.isEmpty ? tx.settings.name : agent)),
                ("correlation_id", body["taskId"] ?? .null), ("data", .object(body.others(["id", "reservation"]))),
            ] + (body["id"].map { [("id", $0)] } ?? []))
        try tx.cluster.checkWritable()
        let text = event.encoded()
        // The topic is reserved and the source is the agent that spent, so the node publishes the event.
        let status = try tx.acting(as: .node) { (engine: inout Engine) throws(NodeError) -> UInt16 in
            try tx.posting.post(try BusDraft(text.span.bytes), text.span.bytes).status
        }
        guard status == 201 else {
            return reaction.reply(call.id, .object([("message", "It was counted before")]))
        }
        if let reservation = try body.text("reservation") {
            try spending.settle(reservation, usage, &tx)
        }
        if let usage {
            var isFirst = false
            if let task = try body.text("taskId"), let (id, part) = Self.part(task, tx) {
                let known = try execution(id, for: tx.caller, tx)
                isFirst = known.usages.isEmpty
                let field = ExecutionField.own(ExecutionField.usage, part, tx)
                let mine = tx.documents.value(of: field, in: DocumentKind.execution.name(id)).flatMap {
                    try? JSONValue($0)
                }
                let all =
                    (mine?.elements ?? []).suffix(Self.maximumUsages - 1) + [
                        .object([("model", .string(usage.model))] + usage.json)
                    ]
                try tx.put(
                    DocumentKind.execution.name(id), [.set(field: field, value: JSONValue.array(Array(all)).encoded())])
            }
            try Spending.count([usage], by: agent, isFirst: isFirst, &tx)
        }
        reaction.reply(call.id, Reply(status: 201), .object([("message", "Counted")]))
    }

    /// The most questions of one part that are shown.
    private static let maximumUsages = 1_000

    /// What the newest executions took, each question to a model by itself.
    private mutating func costs(_ page: CostPage, _ tx: borrowing Transaction) throws(NodeError) -> [JSONValue] {
        let prices = Spending.prices(tx)
        var found: [JSONValue] = []
        let keys = index.all.newest(1_000, before: nil) { entry in
            tx.may(.read, .task, entry.workflow) && page.workflow.map { $0 == entry.workflow } ?? true
                && tx.wallMs(of: entry.created) >= page.fromMs ?? 0
                && tx.wallMs(of: entry.created) <= page.toMs ?? .max
        }
        for key in keys where found.count < page.limit {
            try tx.meter.require(steps: 20, for: "listing the costs of so many executions")
            guard let execution = try? execution(String(decoding: key, as: UTF8.self), for: tx.caller, tx)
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
        _ name: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> JSONValue {
        let (_, workflow) = try workflow(name, tx)
        let prices = Spending.prices(tx)
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        let past = index.all.newest(100, before: nil) { $0.workflow == name && $0.status == .completed }
            .compactMap {
                tx.meter.isOver(slice)
                    ? nil : try? execution(String(decoding: $0, as: UTF8.self), for: tx.caller, tx)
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
            let model = all.last?.model ?? Self.settings(agent, tx)["model"]?.string ?? "unknown"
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
            ("basedOn", .string(known > 0 ? "historical" : "heuristic")), ("timestamp", .time(tx.nowMs)),
        ])
    }
}

extension DocumentKind {
    /// An agent that is a model and a prompt.
    static let prompt = DocumentKind(rawValue: "prompt")
}
