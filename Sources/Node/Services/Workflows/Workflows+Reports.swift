import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit
import Spending
import Tasks

/// Takes what agents report about steps and posted tasks, at any node.
extension Workflows {
    private typealias Ended = Either<TaskView, Receipt>

    private struct Receipt: JSONView {
        let id: Name
        let status: String

        static let fields: [JSONField<Self>] = [.computed("id", \.id, .anyName), .computed("status", \.status, .text)]
    }

    static let reportRoutes: [Route<Self>] = [
        route(ending: CompletionReport.self, "Complete a task", ""),
        route(
            ending: FailureReport.self, "Give up a task",
            "After a pause it is open again, until it has failed `max_attempts` times."),
        route(CheckpointReport.self, "Save the progress of a task", "The next attempt gets `value`."),
        route(LogReport.self, "Log a line about a task", "Secrets are removed, as with `POST /api/logs`."),
        route(
            OutputReport.self, "Publish output of a task",
            "Events of type `chunk` on the topic `hypha.tasks.ID.output`, at most five a second for each task."
        ).example(#"{"text":"half done"}"#),
        route(
            QuestionReport.self, "Ask a question about a task",
            "An event of type `question` on the topic `hypha.tasks.ID.output`. The answer is an event on `hypha.tasks.ID.input`."
        ),
    ]

    static let reportCommands: [Command<Self>] = [
        command(CompletionReport.self), command(FailureReport.self), command(CheckpointReport.self),
        command(LogReport.self),
        command(OutputReport.self), command(QuestionReport.self),
    ]

    private static func route<Body: ReportBody>(ending: Body.Type, _ summary: String, _ about: String) -> Route<Self> {
        Route(
            .post, "/api/tasks/{id}/\(Body.verb)", summary, about: about, tag: Tag("Tasks"),
            needs: [.write(.task, "{id}"), .read(.task, "{id}")], traits: .end,
            statuses: [
                200: "The task; for a step of a workflow, only its status.", 404: "The task or the agent is unknown.",
                409: "The task has ended, or the token is stale.",
            ], coordinated: Coordination(by: { try $0.coordinator(of: $1, &$2) })
        ) { (service: inout Self, report: TaskReport<Body>, tx) in try service.take(report, &tx) }
    }

    private static func route<Body: ReportBody>(_ body: Body.Type, _ summary: String, _ about: String) -> Route<Self> {
        Route(
            .post, "/api/tasks/{id}/\(Body.verb)", summary, about: about, tag: tag, needs: [.write(.task)],
            traits: .end,
            statuses: [404: unknown, 409: "Another agent has the task."]
        ) { (service: inout Self, report: TaskReport<Body>, tx) -> Response<Receipt> in
            try service.take(report, &tx).widened()
        }.with { $0.body?.isRequired = true }
    }

    private static func command<Body: ReportBody>(_ body: Body.Type) -> Command<Self> {
        Command(
            Body.verb, reply: .acknowledgement(Body.done), needs: [], traits: RequestTraits(.write, frees: true),
            coordinated: Coordination(by: { try $0.coordinator(of: $1.report, &$2) })
        ) { (service: inout Self, command: ReportCommand<Body>, tx) in try service.take(command.report, &tx) }
    }

    /// The execution and the part that a task is; nil for one that was posted by itself.
    static func part(_ task: Name, _ tx: borrowing Transaction) -> (execution: Name, part: String)? {
        let bytes = task.text.utf8
        guard let colon = bytes.lastIndex(of: UInt8(ascii: ":")) else { return nil }
        let (id, part) = (Name(bytes: bytes[..<colon]), Name(bytes: bytes[colon...].dropFirst()).text)
        return tx.documents.exists(DocumentKind.execution.name(id)) ? (id, part) : nil
    }

    private static func reporter(_ named: Name?, _ tx: borrowing Transaction) throws(NodeError) -> Name {
        if tx.call.session != nil { _ = try worker(tx) }
        return try tx.agent(or: named)
    }

    /// Only the end of a posted task has a coordinator. Without a result, that gets the agent's output as the attachment.
    private mutating func coordinator<Body>(of report: TaskReport<Body>, _ tx: inout Transaction) throws -> Coordinator?
    {
        let (task, statement) = (report.task, report.body.statement)
        guard statement.isFinal, Self.part(task, tx) == nil else { return nil }
        _ = try Self.reporter(report.agent, tx)
        try tx.check([.write(.task, task), .read(.task, task)])
        var coordinator = try Tasks.coordinator(of: task, tx)
        if case .peer = tx.call.client { return coordinator }
        flush(task, &tx)
        if case .complete(result: nil, _) = statement {
            coordinator.attachment = try tx.with(Tasks.self) { try $0.said(about: task, $1) }
        }
        // A refusal at this node leaves the task with the worker.
        if let session = tx.call.session, coordinator.node != tx.cluster.me { sent[session]?[task] = nil }
        return coordinator
    }

    private mutating func take<Body>(_ report: TaskReport<Body>, _ tx: inout Transaction) throws -> Response<Ended> {
        let (task, statement, token) = (report.task, report.body.statement, report.body.token)
        let (agent, receipt) = (try Self.reporter(report.agent, tx), Receipt(id: task, status: "\(Body.done)"))
        if let (id, part) = Self.part(task, tx) {
            try take(statement, token, about: task, try execution(id, for: tx.caller, tx), part, by: agent, &tx)
            if statement.isFinal, let session = tx.call.session { sent[session]?[task] = nil }
            return .ok(.second(receipt))
        }
        try tx.check([.write(.task, task), .read(.task, task)])
        let response = try tx.with(Tasks.self) { (tasks, tx) -> Response<Ended> in
            var question: JSONValue?
            func attempt(_ tx: borrowing Transaction) throws(NodeError) -> Int {
                guard let claim = try tasks.state(of: task, tx).claimed, claim.agent == agent,
                    token ?? claim.token == claim.token
                else { throw .conflict("\(agent.shown) does not do task \(task.shown) now; its claim may have ended") }
                return claim.attempt
            }
            let current: Int
            switch statement {
            case .complete(let result, let usage):
                let result = result ?? tx.call.attachment as? JSONValue ?? .null
                let isRepeated = try tasks.state(of: task, tx).status == .completed
                let response = try tasks.complete(task, by: agent, token: Self.required(token), result: result, &tx)
                if !isRepeated { try Spending.count(usage, by: agent, isFirst: false, &tx) }
                return response.widened()
            case .fail(let failure):
                return try tasks.fail(
                    task, by: agent, token: Self.required(token), reason: failure.reason, isLost: failure.isLost,
                    isFinal: !failure.mayRetry, pauseMs: failure.retryMs, &tx
                ).widened()
            case .checkpoint(let value):
                current = try attempt(tx)
                try tasks.keep(value, of: task, &tx)
            case .remark(let remark):
                current = try attempt(tx)
                try say(remark, about: task, nil, by: agent, &tx)
                if case .question(let asked) = remark { question = asked }
            }
            try Tasks.noteQuestion(question, of: task, attempt: current, &tx)
            return .ok(.second(receipt))
        }
        if statement.isFinal, let session = tx.call.session { sent[session]?[task] = nil }
        return response
    }

    private static func required(_ token: FencingToken?) throws(NodeError) -> FencingToken {
        guard let token else { throw .invalid(field: "token", "required, the token that came with the task") }
        return token
    }

    private mutating func take(
        _ statement: Statement, _ token: FencingToken?, about task: Name, _ known: Execution, _ part: String,
        by agent: Name, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.check(.write, .task, known.terms.workflow)
        let claims = known.claims[part] ?? []
        guard claims.contains(where: { $0.agent == agent || $0.earlierAgents.contains(agent) }) else {
            throw .conflict("\(agent.shown) was not given \(task.shown), as far as this node has read")
        }
        func stale(_ token: FencingToken) -> NodeError {
            .conflict(
                "\(agent.shown) was not given \(task.shown) under the token \(token.rawValue), as far as this node has read"
            )
        }
        // A log line may come from an earlier attempt, or after the result.
        if case .remark(.log(let line)) = statement {
            if let token, !claims.contains(where: { $0.token > token || $0.token == token && $0.agent == agent }) {
                throw stale(token)
            }
            return try log(line, known, by: agent, &tx)
        }
        let token = try Self.required(token)
        let isCompletion = if case .complete = statement { true } else { false }
        if let done = known.result(part) {
            // The same result again.
            guard done.token != token || done.agent != agent else { return }
            throw .conflict("\(done.agent.shown) has done \(task.shown) already, and that result counts")
        }
        // The result of an earlier attempt counts, too. Everything else needs the claim that is current at some node.
        let isCurrent = claims.contains { $0.token == token && $0.agent == agent }
        let isVoid = known.voidClaims[part]?.contains { $0.token == token && $0.agent == agent } ?? false
        let isEarlier = !isVoid && claims.contains { $0.token > token && $0.voidToken.map { $0 < token } ?? true }
        guard isCurrent || isCompletion && isEarlier, known.part(part) != nil else { throw stale(token) }
        // A late result of a step with an undo reopens the execution, in order to undo it.
        let isUndoable = known.part(part).map { !$0.isUndo && known.workflow.steps[$0.step].undo != nil } == true
        guard
            known.end == nil || isCompletion && isUndoable && known.end?.status != .completed && known.end?.basis != nil
        else {
            throw .conflict("execution \(known.id.shown) is \(known.status.rawValue); nobody needs this any more")
        }
        // Other steps, and undos, may have followed from the failure.
        let hasFailed = known.claim(part)?.state == .failed
        if isCompletion, hasFailed, !isUndoable, let claim = known.claim(part) {
            throw .conflict("\(task.shown) has failed (\(claim.reason ?? "no reason")), and takes no result any more")
        }
        var result = PartResult(token: token, agent: agent)
        switch statement {
        case .complete(let value, let usage):
            (result.value, result.usage, result.isLate) = (value ?? .null, usage, hasFailed)
        case .fail(let failure):
            result.reason = failure.reason ?? "\(agent.shown) failed"
            (result.retryMs, result.isFinal, result.isLost) = (failure.retryMs, !failure.mayRetry, failure.isLost)
        case .remark(let remark): return try say(remark, about: task, known, by: agent, &tx)
        case .checkpoint(let value):
            let note = PartNote(basis: known.resultBasis(part), value: value)
            return try write(note.encoded(), ExecutionField.note.own(part, tx), of: known, &tx)
        }
        flush(task, &tx)
        try put(result, part, known, &tx)
    }

    /// Writes a client's value into an execution, if that has room for it.
    private mutating func write(
        _ text: [UInt8], _ field: String, of execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) {
        let name = DocumentKind.execution.name(execution.id)
        let replaced = tx.documents.value(of: field, in: name).map { Meter.steps(toParse: $0.span.bytes) } ?? 0
        if text.count > 1_024 {
            try execution.checkCapacity(for: text, added: -replaced)
            try checkCapacity(for: execution.terms.author, isNew: false, tx)
        }
        try tx.put(name, [.set(field: field, value: text)])
        index.reserve(text.count, for: execution.id, of: execution.terms.author.account)
    }

    mutating func put(
        _ result: PartResult, _ part: String, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) {
        var result = result
        result.basis = execution.resultBasis(part)
        try write(result.stored, ExecutionField.result.own(part, tx), of: execution, &tx)
        // What the gateway has counted, the agent need not say.
        if !result.usage.isEmpty, execution.usages[part] == nil {
            let isFirst =
                execution.usages.isEmpty && execution.results.values.allSatisfy { $0.allSatisfy(\.usage.isEmpty) }
            try Spending.count(result.usage, by: result.agent, isFirst: isFirst, &tx)
        }
        publish(
            "step", execution.id, execution.terms,
            [
                ("step", .string(part)), ("agent_id", .name(result.agent)),
                ("status", .string(result.value == nil || result.isLate ? "failed" : "completed")),
                ("reason", .optional(result.reason)),
            ], &tx)
    }
}
