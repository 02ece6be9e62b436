import Accounts
import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Tasks (docs/guides/tasks.md): an agent posts one, others claim it for a while, and complete it or give it up.
///
/// A task is a document. Its coordinator, the node in whose log it stands, decides who does it (`TaskDecider`).
package struct Tasks: DecidingService {
    package typealias Request = TaskRequest

    package static let declarations = Declarations(
        reportedFields: [
            .task: .except([
                TaskState.claimPrefix, TaskState.donePrefix, TaskState.backPrefix, TaskState.noteField,
                TaskState.questionField, TaskState.rewardName + "/", TaskState.paidPrefix,
            ])
        ],
        reports: [
            Report(topic, on: .task, .correlationID), Report("tasks.*.output", on: .task, .field),
            Report("tasks.*.input", on: .task, .field, isOpen: true),
        ])
    /// The topic on which nodes publish what becomes of tasks.
    static let topic = "TaskEvents"

    package var commands = ForwardedCommands<TaskCommand>()
    private var documents = ReconcileQueue(.task, maximumHeld: TaskIndex.maximum / 2)
    private(set) var index = TaskIndex()
    private var decoded = DecodedDocuments<TaskState>()
    /// Tasks that have changed since `takeChanged`.
    private var changed: Set<[UInt8]> = []
    var waits = LongPolls<Awaited>()
    /// Tasks with new events and waiting requests, and the position of each request.
    var news: Set<String> = []
    var cursors: [RequestID: VersionVector] = [:]
    /// How many events of each type this node has published.
    private var published: [String: Int] = [:]
    private var refused = 0
    /// Tasks that are posted once this node may spend their reward.
    var unpaid = ShareWaits<Posting>()

    package init() {}

    /// See `DocumentsToCheck.backlog`.
    package var backlog: Int? { documents.backlog }

    /// How many tasks an agent does now.
    package func claimedCount(by agent: [UInt8]) -> Int { index.claimed(by: agent).count }

    // MARK: - Requests

    package mutating func answer(
        _ request: TaskRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        func submit(_ action: TaskCommand.Action, _ task: String) throws(NodeError) {
            let command = TaskCommand(action, task)
            // A command that no node could carry out is refused here.
            _ = try command.read(body, by: tx.caller, at: tx.settings.name)
            _ = try state(of: task, tx)
            try self.submit(command, call, body, &tx)
        }
        switch request {
        case .post: try post(call, body, &tx)
        case .tasks(let status, let skill, let agent, let person, let before, let limit):
            let found = try find(
                status: status, skill: skill, agent: agent, for: person, before: before, limit: limit, tx.caller,
                tx.documents.leads)
            var last: [UInt8]?
            reaction.reply(call.id, list: found, within: tx.meter) { key, out in
                last = key
                guard let state = try? Self.read(String(decoding: key, as: UTF8.self), tx).state else {
                    return false
                }
                out += Self.view(of: state, tx).encoded()
                return true
            } cut: { reply in
                reply.more = last.flatMap { index.all[$0]?.created }
            }
        case .task(let task, let waitMs): try show(task, waitMs: waitMs, call, &tx)
        case .events(let task, let cursor, let waitMs):
            try showEvents(of: task, after: cursor, waitMs: waitMs, call, &tx)
        case .tell(let task): try tell(task, call, body, &tx)
        case .cancel(let task): try submit(.cancel, task)
        case .claim(let task): try submit(.claim, task)
        case .complete(let task): try submit(.complete, task)
        case .fail(let task): try submit(.fail, task)
        case .rate(let task): try submit(.rate, task)
        case .bid(let task): try bid(task, call, body, &tx)
        case .reputation(let agent):
            try tx.agents.check(agent)
            let found = Reputation(of: agent, tx)
            let reasons = found.reasons.filter { reason in
                guard let merit = reason["merit"]?.string.flatMap(Merit.init) else { return false }
                return tx.may(.read, merit.kind, reason["about"]?.string ?? "")
            }
            let counts = Self.shownMerits.map { ($0.name, JSONValue.number("\(found[$0.merit])")) }
            reaction.reply(
                call.id,
                .object(
                    [("agent_id", .string(agent)), ("score", .number("\(found.score)"))] + counts
                        + [("reasons", .array(reasons))]))
        }
    }

    private mutating func post(
        _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let body = try RequestBody(bytes)
        guard let creator = try tx.caller.agent(or: try body.text("created_by"), "created_by") else {
            throw .invalid(field: "created_by", "required, the agent that needs the task done")
        }
        let given = try body.text("id")
        // Agents report on tasks and on steps through the same routes.
        guard given?.utf8.contains(UInt8(ascii: ":")) != true else {
            throw .invalid(field: "id", "ids with a colon name the steps of executions; choose one without")
        }
        let terms = try TaskTerms(body, id: given ?? tx.newID().text, createdBy: creator)
        try tx.check(.write, .task, terms.id)
        for agent in terms.reservedFor {
            try tx.checkIsNotDenied(.write, .agent, agent)
            try tx.agents.check(agent)
        }
        if given != nil, let known = try? state(of: terms.id, tx) {
            try tx.check(.read, .task, terms.id)
            guard known.terms == terms else {
                throw .conflict(
                    "task \(terms.id.shown) exists with another content; post a different one under a new id")
            }
            return reaction.reply(call.id, Reply(status: 200, stamp: known.created), Self.view(of: known, tx))
        }
        let nowMs = tx.nowMs
        if let deadline = terms.deadlineMs, deadline <= nowMs {
            throw .invalid(field: "deadline", "has passed: it is \(ISOTime.text(milliseconds: nowMs)) here")
        }
        guard index.hasRoom else {
            refused += 1
            throw NodeError(
                status: 507,
                message: "there are \(TaskIndex.maximum) tasks already, which is the most; those that have ended are "
                    + "forgotten after a week")
        }
        let posting = Posting(call: call, terms: terms)
        guard let answer = try place(posting, &tx) else {
            return try unpaid.add(call.id, posting, for: posting.wanted, &tx)
        }
        reaction.reply(call.id, answer.reply, answer.view)
    }

    /// Puts aside the reward of a task, and writes the task. Returns nil if this node may not spend so much yet.
    mutating func place(
        _ posting: Posting, _ tx: inout Transaction
    ) throws(NodeError) -> (reply: Reply, view: JSONValue)? {
        let (terms, creator) = (posting.terms, posting.terms.createdBy)
        tx.beginRequest()
        defer { tx.endRequest() }
        var changes = [DocumentMap.Change.create, .set(field: TaskState.termsField, value: terms.json.encoded())]
        if terms.reward > 0 {
            let reason = Accounts.Reason(.reserved, task: terms.id)
            guard try Accounts.take(terms.reward, from: creator, reason, &tx) else { return nil }
            var reward = BoundedCounter()
            reward.add(UInt64(terms.reward), by: tx.cluster.me)
            changes.append(reward.change(TaskState.rewardName, in: DocumentKind.task.name(terms.id), tx))
        }
        let stamp = try tx.put(DocumentKind.task.name(terms.id), changes)
        var fields: [(key: String, value: JSONValue)] = [
            ("taskId", .string(terms.id)), ("createdBy", .string(creator)), ("description", .string(terms.description)),
            ("skillsRequired", .texts(terms.skills)),
        ]
        if !terms.reservedFor.isEmpty { fields.append(("assignedTo", .texts(terms.reservedFor))) }
        if let deadline = terms.deadlineMs { fields.append(("deadline", .time(deadline))) }
        if terms.reward > 0 { fields.append(("reward", .number(terms.reward))) }
        try publish("TaskPosted", terms.id, source: creator, fields, &tx)
        return (
            Reply(status: 201, stamp: stamp),
            Self.view(of: TaskState(terms, created: stamp, atMs: tx.wallMs(of: stamp)), tx)
        )
    }

    private func find(
        status: String?, skill: String?, agent: String?, for person: String?, before: String?, limit: Int,
        _ reader: Caller, _ leads: Leads
    ) throws(NodeError) -> [[UInt8]] {
        let wanted = status.flatMap { TaskState.Status(rawValue: $0) }
        if let status, wanted == nil {
            let words = TaskState.Status.allCases.map(\.rawValue).joined(separator: ", ")
            throw .badQuery("status", "expected one of \(words), found \"\(status.shown)\"")
        }
        let end = before.flatMap { index.all[Array($0.utf8)]?.created ?? HybridTimestamp(stampOrTime: $0, leads) }
        if let before, end == nil {
            throw .badQuery(
                "before", "expected the id of a task that is known here, a stamp or a time, found \"\(before.shown)\"")
        }
        let (skill, agent) = (skill.map { Array($0.utf8) }, agent.map { Array($0.utf8) })
        let person = person.map { Array($0.utf8) }
        return index.all.newest(limit, before: end) { key, entry in
            wanted.map { $0 == entry.status } ?? true && skill.map { entry.skills.contains($0) } ?? true
                && agent.map { $0 == entry.agent } ?? true
                && person.map { $0 == entry.agent || entry.reservedFor.contains($0) } ?? true
                && (reader.isOperator || reader.may(.read, .task, String(decoding: key, as: UTF8.self)))
        }
    }

    /// A task as this node has read it.
    package mutating func state(of task: String, _ tx: borrowing Transaction) throws(NodeError) -> TaskState {
        let name = DocumentKind.task.name(task)
        if let version = tx.documents.version(of: name), let known = decoded[name, version] { return known }
        let (state, bytes) = try Self.read(task, tx)
        note(state, bytes: bytes, tx)
        return state
    }

    private mutating func note(_ state: TaskState, bytes: Int, _ tx: borrowing Transaction) {
        let name = DocumentKind.task.name(state.terms.id)
        if let version = tx.documents.version(of: name) { decoded.note(name, version, state, bytes: bytes) }
    }

    private static func read(
        _ task: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> (state: TaskState, bytes: Int) {
        let name = DocumentKind.task.name(task)
        let fields = tx.documents.fields(of: name)
        tx.meter.charge(steps: fields.parseSteps)
        guard let created = tx.documents.created(name), let state = TaskState(fields, created: created) else {
            throw .notFound(
                "unknown task \(task.shown): post it with POST /api/tasks; if that was done at another node, send that "
                    + "answer's Hypha-Clock along")
        }
        return (state, fields.byteCount)
    }

    static func view(of state: TaskState, _ tx: borrowing Transaction) -> JSONValue {
        let (terms, highest, claimed, result) = (state.terms, state.highest, state.claimed, state.result)
        let assigned = state.agent.map { [$0] } ?? terms.reservedFor
        let retryMs = state.status == .waiting ? highest?.lease.untilMs : nil
        let members: [(key: String, value: JSONValue)] = [
            ("id", .string(terms.id)), ("created_by", .string(terms.createdBy)), ("assigned_to", .texts(assigned)),
            ("status", .string(state.status.rawValue)), ("description", .string(terms.description)),
            ("skills_required", .texts(terms.skills)), ("created_at", .time(state.createdMs)),
            ("deadline", terms.deadlineMs.map { .time($0) } ?? .null), ("lease_ms", .number(Int(terms.leaseMs))),
            ("retry_ms", .number(Int(terms.retryMs))), ("max_attempts", .number(terms.maxAttempts)),
            ("strict", .bool(terms.strict)), ("attempt", .number(result?.attempt ?? highest?.attempt ?? 0)),
            ("token", claimed.flatMap { $0.proposal == .claim ? nil : .number($0.token.rawValue) } ?? .null),
            ("lease_until", claimed.map { .time($0.lease.untilMs) } ?? .null),
            ("retry_at", retryMs.map { .time($0) } ?? .null),
            ("reason", result == nil && claimed == nil ? .optional(highest?.reason) : .null),
            ("result", result?.result ?? .null), ("rating", state.rating?["rating"] ?? .null),
            ("poster_rating", state.posterRating?["rating"] ?? .null), ("paid", state.paid),
            (
                "bids",
                .array(
                    state.bids.map {
                        .object([
                            ("agent_id", .string($0.agent)), ("price", .number($0.price)), ("note", .optional($0.note)),
                        ])
                    })
            ),
            ("question", state.question ?? .null), ("last_updated", .time(state.updatedMs)),
            ("decided_by", .string(tx.cluster.name(of: coordinator(of: terms.id, tx)))),
        ]
        let view = JSONValue.object(members + terms.market + terms.extras)
        tx.meter.charge(steps: view.valueCount, bytes: terms.description.utf8.count)
        return view
    }

    // MARK: - Deciding

    package func coordinator(of command: TaskCommand, _ tx: borrowing Transaction) -> ReplicaID {
        Self.coordinator(of: command.task, tx)
    }

    private static func coordinator(of task: String, _ tx: borrowing Transaction) -> ReplicaID {
        let name = DocumentKind.task.name(task)
        return tx.cluster.coordinator(of: Array(name.utf8), preferred: tx.documents.created(name)?.replica)
    }

    package mutating func isStrict(_ command: TaskCommand, _ tx: borrowing Transaction) -> Bool {
        command.action == .claim && (try? state(of: command.task, tx))?.terms.strict == true
    }

    private static func decider(
        of state: TaskState, decides: Bool, _ tx: inout Transaction
    ) -> TaskDecider {
        TaskDecider(state, ClusterView(&tx, decides: decides, isStrict: state.terms.strict, reaction))
    }

    package mutating func decide(
        _ command: TaskCommand, by caller: Caller, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Decision {
        let (agent, input) = try command.read(body, by: caller, at: tx.settings.name)
        let state = try state(of: command.task, tx)
        switch command.action {
        case .claim, .complete, .fail:
            try tx.agents.check(agent ?? "")
            if command.action == .claim { try Self.checkSkills(of: agent ?? "", state.terms, tx) }
        case .cancel, .rate:
            guard let agent = agent ?? caller.participant, !agent.isSame(as: state.terms.createdBy) else { break }
            // Whoever did the work may judge whoever posted it.
            if command.action == .rate, state.result?.agent.isSame(as: agent) ?? false { break }
            throw NodeError(
                status: 403,
                message: "task \(command.task.shown) was posted by \(state.terms.createdBy.shown), who alone may "
                    + "\(command.action) it; \(agent.shown) may not")
        }
        var decider = Self.decider(of: state, decides: true, &tx)
        var effects: [TaskDecider.Effect] = []
        try decider.handle(input, into: &effects)
        let stamp = try carryOut(effects, of: decider, &tx)
        guard !isStrict(command, tx) else { return .proposal(stamp: stamp) }
        return Decision(Self.view(of: try self.state(of: command.task, tx), tx), stamp: stamp)
    }

    package mutating func response(
        to command: TaskCommand, by caller: Caller, _ body: RawSpan, _ tx: borrowing Transaction
    ) throws(NodeError) -> JSONValue? {
        let state = try state(of: command.task, tx)
        let agent = try command.read(body, by: caller, at: tx.settings.name).agent ?? ""
        guard let claim = state.claimed, claim.agent.isSame(as: agent) else {
            throw .conflict(
                "the claim of \(agent.shown) ended before it was confirmed, and \(command.subject) is "
                    + "\(state.status.rawValue) now; claim it again, or another one")
        }
        return claim.isProposal ? nil : Self.view(of: state, tx)
    }

    /// Refuses an agent that lacks a required skill: a capability or a resource.
    static func checkSkills(of agent: String, _ terms: TaskTerms, _ tx: borrowing Transaction) throws(NodeError) {
        var missing: [String] = []
        for skill in terms.skills where !tx.agents.hasSkill(skill, agent) { missing.append(skill) }
        guard !missing.isEmpty else { return }
        throw NodeError(
            status: 403,
            message: "\(agent.shown) lacks what task \(terms.id.shown) requires: "
                + missing.prefix(10).map { $0.shown }.joined(separator: ", ")
                + (missing.count > 10 ? " and \(missing.count - 10) more" : "")
                + "; add it to its capabilities or available_resources if it has it")
    }

    /// Writes and publishes what was decided, all of it together. Returns the stamp of the task's document.
    @discardableResult
    private mutating func carryOut(
        _ effects: [TaskDecider.Effect], of decider: TaskDecider, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard !effects.isEmpty else { return nil }
        tx.beginRequest()
        defer { tx.endRequest() }
        let name = DocumentKind.task.name(decider.id)
        guard !effects.contains(.forget) else {
            // A node that is away may still have to pay somebody.
            return owes(decider.state, tx) ? nil : try tx.cluster.forgetFinished(name)
        }
        var fields = FieldChanges()
        for case .set(let field, let value) in effects { fields.set(field, value.encoded()) }
        let stamp = try tx.put(name, fields.changes(of: name, in: tx.documents))
        // What was written need not be read again.
        var state = decider.state
        state.noteWritten(at: tx.wallMs(of: stamp))
        note(state, bytes: 0, tx)
        for effect in effects {
            switch effect {
            // Whoever does its own tasks has earned nothing by that.
            case .count(_, decider.state.terms.createdBy, _, _)
            where decider.state.agent == decider.state.terms.createdBy:
                break
            case .count(let merit, let agent, let by, let note):
                try tx.count(merit, of: agent, about: decider.id, by: by, note: note)
                if merit == .completed || merit == .failed {
                    try Self.mark(merit, of: agent, decider.state.terms, &tx)
                }
            case .publish(let event): try publish(event, about: decider.state.terms, &tx)
            case .set, .forget: break
            }
        }
        return stamp
    }

    private mutating func publish(
        _ event: TaskDecider.Announcement, about terms: TaskTerms, _ tx: inout Transaction
    ) throws(NodeError) {
        let by = event.by ?? tx.settings.name
        var fields: [(key: String, value: JSONValue)] = [
            ("taskId", .string(terms.id)), ("createdBy", .string(terms.createdBy)),
        ]
        if let agent = event.agent { fields.append(("agentId", .string(agent))) }
        fields.append(("by", .string(by)))
        if let token = event.token { fields.append(("token", .number(token.rawValue))) }
        if let attempt = event.attempt { fields.append(("attempt", .number(attempt))) }
        if let until = event.untilMs { fields.append((event.type == "TaskFailed" ? "retryAt" : "until", .time(until))) }
        if let reason = event.reason { fields.append(("reason", .string(reason))) }
        if let rating = event.rating { fields.append(("rating", .number(rating))) }
        fields.append(("isFinal", .bool(event.isFinal)))
        try publish(event.type, terms.id, source: by, fields, &tx)
    }

    private mutating func publish(
        _ type: String, _ task: String, source: String, _ fields: [(key: String, value: JSONValue)],
        _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.publish(topic: Self.topic, type, source: source, correlation: task, fields)
        published[type, default: 0] += 1
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        documents.note(change)
        switch change {
        // The agent may have retired: its tasks are open again.
        case .document(.agent, let agent): for task in index.claimed(by: agent) { documents.note(task) }
        case .everything: index = TaskIndex()
        case .event(let event): noteNews(event, tx)
        case .document: break
        }
    }

    package mutating func notice(
        _ occurrence: Occurrence, _ tx: inout Transaction
    ) {
        documents.note(occurrence)
        switch occurrence {
        case .closing(let id): waits.hurry(id, tx.now)
        case .abandoned(let id):
            waits.remove(id)
            cursors[id] = nil
            unpaid.remove(id)
        case .stopping(let why):
            cursors = [:]
            for (id, _) in waits.takeAll() {
                tx.refuseDeferred(
                    id, NodeError(status: 503, message: "\(why); the task goes on: ask another node"))
            }
            for posting in unpaid.takeAll() {
                tx.refuseDeferred(
                    posting.id, NodeError(status: 503, message: "\(why), and nothing was posted; ask another node"))
            }
        default: break
        }
        noticeCommands(occurrence, &tx)
    }

    package mutating func advance(_ tx: inout Transaction) {
        advanceCommands(&tx)
        while let (key, dueMs) = documents.next(tx) { check(key, dueMs, &tx) }
        answerWaits(&tx)
        placeUnpaid(&tx)
    }

    package var wake: Instant? {
        .earliest(.earliest(commands.wake, documents.wake), .earliest(waits.wake, unpaid.wake))
    }

    package var followedEvents: EventKinds { waits.isEmpty ? [] : .bus }

    /// Updates the lists, reports and revokes double claims, ends what is due, and sets the next timer.
    private mutating func check(
        _ key: [UInt8], _ dueMs: UInt64?, _ tx: inout Transaction
    ) {
        let task = String(decoding: key, as: UTF8.self)
        changed.insert(key)
        guard let state = try? state(of: task, tx) else {
            index.note(key, nil)
            waits.hurry(all: .answer(task), tx.now)
            return documents.forget(key, reaction)
        }
        let decides = Self.coordinator(of: task, tx) == tx.cluster.me
        var decider = Self.decider(of: state, decides: decides, &tx)
        var (dueMs, keptUntilMs) = (dueMs, UInt64?.none)
        if dueMs != nil, state.status.isFinal, let end = state.dueMs {
            keptUntilMs = documents.keptUntilMs(key, dueMs: end, keptMs: TaskState.keptMs, tx)
            dueMs = keptUntilMs == nil ? end : nil
        }
        if tx.cluster.canDecide {
            if let since = tx.cluster.partitionedSinceMs {
                for conflict in decider.conflicts(sinceMs: since) { tx.cluster.noteConflict(conflict) }
            }
            do throws(NodeError) {
                var effects: [TaskDecider.Effect] = []
                if let claim = state.claimed, claim.isProposal, decider.cluster.majority.isHere,
                    tx.isStoredByMajority(decisionOf: claim.node, TaskState.claimPrefix, of: .task, task)
                {
                    try decider.handle(.confirm, into: &effects)
                }
                if let dueMs { try decider.handle(.due(dueMs), into: &effects) }
                let hasRetired = state.claimed.map { !tx.agents.exists($0.agent) } ?? false
                try decider.handle(.check(agentHasRetired: hasRetired), into: &effects)
                try carryOut(effects, of: decider, &tx)
            } catch {
                tx.log(.warning, "task \(task.shown): \(error.message)")
                return documents.forget(key, reaction)
            }
        }
        let status = decider.state.status
        // The timer is set again when the majority is back.
        let due = dueMs != nil && decider.lacksMajority && !status.isFinal ? nil : decider.state.dueMs
        if decider.state.needsAttention { waits.hurry(all: .answer(task), tx.now) }
        let owedMs = status.isFinal ? settle(decider.state, &tx) : nil
        index.note(key, TaskIndex.Entry(decider.state))
        // A task that has ended is removed by whichever node is its coordinator by then.
        documents.follow(
            key,
            isLive: !status.isFinal && (due != nil || state.terms.strict) || decider.awaitsRevocation || owedMs != nil,
            dueMs: owedMs ?? keptUntilMs ?? (decides || status.isFinal ? due : nil), tx)
    }

    // MARK: - Handing out

    /// Tasks that have changed since this was asked last, for whoever hands them out to agents that wait.
    package mutating func takeChanged() -> [[UInt8]] {
        defer { changed.removeAll(keepingCapacity: true) }
        return changed.sorted { $0.lexicographicallyPrecedes($1) }
    }

    /// Whether this node decides about a task now.
    package func decides(about task: String, _ tx: borrowing Transaction) -> Bool {
        tx.cluster.canDecide && Self.coordinator(of: task, tx) == tx.cluster.me
    }

    /// Gives a task to an agent that waits for work, or again to one that has connected elsewhere.
    package mutating func give(
        _ task: String, to agent: String, at seat: ConsumerID?, _ tx: inout Transaction
    ) throws(NodeError) {
        try decide(seat == nil ? .award(agent) : .claim(agent, leaseMs: nil, at: seat), task, &tx)
    }

    /// The agent that was given a task has not come back.
    package mutating func takeBack(
        _ task: String, _ tx: inout Transaction
    ) throws(NodeError) { try decide(.lost, task, &tx) }

    private mutating func decide(
        _ input: TaskDecider.Input, _ task: String, _ tx: inout Transaction
    ) throws(NodeError) {
        var decider = Self.decider(of: try state(of: task, tx), decides: true, &tx)
        var effects: [TaskDecider.Effect] = []
        try decider.handle(input, into: &effects)
        try carryOut(effects, of: decider, &tx)
    }

    /// Tells the coordinator that nobody waits here any more for a task that it has given away.
    package func giveBack(
        _ task: String, _ token: FencingToken, _ tx: inout Transaction
    ) throws(NodeError) {
        let field = TaskState.backPrefix + tx.cluster.me.description
        try tx.put(
            DocumentKind.task.name(task), [.set(field: field, value: JSONValue.number(token.rawValue).encoded())])
    }

    /// Notes how far an agent has come.
    package func keep(
        _ note: JSONValue, of task: String, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.put(
            DocumentKind.task.name(task), [.set(field: TaskState.noteField, value: note.encoded())])
    }

    // MARK: - Metrics

    package func measure(into out: inout MetricsWriter) {
        out.family("tasks", .gauge, "Tasks known, by what has become of them.")
        for status in TaskState.Status.allCases { out.sample(["status": status.rawValue], index.all.count(of: status)) }
        out.gauge("task_waits", "Requests that wait for a task.", waits.count)
        out.gauge("tasks_unpaid", "Tasks to be posted once this node may spend their reward.", unpaid.count)
        out.gauge("tasks_timed", "Claims, pauses and deadlines whose end this node decides.", documents.timedCount)
        out.counter("tasks_posted_total", "Tasks accepted from clients.", published["TaskPosted"] ?? 0)
        out.counter("tasks_refused_total", "Tasks refused at the bound.", refused)
        out.counter("tasks_claimed_total", "Claims granted by this node.", published["TaskClaimed"] ?? 0)
        out.counter("tasks_completed_total", "Results taken by this node.", published["TaskCompleted"] ?? 0)
        out.counter("tasks_failed_total", "Attempts that failed, as decided here.", published["TaskFailed"] ?? 0)
        out.counter("tasks_revoked_total", "Claims and results revoked by this node.", published["TaskRevoked"] ?? 0)
    }
}
