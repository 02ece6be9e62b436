import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit

/// What a client can ask about schedules.
package enum ScheduleRequest: ServiceRequest {
    /// `GET /api/schedules`.
    case schedules(NamePage)
    /// `GET /api/schedules/{name}`.
    case schedule(String)
    /// `PUT /api/schedules/{name}`; the body is `{workflow, input, cron, every_ms, overlap, missed}`.
    case set(String)
    /// `DELETE /api/schedules/{name}`.
    case remove(String)

    package var traits: RequestTraits {
        switch self {
        case .schedules: .list
        case .schedule: .read
        case .set: .write
        case .remove: .end
        }
    }

    // The service checks the workflow that it is about.
    package var needs: [Need] {
        switch self {
        case .schedules, .schedule: [.read(.task)]
        case .set, .remove: [.write(.task)]
        }
    }
}

/// Workflows that run by themselves at certain times.
extension Workflows {
    mutating func answer(
        _ request: ScheduleRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .schedules(let page):
            let list = try page.json(of: tx.keys(of: .schedule), within: tx.meter) { name in
                guard let schedule = try? Self.schedule(name, tx),
                    tx.may(.read, .task, schedule.workflow)
                else { return nil }
                return Self.view(of: schedule, name)
            }
            reaction.reply(call.id) { $0 += list }
        case .schedule(let name):
            let schedule = try Self.schedule(name, tx)
            try tx.check(.read, .task, schedule.workflow)
            reaction.reply(call.id, Self.view(of: schedule, name))
        case .set(let name):
            try Self.check(name: name)
            let schedule = try Schedule(.object(try RequestBody(body).members))
            try tx.check(.write, .task, schedule.workflow)
            let author = Author(tx.caller, tx)
            let (terms, workflow) = try terms(of: schedule, name, by: author, tx)
            try mandate(of: terms, tx).check(workflow, tx)
            if let old = try? Self.schedule(name, tx) { try tx.check(.write, .task, old.workflow) }
            let document = DocumentKind.schedule.name(name)
            let isNew = !tx.documents.exists(document)
            guard !isNew || tx.keys(of: .schedule).count < Self.maximumWorkflows else {
                throw NodeError(
                    status: 507, message: "there are \(Self.maximumWorkflows) schedules, which is the most; delete some"
                )
            }
            let changes: [DocumentMap.Change] = [
                .set(field: "plan", value: JSONValue.object(schedule.json).encoded()),
                .set(field: "author", value: author.json.encoded()), .unset(field: "stopped"),
            ]
            let stamp = try tx.putOrCreate(document, changes)
            reaction.reply(
                call.id, Reply(status: isNew ? 201 : 200, stamp: stamp),
                Self.view(of: try Self.schedule(name, tx), name))
        case .remove(let name):
            try tx.check(.write, .task, try Self.schedule(name, tx).workflow)
            let stamp = try tx.put(DocumentKind.schedule.name(name), [.remove])
            reaction.reply(call.id, Reply(status: 204, stamp: stamp))
        }
    }

    private static func schedule(
        _ name: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> Schedule {
        let document = DocumentKind.schedule.name(name)
        guard let plan = tx.documents.field("plan", of: document),
            let value = tx.meter.parse(plan.value.span.bytes)
        else {
            throw .notFound("there is no schedule \(name.shown); make it with PUT /api/schedules/\(name)")
        }
        var schedule = try Schedule(value)
        func stored(_ field: String) -> JSONValue? {
            tx.documents.value(of: field, in: document).flatMap { try? JSONValue($0) }
        }
        (schedule.author, schedule.stopped) = (Author(stored("author")), stored("stopped")?.string)
        // A run in the future comes from a clock that was ahead, and must not stop the schedule until then.
        let latestMs = tx.nowMs + 60_000
        func times(_ prefix: String) -> [UInt64] {
            tx.documents.fields(of: document, prefix: prefix).compactMap { (try? JSONValue($0.value))?.whole }
                .filter { $0 <= latestMs }
        }
        (schedule.lastMs, schedule.begunMs) = (times("ran/").reduce(plan.wallMs, max), times("began/"))
        return schedule
    }

    private static func view(of schedule: Schedule, _ name: String) -> JSONValue {
        .object(
            [("name", .string(name))] + schedule.json + [
                ("last_at", .time(schedule.lastMs)),
                (
                    "next_at",
                    schedule.stopped == nil ? schedule.next(after: schedule.lastMs).map { .time($0) } ?? .null : .null
                ),
                ("author", .string(schedule.author.name)), ("stopped", .optional(schedule.stopped)),
                ("last_execution", .string(execution(of: name, at: schedule.begunMs.max() ?? schedule.lastMs))),
            ])
    }

    /// The id follows from the name and the time, so two nodes that both begin one have begun the same.
    private static func execution(of schedule: String, at ms: UInt64) -> String {
        child("schedule/\(schedule)", "\(ms)")
    }

    /// The terms of a schedule's next execution, and its workflow.
    private mutating func terms(
        of schedule: Schedule, _ name: String, by author: Author, _ tx: borrowing Transaction
    ) throws(NodeError) -> (ExecutionTerms, Workflow) {
        let (version, workflow) = try workflow(schedule.workflow, tx)
        let terms = ExecutionTerms(
            workflow: schedule.workflow, version: version, input: schedule.input, by: "schedule \(name)",
            author: author,
            definers: [Self.definer(of: schedule.workflow, tx)])
        return (terms, workflow)
    }

    /// Begins what is due, or stops the schedule if its author may no longer run its workflow.
    mutating func checkSchedule(_ key: [UInt8], _ dueMs: UInt64?, _ tx: inout Transaction) {
        let name = String(decoding: key, as: UTF8.self)
        let document = DocumentKind.schedule.name(name)
        guard let schedule = try? Self.schedule(name, tx),
            let created = tx.documents.created(document),
            schedule.stopped == nil
        else { return schedules.forget(key, reaction) }
        var lastMs = schedule.lastMs
        let decides =
            tx.cluster.coordinator(of: Array(document.utf8), preferred: created.replica) == tx.cluster.me
            && tx.cluster.canDecide
        if decides {
            do throws(NodeError) { try check(schedule.author, mayRun: schedule.workflow, tx) } catch {
                tx.log(.warning, "schedule \(name.shown) is stopped: \(error.message)")
                _ = try? tx.put(
                    document, [.set(field: "stopped", value: JSONValue.string(error.message).encoded())])
                return schedules.forget(key, reaction)
            }
        }
        if decides, let (start, last) = schedule.due(at: max(dueMs ?? 0, tx.nowMs)) {
            let isUnderWay = schedule.begunMs.contains { ms in
                (try? execution(Self.execution(of: name, at: ms), for: .node, tx)).map { $0.end == nil } ?? false
            }
            var begunMs: UInt64?
            lastMs = last
            tx.beginRequest()
            defer { tx.endRequest() }
            do throws(NodeError) {
                var (terms, _) = try terms(of: schedule, name, by: schedule.author, tx)
                let slice = tx.meter.slice()
                for ms in isUnderWay && schedule.overlap == .skip ? [] : start {
                    let id = Self.execution(of: name, at: ms)
                    if !tx.documents.exists(DocumentKind.execution.name(id)) {
                        (terms.schedule, terms.scheduledMs) = (name, ms)
                        try begin(id, terms, &tx)
                    }
                    begunMs = ms
                    // The next decision begins the other missed ones.
                    guard tx.meter.isOver(slice) else { continue }
                    lastMs = ms
                    break
                }
            } catch {
                tx.log(.warning, "schedule \(name.shown): \(error.message)")
            }
            var changes = [Self.time(lastMs, in: "ran/", tx)]
            if let begunMs { changes.append(Self.time(begunMs, in: "began/", tx)) }
            _ = try? tx.put(document, changes)
        }
        schedules.follow(key, isLive: true, dueMs: decides ? schedule.next(after: lastMs) : nil, tx)
    }

    /// The end of a run that a node began because it had not read the deletion of its schedule. Nil for any other
    /// execution, and for one that has begun a step other than a pause.
    static func cancellation(ofStrayRun execution: Execution, _ tx: borrowing Transaction) -> ExecutionDecider.Effect? {
        guard let name = execution.terms.schedule,
            let removed = tx.documents.removed(DocumentKind.schedule.name(name)),
            removed < execution.created, tx.wallMs(of: removed) < execution.terms.scheduledMs
        else { return nil }
        for begun in Set(execution.claims.keys).union(execution.results.keys) {
            guard let part = execution.part(begun), case .pause = execution.work(part) else { return nil }
        }
        return .end(ExecutionEnd(status: .cancelled, error: "its schedule \(name.shown) was deleted before it was due"))
    }

    private static func time(_ ms: UInt64, in prefix: String, _ tx: borrowing Transaction) -> DocumentMap.Change {
        .set(field: "\(prefix)\(tx.cluster.me)", value: JSONValue.number("\(ms)").encoded())
    }

    // MARK: - Routes

    private static let scheduleTag = Tag(name: "Workflows", label: "workflows")
    private static let scheduleName = Operation.Parameter.path("name", .wanted, "The schedule's name.")
    private static let noSchedule = Operation.Answer.refusal(404, "There is none of that name.")

    static let scheduleRoutes: [Endpoint<WorkflowRequest>] = [
        Endpoint(
            method: .get, path: "/api/schedules", tag: scheduleTag, summary: "Workflows that run by themselves",
            parameters: NamePage.parameters, answers: [.ok("The schedules.", .array(.named("Schedule")))],
            make: { _, query, _ in .schedule(.schedules(try NamePage(query))) }),
        Endpoint(
            method: .put, path: "/api/schedules/{name}", tag: scheduleTag, summary: "Run a workflow at certain times",
            about: "Once for each time, also after a partition: the execution's id follows from the name and the time.",
            parameters: [scheduleName],
            body: Operation.Content(
                schema: .object(
                    [
                        .required("workflow", .name), .maybe("input", .any),
                        .orNull("cron", .text(), "Minute, hour, day, month and weekday in UTC: `30 8 * * 1-5`."),
                        .orNull("every_ms", .integer(1_000...31_536_000_000), "Instead of `cron`."),
                        .orNull(
                            "overlap", .text(choices: Schedule.Overlap.allCases.map(\.rawValue)),
                            "While the execution before goes on: `skip` unless told."),
                        .orNull(
                            "missed", .text(choices: Schedule.Missed.allCases.map(\.rawValue)),
                            "Of times at which no node was there: `last` unless told."),
                    ], isOpen: true)),
            answers: [
                .created("It is new.", .named("Schedule")), .ok("It is changed.", .named("Schedule")),
                .refusal(404, "There is no such workflow."), .refusal(507, "There are too many."),
            ], make: { path, _, _ in .schedule(.set(path["name"] ?? "")) }),
        Endpoint(
            method: .get, path: "/api/schedules/{name}", tag: scheduleTag, summary: "One schedule",
            parameters: [scheduleName],
            answers: [.ok("The schedule.", .named("Schedule")), noSchedule],
            make: { path, _, _ in .schedule(.schedule(path["name"] ?? "")) }),
        Endpoint(
            method: .delete, path: "/api/schedules/{name}", tag: scheduleTag, summary: "Delete a schedule",
            parameters: [scheduleName],
            answers: [.noContent("It is gone."), noSchedule],
            make: { path, _, _ in .schedule(.remove(path["name"] ?? "")) }),
    ]

    static let scheduleSchemas: [NamedSchema] = [
        NamedSchema(
            name: "Schedule",
            schema: .object([
                .required("name", .text()), .required("workflow", .text()), .required("input", .any),
                .maybe("cron", .text()),
                .maybe("every_ms", .integer()), .required("overlap", .text()), .required("missed", .text()),
                .required(
                    "last_at", .time, "The last time for which one has begun; at first, when the schedule was made."),
                .required("next_at", .optional(.time)), .required("last_execution", .text()),
                .required("author", .text(), "The caller with whose grants its executions run."),
                .required(
                    "stopped", .optional(.text()), "Why it starts no more executions. Setting it again resumes it."),
            ]))
    ]
}
