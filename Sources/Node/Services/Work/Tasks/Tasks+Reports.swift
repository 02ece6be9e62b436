import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// The reports of agents about their tasks, over HTTP and on `/ws`.
///
/// All reports except log lines go to the task's coordinator, so that they have one order wherever they arrive.
extension Tasks {
    private struct Receipt: JSONView {
        let id: Name
        let status: String
        var leaseMs: UInt64?
        var cancellation: Cancellation?
        var stopAfterMs: UInt64?

        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .anyName), .computed("status", \.status, .text),
            .computed("lease_expires_at", \.leaseMs, .optional(.time), "After a heartbeat or a checkpoint.")
                .omittingNull,
            .computed("cancellation", \.cancellation, .optional(.record), "Set if the agent has to clean up.")
                .omittingNull,
            .stopAfterMs { $0.stopAfterMs },
        ]
    }

    static let reportRoutes: [Route<Self>] = [
        route(
            ending: CompletionReport.self, "Complete a task",
            "The first result of any agent that has held a claim counts. A `strict` task refuses superseded tokens."),
        route(
            ending: FailureReport.self, "Give up a task",
            "The task reopens after a delay, until it has failed `max_attempts` times."),
        route(
            ending: SuspensionReport.self, "Suspend a task until one of its waits has ended",
            "That does not count as an attempt. Without `journal` or an open wait, the task is offered again at once."),
        route(
            HeartbeatReport.self, "Send a heartbeat for a task",
            "From the first heartbeat on, the claim lasts `heartbeat_ms` after the latest one. Send one every 3 seconds."
        ),
        route(CheckpointReport.self, "Save the progress of a task", "The next attempt gets `value`."),
        route(LogReport.self, "Log a line about a task", "Secrets are removed, as with `POST /api/logs`."),
        route(
            OutputReport.self, "Publish output of a task",
            "Events of type `chunk` on the topic `hypha.tasks.ID.output`, at most five a second for each task, and one whenever `step` or `try` changes."
        ).example(#"{"text":"half done"}"#),
        route(
            QuestionReport.self, "Ask a question about a task",
            "Appends a `question` to the journal, for this attempt only. The answer is an event on `hypha.tasks.ID.input`."
        ),
    ]

    static let reportCommands: [Command<Self>] = [
        command(CompletionReport.self), command(FailureReport.self), command(HeartbeatReport.self),
        command(CheckpointReport.self), command(LogReport.self), command(OutputReport.self),
        command(QuestionReport.self), command(SuspensionReport.self),
    ]

    private static let reportStatuses: KeyValuePairs = [
        404: "The task or the agent is unknown.", 409: "The task has ended, or the agent does not hold it.",
        503: "The task's coordinator did not respond. Send the request again.",
    ]

    private static func route<Body: ReportBody>(ending: Body.Type, _ summary: String, _ about: String) -> Route<Self> {
        Route(
            .post, "/api/tasks/{id}/\(Body.verb)", summary, about: about, tag: tag, needs: [.work()], traits: .end,
            statuses: reportStatuses, audit: .exempt(.work),
            coordinated: Coordination(by: { try $0.coordinator(of: $1, &$2) })
        ) { (service: inout Self, report: TaskReport<Body>, tx) -> Response<TaskView> in
            let stamp = try service.accept(report, &tx)
            return .ok(try service.registry.view(of: report.task, tx), stamp: stamp)
        }
    }

    private static func route<Body: ReportBody>(_ body: Body.Type, _ summary: String, _ about: String) -> Route<Self> {
        Route(
            .post, "/api/tasks/{id}/\(Body.verb)", summary, about: about, tag: tag, needs: [.work()], traits: .end,
            statuses: reportStatuses, audit: .exempt(.work),
            coordinated: Coordination(by: { try $0.coordinator(of: $1, &$2) }, confirm: { try $0.receipt(for: $1, $3) })
        ) { (service: inout Self, report: TaskReport<Body>, tx) in try service.respond(to: report, &tx) }
        .with { $0.body?.isRequired = true }
    }

    private static func command<Body: ReportBody>(_ body: Body.Type) -> Command<Self> {
        Command(
            Body.verb, reply: .acknowledgement(Body.done), needs: [], traits: RequestTraits(.write, frees: true),
            audit: .exempt(.work),
            coordinated: Coordination(
                by: { try $0.coordinator(of: $1.report, &$2) }, confirm: { try $0.receipt(for: $1.report, $3) })
        ) { (service: inout Self, command: ReportCommand<Body>, tx) in try service.respond(to: command.report, &tx) }
    }

    static func reporter(_ named: Name?, _ tx: borrowing Transaction) throws(NodeError) -> Name {
        if tx.call.session != nil { _ = try Deliveries.worker(tx) }
        return try tx.agent(or: named)
    }

    private mutating func coordinator<Body>(of report: TaskReport<Body>, _ tx: inout Transaction) throws -> Coordinator?
    {
        let (task, statement) = (report.task, report.body.statement)
        if case .remark(.log) = statement { return nil }

        _ = try Self.reporter(report.agent, tx)
        var coordinator = try registry.coordinator(of: task, needing: [.work], tx)
        if report.body.token == nil {
            coordinator = try coordinator.bound(to: registry.incarnation(of: task, tx), of: task, tx)
        }
        let found = try registry.find(task, tx)
        let (terms, nowMs) = (found?.terms, tx.nowMs)
        if case .remark = statement {
            // Waiting for other entries could change the order of the pieces.
            (coordinator.after, coordinator.fallsBack) = (VersionVector(), true)
            return coordinator
        }
        coordinator.isStrict = !statement.isFinal && terms?.strict == true
        coordinator.checksLease = statement.isFinal && found?.needsMajorityToEnd(at: nowMs) == true
        // The end of an attempt must not be lost with an unreachable coordinator. But that may return a reward meanwhile.
        coordinator.fallsBack = statement.isFinal && terms?.strict == false && terms?.reward == 0
        if case .peer = tx.call.client { return coordinator }
        guard statement.isFinal else { return coordinator }
        outputs.flush(task, &tx)

        if let session = tx.call.session { deliveries.noteReport(about: task, from: session) }
        return coordinator
    }

    private mutating func respond<Body>(to report: TaskReport<Body>, _ tx: inout Transaction) throws -> Response<
        Receipt
    > {
        let stamp = try accept(report, &tx)
        switch report.body.statement {
        case .heartbeat, .checkpoint: return try receipt(for: report, stamp: stamp, tx) ?? .proposed(stamp: stamp)
        case .complete, .fail, .suspend, .remark:
            return .ok(Receipt(id: report.task, status: "\(Body.done)"), stamp: stamp)
        }
    }

    /// The response to a report that may have renewed a lease; nil until a majority has stored a strict renewal.
    private mutating func receipt<Body>(
        for report: TaskReport<Body>, stamp: HybridTimestamp? = nil, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Receipt>? {
        let state = try registry.state(of: report.task, tx)
        let agent = state.agent(representedBy: try tx.agent(or: report.agent), token: report.body.token?.rawValue)
        let claim = try Self.claim(of: agent, report.body.token, in: state)
        guard !claim.isProposal else { return nil }
        let receipt = Receipt(
            id: report.task, status: "\(Body.done)", leaseMs: claim.lease.untilMs, cancellation: state.cancellation,
            stopAfterMs: state.stopAfterMs(under: claim, tx))
        return .ok(receipt, stamp: stamp)
    }

    /// The current claim. Throws 409 unless this agent holds it.
    private static func claim(of agent: Name, _ token: FencingToken?, in state: TaskState) throws(NodeError)
        -> TaskClaim
    {
        guard let claim = state.claimed, claim.isGranted, claim.covers(agent, token ?? claim.token) else {
            throw .conflict(
                "\(agent.shown) does not hold task \(state.id.shown) under this token, and the task is "
                    + "\(state.status.rawValue); if it was claimed at another node, send the Hypha-Clock of that "
                    + "response")
        }
        return claim
    }

    /// Returns the stamp of the write to the task, if there is one.
    mutating func accept<Body>(_ report: TaskReport<Body>, _ tx: inout Transaction) throws -> HybridTimestamp? {
        let (task, sender) = (report.task, try Self.reporter(report.agent, tx))
        try registry.check([.work], task, tx)
        if let given = report.body.token {
            try registry.checkIsNotVoid(report.body.statement, about: task, by: sender, given, &tx)
        }
        guard var state = try registry.find(task, tx) else {
            throw NodeError.conflict(
                "\(sender.shown) was not given \(task.shown); if it was claimed at another node, send "
                    + "the Hypha-Clock of that response")
        }
        let agent = state.agent(representedBy: sender, token: report.body.token?.rawValue)
        if !state.record.wasGiven(to: agent) { try registry.check([.use], task, tx) }
        // A gateway works for a prompt agent, whose capabilities are not its own.
        if agent == sender { try tx.agents.checkMayWork(for: state.terms.skills) }
        var token: FencingToken {
            get throws(NodeError) {
                guard let token = report.body.token else {
                    throw .invalid(field: "token", "required, the token that came with the task")
                }
                return token
            }
        }
        if state.needsRegisteredAgent, report.body.statement.isFinal { try tx.agents.check(agent) }
        let needsStopRecord =
            switch report.body.statement {
            case .fail: true
            // For the running attempt, these leave no unreported attempt behind.
            case .complete, .suspend: try state.active?.covers(agent, token) != true
            case .heartbeat, .checkpoint, .remark: false
            }
        if needsStopRecord, try TaskPermits.noteStop(of: agent, try token, in: state, registry, &tx) {
            state = try self.registry.state(of: task, tx)
        }
        switch report.body.statement {
        case .complete(let completion):
            outputs.flush(task, &tx)
            let attempt = state.record.attempt(of: agent, try token)
            let value =
                try completion.result ?? attempt.flatMap { try TaskFeed.joinedOutput(of: state, $0, tx) } ?? .null
            let output = TaskOutput(value: value, parts: completion.parts, metadata: completion.metadata)
            do throws(NodeError) {
                return try end(
                    state, attempt, .complete(agent, try token, output, journal: completion.journal),
                    usage: completion.usage, &tx)
            } catch {
                // Further attempts would only repeat the work and the refusal.
                if error.code == .tooLarge, !state.hasOwnDocument, state.claimed?.firstToken == attempt?.token {
                    try registry.decide(.reject(error.message, .init(error)), self.registry.state(of: task, tx), &tx)
                }
                throw error
            }
        case .fail(let failure):
            outputs.flush(task, &tx)
            let attempt = state.record.attempt(of: agent, try token)
            return try end(state, attempt, .fail(agent, try token, failure), usage: failure.usage, &tx)
        case .suspend(let suspension):
            outputs.flush(task, &tx)
            let attempt = try suspension.usage.isEmpty ? nil : state.record.attempt(of: agent, token)
            return try end(
                state, attempt, .suspend(agent, try token, journal: suspension.journal), usage: suspension.usage, &tx)
        case .heartbeat(let isWaiting):
            try TaskPermits.noteHeartbeat(of: agent, try token, in: state, registry, &tx)
            return try registry.decide(.heartbeat(agent, try token, isWaiting: isWaiting), state, &tx)
        case .checkpoint(let value):
            let claim = try Self.claim(of: agent, report.body.token, in: state)
            var decider = TaskRegistry.decider(of: state, decides: true, &tx)
            if claim.hasHeartbeats || state.terms.settings.heartbeatMs != nil, !state.status.isFinal {
                try registry.apply(.heartbeat(agent, claim.token), to: &decider, &tx)
            }
            try TaskQuestions.closeReportedQuestion(of: state, &tx)
            return try registry.put(TaskField.note.set(value), in: state, &tx)
        case .remark(let remark):
            try publish(remark, of: state, by: agent, report.body.token, &tx)
            return nil
        }
    }

    /// Ends an attempt. Its model calls are counted even if the report comes too late, unless they have been counted before.
    private mutating func end(
        _ state: TaskState, _ attempt: TaskAttempt?, _ input: TaskDecider.Input, usage calls: [ReportedCall],
        _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard let attempt, !calls.isEmpty, !state.record.hasUsage(under: attempt.token) else {
            return try registry.decide(input, state, &tx)
        }
        let usage = try calls.map { (call) throws(NodeError) in try call.priced(tx) }
        try registry.put(UsageRecord.field(attempt.token, tx).set(usage), in: state, &tx)
        try Spending.count(
            usage, by: attempt.agent, in: state.listedWorkflow, isFirst: state.beginsUsage,
            &tx)
        return try registry.decide(input, self.registry.state(of: state.id, tx), &tx)
    }

    private mutating func publish(
        _ remark: Remark, of state: TaskState, by agent: Name, _ token: FencingToken?, _ tx: inout Transaction
    ) throws(NodeError) {
        func buffer(_ tx: borrowing Transaction) throws(NodeError) -> OutputBuffer {
            OutputBuffer(
                agent: agent, subject: state.subject, readers: state.readers, document: state.address.document,
                created: state.created,
                incarnation: state.incarnation,
                token: try Self.claim(of: agent, token, in: state).firstToken, due: tx.now)
        }
        switch remark {
        case .output(let piece, let origin):
            var output = try buffer(tx)
            output.origin = origin
            try outputs.add(piece, to: state.id, like: output, &tx)
            try TaskQuestions.closeReportedQuestion(of: state, &tx)
        case .question(let question):
            try TaskQuestions.ask(
                question, under: Self.claim(of: agent, token, in: state), in: state, &outputs, &registry, &tx)
        case .log(let line):
            // A line may come from an earlier attempt, or after the result.
            let record = state.record
            guard
                let attempt = token.map({ record.attempt(of: agent, $0) })
                    ?? record.attempts.last(where: { $0.agent == agent })
            else {
                throw .conflict(
                    "\(agent.shown) was not given \(state.id.shown) under this token; if it was claimed "
                        + "at another node, send the Hypha-Clock of that response")
            }
            try line.publish(for: state, attempt: attempt.number, by: agent, &tx)
        }
    }
}
