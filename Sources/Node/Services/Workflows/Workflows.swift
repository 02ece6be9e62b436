import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit
import Spending
import Tasks

/// Workflows and their executions (docs/guides/workflows.md), and the work that agents take.
///
/// An execution is a document whose state is a fold of its fields (`Execution`). The node in whose log it stands decides how it goes on
/// (`ExecutionDecider`), and agents answer at any node.
package struct Workflows: Service {
    package typealias Request = WorkflowRequest

    package static let declarations = Declarations(
        reportedFields: [.execution: .only([ExecutionField.terms]), .workflow: .only(["current"])],
        reports: [
            Report(executionTopic, on: .task, .nextSegment), Report(logTopic, on: .task, .nextSegment),
            Report(Spending.topic, on: .task),
        ], selfLimitedKinds: [.execution])

    static let maximumWorkflows = 10_000
    private static let maximumVersions = 100
    static let maximumExecutions = 100_000
    /// Executions may take this part of the memory for documents. Then those that have ended go, the oldest first.
    private static let documentsShare = 4
    static let maximumDepth = 16
    static let maximumDescendants = 25_000
    /// How long an execution is kept after its end, in milliseconds.
    static let keptMs: UInt64 = 7 * 86_400_000
    /// What a request waits for.
    enum Awaited: Hashable, Sendable {
        /// The end of an execution.
        case end(String)
        /// A task to do.
        case work
    }

    var documents = ReconcileQueue(.execution)
    var schedules = ReconcileQueue(.schedule)
    var index = ExecutionIndex()
    var workers = Workers()
    var authors = Authors()
    private var parsed = ParsedWorkflows()
    /// Executions as they were read last.
    private var decoded = DecodedDocuments<Execution>()
    var waits = LongPolls<Awaited>()
    /// Requests for work that got none, the last of them last. Work that was on its way to them goes to somebody else.
    var missed = Missed()
    /// What requests for work are answered with at the end of the turn.
    var ready: [SessionID: [JSONValue]] = [:]
    /// Posted tasks to look at, those that anybody may do, and those whose agents are gone, with the time until which they are
    /// waited for.
    var posted = ReconcileQueue(.task)
    var open: Set<[UInt8]> = []
    var absent: [[UInt8]: Instant] = [:]
    /// What agents have said lately, by task, and events that tell them something.
    var outputs: [String: TaskOutput] = [:]
    var inputs: [Int] = []
    /// What was sent to agents here, by session: the tasks and their tokens.
    var sent: [SessionID: [String: FencingToken]] = [:]
    /// Executions that wait for an event on a topic.
    var listening: [String: Set<[UInt8]>] = [:]
    var expiredWaits = ExpiredWaits()
    /// Clients that are told what happens, and the events that they have not been told of.
    var watchers: [SessionID: Watch] = [:]
    var news: [Int] = []
    var counters = (started: 0, ended: 0, given: 0, lost: 0, refused: 0, dropped: 0)

    package init() {}

    /// See `DocumentsToCheck.backlog`.
    package var backlog: Int? { documents.backlog }

    // MARK: - Definitions

    private static func name(_ workflow: String) -> String { DocumentKind.workflow.name(workflow) }

    /// The newest version of a workflow, and its definition.
    mutating func workflow(
        _ name: String, version: String? = nil, _ tx: borrowing Transaction
    ) throws(NodeError) -> (version: String, Workflow) {
        let document = Self.name(name)
        let current = tx.documents.value(of: "current", in: document).flatMap { (try? JSONValue($0))?.string }
        guard let version = version ?? current else {
            throw .notFound(
                "there is no workflow \(name.shown); make it with POST /api/workflows; if that was done at another node, send "
                    + "that answer's Hypha-Clock along")
        }
        if let known = parsed["\(name)/\(version)"] { return (version, known) }
        guard let text = tx.documents.value(of: "v/\(version)", in: document),
            let value = tx.meter.parse(text.span.bytes)
        else {
            throw .notFound("version \(version.shown) of workflow \(name.shown) is not here")
        }
        return (version, try parsed.parse(value, as: "\(name)/\(version)", tx.meter))
    }

    /// The caller who defined the newest version of a workflow.
    static func definer(of name: String, _ tx: borrowing Transaction) -> Author {
        Author(tx.documents.value(of: "author", in: Self.name(name)).flatMap { try? JSONValue($0) })
    }

    /// The definition with which an execution began.
    private mutating func workflow(of terms: ExecutionTerms, _ tx: borrowing Transaction) throws(NodeError) -> Workflow {
        guard let definition = terms.definition else {
            return try workflow(terms.workflow, version: terms.version, tx).1
        }
        return try parsed.parse(definition, as: terms.version, tx.meter)
    }

    private mutating func define(
        _ given: String?, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let members = try RequestBody(body)
        var name = given ?? ""
        if given == nil { name = try members.requiredText("name", limit: 128) }
        try Self.check(name: name)
        try tx.check(.write, .task, name)
        let workflow = try Workflow(.object(members.members))
        try Mandate(callers: [tx.caller]).check(workflow, tx)
        let (document, version) = (Self.name(name), workflow.version)
        let known = tx.documents.fields(of: document, prefix: "v/")
        guard !known.isEmpty || tx.keys(of: .workflow).count < Self.maximumWorkflows else {
            throw NodeError(
                status: 507, message: "there are \(Self.maximumWorkflows) workflows, which is the most; delete some")
        }
        let isNew = !known.contains { $0.name == "v/\(version)" }
        var changes = [DocumentMap.Change.set(field: "current", value: JSONValue.string(version).encoded())]
        if !keepsDefiner(name, version: version, putBy: tx.caller, tx) {
            changes.append(.set(field: "author", value: Author(tx.caller, tx).json.encoded()))
        }
        if isNew { changes.append(.set(field: "v/\(version)", value: workflow.definition.encoded())) }
        // Executions stay with the version that they began with.
        let used = index.versions
        let unused = known.filter { !used.contains($0.name.dropping(bytes: 2)) }.sorted { $0.stamp < $1.stamp }
        changes += unused.prefix(max(0, known.count + 1 - Self.maximumVersions)).map { .unset(field: $0.name) }
        let stamp = try tx.putOrCreate(document, changes)
        reaction.reply(
            call.id, Reply(status: isNew ? 201 : 200, stamp: stamp),
            .object([
                ("name", .string(name)), ("version", .string(version)),
                ("message", .string("Workflow \(isNew ? "created" : "unchanged")")),
            ]))
    }

    /// Whether another agent only repeats the current version, while its definer still has access. The definer answers
    /// approvals, so a request that changes nothing must not replace it.
    private mutating func keepsDefiner(
        _ name: String, version: String, putBy caller: Caller, _ tx: borrowing Transaction
    ) -> Bool {
        let definer = Self.definer(of: name, tx)
        return tx.documents.value(of: "current", in: Self.name(name)) == JSONValue.string(version).encoded()
            && !caller.isOperator && !definer.subject.isSame(as: caller.rights.subject)
            && (try? check(definer, mayRun: name, tx)) != nil
    }

    /// Names are segments of topics.
    static func check(name: String) throws(NodeError) {
        guard (1...128).contains(name.utf8.count),
            name.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && !".*>/".utf8.contains($0) })
        else { throw .invalid(field: "name", "expected up to 128 characters without spaces, . * > and /") }
    }

    // MARK: - Requests

    package mutating func answer(
        _ request: WorkflowRequest, _ call: Call, _ body: RawSpan, _ tasks: inout Tasks, _ spending: inout Spending,
        _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .define(let name): try define(name, call, body, &tx)
        case .workflows(let page):
            let list = try page.json(of: tx.keys(of: .workflow), within: tx.meter) { name in
                guard tx.may(.read, .task, name), let (_, workflow) = try? self.workflow(name, tx) else {
                    return nil
                }
                return ["name": .string(name), "definition": Self.shown(name, workflow)]
            }
            reaction.reply(call.id) { $0 += list }
        case .workflow(let name):
            reaction.reply(call.id, Self.shown(name, try workflow(name, tx).1))
        case .remove(let name):
            _ = try workflow(name, tx)
            reaction.reply(
                call.id, Reply(status: 204, stamp: try tx.put(Self.name(name), [.remove])))
        case .execute(let name, let waitMs):
            let id = try start(name, call, try RequestBody(body, mayBeEmpty: true), &tx)
            try wait(for: id, call, ms: waitMs, &tx)
        case .run(let waitMs):
            let input = try RequestBody(body)
            let name = try input.text("name") ?? Self.unnamed
            try Self.check(name: name)
            try tx.check(.write, .task, name)
            let definition = JSONValue.object(input.others(["id", "input", "name"]))
            let id = try start(name, bringing: definition, call, input, &tx)
            try wait(for: id, call, ms: waitMs, &tx)
        case .runAgent(let agent, let waitMs):
            let definition = Self.definition(running: try self.name(of: agent, tx))
            let id = try start(
                Self.unnamed, bringing: definition, call, try RequestBody(body, mayBeEmpty: true), &tx)
            try wait(for: id, call, ms: waitMs, &tx)
        case .fork(let id): try fork(id, call, try RequestBody(body), &tx)
        case .schedule(let request): try answer(request, call, body, &tx)
        case .dashboard(let request): try answer(request, call, body, &spending, &tx)
        case .executions(let workflow, let status, let before, let limit):
            try list(workflow, status, before, limit, call, &tx)
        case .execution(let id):
            reaction.reply(call.id, view(of: try execution(id, for: tx.caller, tx), tx))
        case .await(let id, let waitMs):
            _ = try execution(id, for: tx.caller, tx)
            try wait(for: id, call, ms: waitMs, &tx)
        case .wish(let id, let state): try wish(id, state, call, &tx)
        case .answer(let id, let step): try answer(id, step, call, body, &tx)
        case .claim: try claim(call, body, &tx)
        case .report(let task, let verb): try report(task, verb, call, body, &tasks, &tx)
        }
    }

    private static func shown(_ name: String, _ workflow: Workflow) -> JSONValue {
        guard case .object(let members) = workflow.definition else { return workflow.definition }
        return .object([("name", .string(name))] + members.filter { $0.key != "name" })
    }

    /// Begins an execution of a workflow that is known by its name, or of one that the request brings.
    private mutating func start(
        _ name: String, bringing definition: JSONValue? = nil, _ call: Call, _ body: RequestBody,
        _ tx: inout Transaction
    ) throws(NodeError) -> String {
        let author = Author(tx.caller, tx)
        let (version, workflow): (String, Workflow)
        if let definition {
            workflow = try Workflow(definition)
            version = workflow.version
        } else {
            (version, workflow) = try self.workflow(name, tx)
        }
        let given = try body.text("id", limit: 256)
        guard given.map({ $0.utf8.allSatisfy { $0 > 0x20 && $0 < 0x7f && !":/".utf8.contains($0) } }) ?? true else {
            throw .invalid(field: "id", "expected characters without spaces, : and /")
        }
        guard given.flatMap({ UUID($0) })?.isComputed != true else {
            throw .invalid(
                field: "id", "UUIDs of version 8 are reserved for children and scheduled runs; choose another id")
        }
        let id = given ?? tx.newID().text
        let terms = ExecutionTerms(
            workflow: name, version: version, input: body["input"] ?? .null,
            by: tx.caller.agent ?? tx.caller.subject ?? "", author: author,
            definers: [definition == nil ? Self.definer(of: name, tx) : author], definition: definition)
        // The response shows the execution, so a caller who could not read it must not start it.
        try tx.check(.read, .task, name)
        try mandate(of: terms, tx).check(workflow, tx)
        if tx.documents.exists(DocumentKind.execution.name(id)) {
            guard let known = try? execution(id, for: tx.caller, tx), known.terms.workflow == name,
                known.terms.input.means(terms.input),
                definition == nil || known.terms.version == version
            else {
                throw .conflict("execution \(id.shown) exists with another workflow or input; choose another id")
            }
            return id
        }
        try begin(id, terms, &tx)
        return id
    }

    /// Writes a new execution. `fields` are further fields of its document.
    @discardableResult
    mutating func begin(
        _ id: String, _ terms: ExecutionTerms, fields: [DocumentMap.Change] = [], _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        do throws(NodeError) { try checkRoom(for: terms.author, isNew: true, tx) } catch {
            counters.refused += 1
            throw error
        }
        let text = terms.json.encoded()
        guard Meter.steps(toParse: text.span.bytes) <= Execution.maximumWeight * 9 / 10 else {
            throw NodeError(status: 413, message: "the input has more than 400,000 values; pass a reference instead")
        }
        let stamp = try tx.create(
            DocumentKind.execution.name(id), [.set(field: ExecutionField.terms, value: text)] + fields)
        counters.started += 1
        publish("started", id, terms, [("by", .string(terms.by))], &tx)
        return stamp
    }

    /// Refuses more data for the executions under way. An author who is no operator may use half of their room.
    func checkRoom(for author: Author, isNew: Bool, _ tx: borrowing Transaction) throws(NodeError) {
        let limit = tx.settings.documentsBytes / Self.documentsShare
        let own = author.account.flatMap { index.running[$0] } ?? (0, 0)
        guard !isNew || index.runningCount < Self.maximumExecutions else {
            throw NodeError(
                status: 507,
                message: "\(index.runningCount) executions are under way, which is the most; try again later")
        }
        // Those under way get more, so that they can end.
        guard index.runningBytes < (isNew ? limit : 2 * limit) else {
            throw NodeError(
                status: 507, message: "executions under way take the memory that there is for them; try again later")
        }
        guard own.bytes < (isNew ? limit / 2 : limit / 4 * 3), !isNew || own.count < Self.maximumExecutions / 2 else {
            throw NodeError(
                status: 507,
                message:
                    "the executions of \(author.name.shown) take its share of the memory for executions; wait until "
                    + "some end, or cancel some")
        }
    }

    func publish(
        _ type: String, _ id: String, _ terms: ExecutionTerms, _ fields: [(key: String, value: JSONValue)],
        _ tx: inout Transaction
    ) {
        let fields = [("executionId", .string(id)), ("workflowName", .string(terms.workflow))] + fields
        do throws(NodeError) {
            try tx.publish(
                topic: "\(Self.executionTopic)\(terms.workflow).\(id)", type, source: tx.settings.name,
                correlation: id, fields)
        } catch {
            tx.log(.warning, "execution \(id.shown): \(type) is not published: \(error.message)")
        }
    }

    /// An execution, if the reader has the grant `read task` for its workflow.
    mutating func execution(_ id: String, for reader: Caller, _ tx: borrowing Transaction) throws(NodeError) -> Execution
    {
        let name = DocumentKind.execution.name(id)
        let version = tx.documents.version(of: name)
        let known = version.flatMap { decoded[name, $0] }
        guard let created = tx.documents.created(name),
            let terms = known?.terms
                ?? tx.documents.value(of: ExecutionField.terms, in: name).flatMap({
                    tx.meter.parse($0.span.bytes)
                })
                .flatMap({ ExecutionTerms($0) })
        else {
            throw .notFound(
                "unknown execution \(id.shown); if it began at another node, send that answer's Hypha-Clock along")
        }
        guard reader.may(.read, .task, terms.workflow) else {
            throw NodeError(status: 403, message: "this needs the grant `read task \(terms.workflow.shown)`")
        }
        if let known { return known }
        let fields = tx.documents.fields(of: name)
        let execution = Execution(id, terms, try workflow(of: terms, tx), created: created, fields)
        tx.meter.charge(steps: execution.weight + execution.foldSteps + 10 * execution.steps.count)
        if let version { decoded.note(name, version, execution, bytes: execution.byteCount) }
        return execution
    }

    private mutating func wish(
        _ id: String, _ state: Execution.Status, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        let known = try execution(id, for: tx.caller, tx)
        try tx.check(.write, .task, known.terms.workflow)
        guard known.end == nil else { throw .conflict("execution \(id.shown) is \(known.status.rawValue)") }
        let by = tx.caller.agent ?? tx.caller.subject ?? tx.settings.name
        let stamp = try tx.put(
            DocumentKind.execution.name(id),
            [
                .set(
                    field: ExecutionField.own(ExecutionField.wish, nil, tx),
                    value: JSONValue.object([("state", .string(state.rawValue)), ("by", .string(by))]).encoded())
            ])
        reaction.reply(
            call.id, Reply(status: 200, stamp: stamp), view(of: try execution(id, for: tx.caller, tx), tx))
    }

    private mutating func answer(
        _ id: String, _ step: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let (known, body) = (try execution(id, for: tx.caller, tx), try RequestBody(bytes))
        try tx.cluster.checkWritable()
        try tx.check(.write, .task, known.terms.workflow)
        guard let part = known.part(step), case .approval(_, let approvers, _, _) = known.work(part) else {
            throw .notFound("execution \(id.shown) asks nobody in a step \(step.shown)")
        }
        let agent = try tx.caller.agent(or: try body.text("agent_id"), "agent_id") ?? tx.caller.subject ?? ""
        // A caller who may act as no agent is not the agent of its name.
        // A Soorma tenant chooses the names of its principals, and could choose an approver's.
        guard Access.principal(of: tx.caller, tx) == nil else {
            throw NodeError(
                status: 403, message: "a token of Soorma's identity service cannot approve; use one from an operator")
        }
        try Self.check(
            tx.caller, as: tx.caller.may(.act, .agent, agent) ? agent : "", mayApprove: approvers, known.terms)
        guard let isApproved = try body.bool("approved") else {
            throw .invalid(field: "approved", "required, true or false")
        }
        let value = JSONValue.object([
            ("approved", .bool(isApproved)), ("by", .string(agent)), ("data", body["data"] ?? .null),
        ])
        if let said = known.result(part.name)?.value {
            guard said["approved"] == value["approved"] else {
                let by = said["by"]?.string.map { $0.isEmpty ? "an operator" : $0.shown } ?? "the timeout"
                throw .conflict("\(by) has answered already, and otherwise")
            }
        } else {
            guard known.open.contains(where: { $0.name == step }) else {
                throw .conflict("execution \(id.shown) does not wait for an answer in \(step.shown) now")
            }
            let token = known.claim(step)?.token ?? FencingToken.next(after: nil, by: tx.cluster.me)
            try put(
                PartResult(token: token, agent: agent, value: value), step, known, &tx)
        }
        reaction.reply(call.id, view(of: try execution(id, for: tx.caller, tx), tx))
    }

    private mutating func list(
        _ workflow: String?, _ status: String?, _ before: String?, _ limit: Int, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        let wanted = status.flatMap { Execution.Status(rawValue: $0) }
        if let status, wanted == nil {
            throw .badQuery(
                "status",
                "expected one of \(Execution.Status.allCases.map(\.rawValue).joined(separator: ", ")), found \(status.shown)"
            )
        }
        let end = before.flatMap {
            index.all[Array($0.utf8)]?.created ?? HybridTimestamp(stampOrTime: $0, tx.documents.leads)
        }
        if before != nil, end == nil { throw .badQuery("before", "expected the id of an execution, a stamp or a time") }
        let found = index.all.newest(limit, before: end) { entry in
            wanted.map { $0 == entry.status } ?? true && workflow.map { $0.isSame(as: entry.workflow) } ?? true
                && tx.may(.read, .task, entry.workflow)
        }
        page(found, call, &tx) { workflows, id, engine in
            guard let execution = try? workflows.execution(id, for: tx.caller, tx) else { return nil }
            return workflows.view(of: execution, tx, isShort: true)
        }
    }

    /// Responds with one item for each execution. If the meter ends the list early, `Hypha-More` has the value of
    /// `before` for the next page.
    mutating func page(
        _ keys: [[UInt8]], _ call: Call, _ tx: inout Transaction,
        item: (inout Workflows, _ id: String, borrowing Engine) -> JSONValue?
    ) {
        var last: [UInt8]?
        let created = index.all
        reaction.reply(call.id, list: keys, within: tx.meter) { key, out in
            last = key
            guard let value = item(&self, String(decoding: key, as: UTF8.self), tx) else { return false }
            out += value.encoded()
            return true
        } cut: { reply in
            reply.more = last.flatMap { created[$0]?.created }
        }
    }

    // MARK: - Waiting

    private mutating func wait(
        for id: String, _ call: Call, ms: Int, _ tx: inout Transaction
    ) throws(NodeError) {
        let known = try execution(id, for: tx.caller, tx)
        guard known.end == nil, ms > 0 else {
            return reaction.reply(
                call.id, Reply(status: known.end == nil ? 202 : 200, stamp: known.created),
                view(of: known, tx))
        }
        try waits.add(call.id, for: .end(id), until: tx.now.advanced(milliseconds: UInt64(ms)))
    }

    /// Forgets executions that have ended, the oldest first, when all take too much memory. Each node does so for those that it
    /// decides about.
    private mutating func forgetOldest(_ tx: inout Transaction) {
        let excess = index.bytes - tx.settings.documentsBytes / Self.documentsShare
        guard excess > 0, tx.cluster.canDecide else { return }
        // Removing one is a change, which leads here again.
        for key in index.oldestEnded(min(excess, 1 << 20)) {
            let name = DocumentKind.execution.name(String(decoding: key, as: UTF8.self))
            guard let preferred = tx.documents.created(name)?.replica,
                tx.cluster.coordinator(of: Array(name.utf8), preferred: preferred) == tx.cluster.me,
                (try? tx.cluster.forgetFinished(name)) != nil
            else { continue }
            counters.dropped += 1
        }
    }

    /// Answers a request that has waited for an execution.
    private mutating func respond(
        to request: RequestID, with id: String, _ tx: inout Transaction
    ) {
        do throws(NodeError) {
            let known = try execution(id, for: tx.caller(of: request), tx)
            reaction.reply(request, Reply(status: known.end == nil ? 202 : 200), view(of: known, tx))
            tx.complete(request, isWritten: false)
        } catch {
            tx.refuseDeferred(request, error)
        }
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds {
        listening.isEmpty && expiredWaits.isEmpty && watchers.isEmpty && sent.isEmpty ? [] : .bus
    }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        documents.note(change)
        schedules.note(change)
        if authors.note(change) {
            documents.noteLive()
            schedules.noteLive()
        }
        switch change {
        case .everything:
            (index, expiredWaits) = (ExecutionIndex(), ExpiredWaits())
            parsed = ParsedWorkflows()
            decoded.removeAll()
        case .event(let event):
            let topic = tx.events.read(at: event.position, for: .node) {
                JSONText.text(canonical: $0.extracting(event.view.address))
            }
            guard let topic else { break }
            if !watchers.isEmpty, topic.hasPrefix(Self.executionTopic) || topic.hasPrefix(Self.logTopic) {
                news.append(event.position)
            }
            if !sent.isEmpty, topic.hasPrefix("tasks."), topic.hasSuffix(".input") { inputs.append(event.position) }
            if !expiredWaits.isEmpty {
                let atMs = tx.wallMs(of: tx.events.stamp(at: event.position))
                for key in expiredWaits.executions(on: topic, atMs: atMs) { documents.note(key) }
            }
            if topic == Self.answerTopic, listening[topic] != nil {
                // Many executions may wait for answers, and each answer names its own.
                let task = tx.events.read(at: event.position, for: .node) {
                    JSONText.text(canonical: $0.extracting(event.view.correlation))
                }
                if let id = task?.prefix(while: { $0 != ":" }) { documents.note(Array(id.utf8)) }
            } else {
                for key in listening[topic] ?? [] { documents.note(key) }
            }
        case .document(.schedule, let key):
            // Runs that this node began after the deletion have to be cancelled.
            let name = DocumentKind.schedule.name(String(decoding: key, as: UTF8.self))
            if !tx.documents.exists(name) { documents.noteLive() }
        case .document: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        documents.note(occurrence)
        schedules.note(occurrence)
        switch occurrence {
        // A link may show that a peer has restarted, and has lost its agents.
        case .opened, .consumersChanged, .linked: workers.noteChange()
        case .membersChanged:
            workers.noteChange()
            // This node may decide about them now.
            if workers.count > 0 { for key in open { posted.note(key) } }
        case .closed(let session, _):
            (sent[session], watchers[session]) = (nil, nil)
            workers.noteChange()
        case .closing(let id): waits.hurry(id, tx.now)
        case .abandoned(let id): forget(id, &tx)
        case .stopping(let why):
            for (id, awaited) in waits.takeAll() {
                if awaited == .work { closePoll(id, &tx) }
                tx.refuseDeferred(
                    id, NodeError(status: 503, message: "\(why); what was asked for goes on: ask another node"))
            }
        default: break
        }
    }

    private mutating func forget(_ id: RequestID, _ tx: inout Transaction) {
        if waits.remove(id) == .work { closePoll(id, &tx) }
    }

    private mutating func closePoll(_ id: RequestID, _ tx: inout Transaction) {
        missed.insert(id)
        tx.clients.presence.close(Workers.poll(id))
        workers.noteChange()
    }

    package mutating func advance(_ tx: inout Transaction) {
        for key in workers.refresh(tx.now) { goOn(key) }
        while let (key, dueMs) = schedules.next(tx) { checkSchedule(key, dueMs, &tx) }
        while let (key, dueMs) = documents.next(tx) { check(key, dueMs, &tx) }
        if !news.isEmpty { tellWatchers(&tx) }
        if !inputs.isEmpty { deliverInputs(&tx) }
        if !outputs.isEmpty { flushOutputs(&tx) }
        answerPolls(&tx)
        forgetOldest(&tx)
        while let (id, awaited) = waits.nextLate(tx.now, tx.meter) {
            switch awaited {
            case .end(let execution): respond(to: id, with: execution, &tx)
            case .work: endPoll(id, [], &tx)
            }
        }
    }

    package var wake: Instant? {
        if !news.isEmpty || !inputs.isEmpty { return Instant(microseconds: 0) }
        let due = Instant.earliest(workers.wake, .earliest(absent.values.min(), outputs.values.map(\.due).min()))
        return .earliest(.earliest(documents.wake, schedules.wake), .earliest(.earliest(waits.wake, posted.wake), due))
    }

    // MARK: - Metrics

    package func measure(into out: inout MetricsWriter) {
        out.family("executions", .gauge, "Executions of workflows known, by what has become of them.")
        for status in Execution.Status.allCases { out.sample(["status": status.rawValue], index.all.count(of: status)) }
        out.gauge("executions_bytes", "Memory that executions take.", index.bytes)
        out.gauge("schedules", "Schedules whose next time this node awaits.", schedules.timedCount)
        out.gauge("workers", "Connections over which agents take work.", workers.count)
        out.gauge("executions_waiting", "Executions that wait for an agent with room.", workers.waitingCount)
        out.gauge("execution_watchers", "Clients that are told of executions and logs.", watchers.count)
        out.counter("executions_started_total", "Executions accepted here.", counters.started)
        out.counter("executions_ended_total", "Executions whose end this node decided.", counters.ended)
        out.counter("executions_refused_total", "Executions refused at the bound.", counters.refused)
        out.counter("executions_dropped_total", "Ended ones forgotten early, as memory was short.", counters.dropped)
        out.counter("parts_given_total", "Parts of executions given to agents by this node.", counters.given)
        out.counter("parts_lost_total", "Of them, those whose agent before was lost.", counters.lost)
    }
}
