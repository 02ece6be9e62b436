import Access
import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// The state of an execution: which steps are over, their inputs and outputs, and the parts that are to be done now.
///
/// It is a function of the document's fields (`ExecutionField`). So every node finds the same state, and a new
/// coordinator needs no handover. `update` applies the fields that have changed; for an element of a `for_each`, that
/// takes constant time.
struct Execution: Sendable {
    enum Status: String, CaseIterable, Sendable {
        case running, paused, completed, failed, cancelled
        var isFinal: Bool { self != .running && self != .paused }
    }

    enum StepStatus: String, CaseIterable, Sendable {
        case pending, running, waiting, completed, failed, skipped, cancelled
    }

    struct StepState: Sendable {
        /// `pending` until the step is over. `status(ofStep:)` has the finer status.
        var status = StepStatus.pending
        /// Whether its dependencies are over and its condition holds.
        var hasBegun = false
        var output = JSONValue.null
        var error: String?
        /// The kind of `error`, if the step has failed before it began.
        var code = WorkFailure.Code.failed
        /// For a failed `for_each`: the reason for each element that has failed, and null for the others.
        var errors: [JSONValue]?
        /// The failed steps that cause it to be skipped.
        var blockers: Set<Int> = []
        /// The failed steps whose handler is this step or one of its ancestors.
        var handled: Set<Int> = []
        /// The list of a `for_each`.
        var items: [JSONValue]?
        /// A hash of the request, its definition, its dependencies' outcomes and its list.
        var basis = Basis.start
        /// A hash of its results.
        var digest = Basis.start

        var isOver: Bool { status != .pending }
        var hasOutput: Bool { status == .completed || output != .null }
        /// Its basis and how it has ended.
        var course: Basis { basis.adding(status == .completed ? 1 : status == .failed ? 2 : isOver ? 3 : 0) }
    }

    /// A unit of work: a step, an element of its list, or the undo of either.
    struct Part: Comparable, Sendable {
        let name: String
        let step: Int
        /// The element of the step's list.
        var item: JSONValue?, index: Int?
        var isUndo = false
        /// For an open part: the agent or topic that its step names, and the correlation id that it waits for.
        var target: Name?
        var correlation: Name?
        /// The error in the template of its target or correlation id. The part then fails.
        var problem: String?
        /// The execution will not complete, but waits for this part: for its cleanup, or for a result to undo.
        var isDraining = false

        /// The undos of void work can mix a whole step with its elements. A tie would let nodes open different ones.
        static func < (a: Self, b: Self) -> Bool { (a.step, a.index ?? -1) < (b.step, b.index ?? -1) }
    }

    /// The final failure of a part.
    struct Failure {
        let reason: String
        let atMs: UInt64
        /// It follows from a timer or a child's ending, which a merge may overrule.
        let isProvisional: Bool
        /// Distinguishes it from an earlier failure of the same part that was overruled.
        let version: Int
    }

    /// The parts that may have changed since `takeChanges`.
    struct Changes: Sendable {
        /// Whether any open part may have changed too.
        var isWide = true
        var parts: Set<String> = []
        /// False if their functions have only recorded steps (`TaskRecord.onlyRecordsSteps`).
        var concernsTasks = true
    }

    /// The tasks of one part. There are several only if a merge has changed the part's basis.
    struct PartTasks: Sendable {
        var records: [Basis: TaskRecord] = [:]
        /// The basis that holds, and the result of its task.
        var basis: Basis?, result: PartResult?
    }

    /// The most steps of the `Meter` for parsing one execution: 16 MiB of text, or 500,000 values.
    static let maximumWeight = 1_000_000
    /// The weight of journals that does not count toward that, so that a function with a full journal can store its result.
    private static let journalAllowance = 750_000

    let id: Name
    private let boxedTerms: Box<ExecutionTerms>, boxedWorkflow: Box<Workflow>
    var terms: ExecutionTerms { boxedTerms.value }
    let parent: ExecutionIndex.ParentLink?
    let created: HybridTimestamp
    /// The wall time of `created`.
    let createdMs: UInt64
    var workflow: Workflow { boxedWorkflow.value }
    /// `ExecutionTerms.requestDigest`, combined with the incarnation.
    let requestDigest: Basis
    let incarnation: WorkIncarnation?
    let rounds: Rounds
    /// The key of the `ExecutionStart` that counts, and the other starts.
    let startKey: Name
    var lostStarts: [ExecutionStart] = []

    // The fields of the document. Decisions and results whose basis does not hold are void.
    var tasks: [String: PartTasks] = [:]
    var decisions: [String: [PartDecision]] = [:], voidDecisions: [String: [PartDecision]] = [:]
    var results: [String: [PartResult]] = [:], voidResults: [String: [PartResult]] = [:]
    /// By the names of their fields.
    private var wishes: [String: ExecutionWish] = [:]
    private var orphan = (isSet: false, stamp: HybridTimestamp.none, atMs: UInt64(0))
    /// By the names of their fields.
    private(set) var ends: [String: ExecutionEnd] = [:]
    var messages = MessageQueue()
    /// By `inboxPrefix`: the messages for other requests under its id, which no task receives.
    private(set) var otherInboxes: [String: MessageQueue] = [:]
    /// The parts whose journal has more than one line.
    var branchedParts: Set<String> = []
    /// The keys of the `Overruled` changes that a node has reported.
    private(set) var reported: Set<String> = []
    private(set) var hasUsage = false
    /// The parts that may have a `BugPause`.
    private(set) var everPaused: Set<String> = []
    /// The time of the last write, or the latest deadline of any wait if that is later.
    private(set) var activeUntilMs: UInt64 = 0
    /// The size of each field by the hash of its name, and their sums. The weight is in steps of the `Meter`.
    private var sizes: [UInt64: (bytes: Int32, weight: Int32)] = [:]
    private(set) var byteCount = 0, weight = 0
    private var journalWeight = 0

    // The state that `fold` derives from the fields.
    var steps: [StepState] = []
    /// The parts that are to be done or under way.
    var openParts: [String: Part] = [:]
    /// By step: the `for_each` lists and undos that are under way.
    var windows: [Int: Window] = [:]
    /// The earliest ending that follows from the merged results.
    var end: ExecutionEnd?
    /// The ending that the coordinator has to write; nil while parts are open.
    var outcome: ExecutionEnd?
    /// The output of its last step, or of each if there are several. Null unless all steps have succeeded.
    var finalOutput = JSONValue.null
    /// The status of the ending that counts, while that waits for the undo of a late result.
    var suspendedStatus: Status?
    /// Nil while it runs forward, and once it has completed.
    var reversal: Reversal?
    /// By the name of the undo: the void work that it reverses, instead of the result that counts.
    var voidUndos: [String: VoidWork] = [:]
    /// The undos that have to run more than once, because their part was finished on several bases.
    var repeatedUndos: Set<String> = []
    /// The waits for events that have timed out, with their deadlines.
    var expiredWaits: [(part: Part, untilMs: UInt64)] = []
    /// By part: the digest of the question of each approval step that has begun. See `bindApproval`.
    var questions: [String: Basis] = [:]
    var changes = Changes()

    init(
        _ id: Name, _ terms: ExecutionTerms, _ workflow: Workflow, created: HybridTimestamp,
        _ fields: [DocumentMap.Field], _ meter: Meter
    ) throws(NodeError) {
        (self.id, boxedWorkflow, self.created) = (id, Box(workflow), created)
        (createdMs, parent) = (fields.wallMs(of: created), ExecutionIndex.ParentLink(terms))
        let request = terms.requestDigest
        incarnation = try ExecutionField.incarnation.value(in: fields)
        rounds = try Rounds(in: fields, of: incarnation)
        boxedTerms = Box(terms.applying(rounds.replacements))
        requestDigest = request.adding(incarnation: incarnation)
        startKey = terms.startKey(withRequest: request)
        for field in fields { _ = try read(field, meter) }
        fold(meter)
        // `Tasks` has nothing to do about a finished task, unless both sides of a partition have decided about it.
        changes.parts = Set(
            tasks.filter { $0.value.records.values.contains { $0.claims.count > 1 || $0.results.count > 1 } }.keys)
    }

    /// Applies fields that are new or have new values, except those for which `mayChangeStart` is true.
    mutating func update(_ fields: [DocumentMap.Field], _ meter: Meter) throws(NodeError) {
        var (parts, isOnlyParts) = (Set<String>(), true)
        for field in fields {
            if let part = try read(field, meter) { parts.insert(part) } else { isOnlyParts = false }
        }
        changes.parts.formUnion(parts)
        if !isOnlyParts || !advanceWindows(after: parts, meter) { fold(meter) }
        followReceivers(parts)
        if !fields.allSatisfy(onlyRecordsSteps) { changes.concernsTasks = true }
    }

    private func onlyRecordsSteps(_ field: DocumentMap.Field) -> Bool {
        guard let (part, basis, name) = ExecutionField.splitTask(field.name) else { return false }
        return tasks[part]?.records[basis]?.onlyRecordsSteps(in: name) ?? false
    }

    mutating func takeChanges() -> Changes { exchange(&changes, with: Changes(isWide: false, concernsTasks: false)) }

    /// Stores a field, and returns the part that it is about.
    private mutating func read(_ field: DocumentMap.Field, _ meter: Meter) throws(NodeError) -> String? {
        func value<Value>(_ type: JSONType<Value>) throws(NodeError) -> Value {
            try type.read(stored: field.value, at: "\(field.name) of execution \(id.shown)")
        }
        let (name, steps) = (Array(field.name.utf8), Meter.steps(toParse: field.value.span.bytes))
        let old = sizes.updateValue(
            (Int32(name.count + field.value.count), Int32(steps)), forKey: XXH64.hash(name.span.bytes))
        byteCount += name.count + field.value.count - Int(old?.bytes ?? 0)
        weight += steps - Int(old?.weight ?? 0)
        meter.charge(steps: steps)
        activeUntilMs = max(activeUntilMs, field.wallMs)
        if let (part, basis, name) = ExecutionField.splitTask(field.name) {
            try tasks[part, default: PartTasks()].records[basis, default: TaskRecord()].read(field, named: name)
            if JournalCommit.isField(name) {
                journalWeight += steps - Int(old?.weight ?? 0)
                let hasBranches = tasks[part]?.records.values.contains { $0.journal.hasBranches } ?? false
                if hasBranches { branchedParts.insert(part) } else { branchedParts.remove(part) }
            }
            tasks[part]?.basis = nil
            hasUsage = hasUsage || tasks[part]?.records[basis]?.hasUsage == true
            if tasks[part]?.records[basis]?.hasPaused == true { everPaused.insert(part) }
            return part
        }
        if let rest = field.name.dropping(prefix: ExecutionField.inboxPrefix) {
            let prefix = ExecutionField.inboxPrefix + String(rest.prefix { $0 != "/" }) + "/"
            let name = field.name.dropping(bytes: prefix.utf8.count)
            if prefix == inboxPrefix {
                try messages.read(field, named: name)
            } else {
                try otherInboxes[prefix, default: MessageQueue()].read(field, named: name)
            }
        }
        if let key = field.name.dropping(prefix: Transaction.reportedPrefix) { reported.insert(key) }
        guard let (kind, writer, part) = ExecutionField.split(field.name) else { return nil }
        switch kind {
        case .claim:
            var decision = try value(PartDecision.jsonType)
            decision.node = writer
            activeUntilMs = max(activeUntilMs, decision.untilMs)
            let others = (decisions[part] ?? []) + (voidDecisions.removeValue(forKey: part) ?? [])
            decisions[part] = others.filter { $0.node != writer } + [decision]
            return part
        case .result:
            var result = try value(PartResult.jsonType)
            if let start = result.start, start != startKey { return nil }
            if isOutdated(result, of: part) { return part }
            (result.writer, result.stamp, result.atMs) = (writer, field.stamp, field.wallMs)
            let others = (results[part] ?? []) + (voidResults.removeValue(forKey: part) ?? [])
            results[part] = others.filter { $0.writer != writer } + [result]
            return part
        case .wish:
            var wish = try value(ExecutionWish.jsonType)
            (wish.stamp, wish.atMs) = (field.stamp, field.wallMs)
            let isOutdated = wish.state == .failed && wish.round < rounds.current
            if wish.incarnation == incarnation { wishes[field.name] = isOutdated ? nil : wish }
        case .orphan: if field.stamp > orphan.stamp { orphan = (try value(.bool), field.stamp, field.wallMs) }
        case .end:
            var end = try value(ExecutionEnd.jsonType)
            end.stamp = field.stamp
            if end.status != .completed, end.round < rounds.current { return nil }
            if end.incarnation == incarnation { ends[field.name] = end }
        }
        return nil
    }

    // MARK: - The whole execution

    var title: Name { terms.title(workflow) }

    /// The first request to cancel it. The state `failed` means that its deadline has passed instead.
    var cancellation: ExecutionWish? { wishes.values.filter(\.state.isFinal).min { $0.stamp < $1.stamp } }

    /// Whether a cancellation was forced.
    var skipsCleanup: Bool { wishes.values.contains { $0.forcedBy != nil } }
    var forcedBy: [Author] { wishes.values.sorted { $0.stamp < $1.stamp }.compactMap(\.forcedBy) }

    var latestWish: ExecutionWish? { wishes.values.max { $0.stamp < $1.stamp } }

    var status: Status {
        if let end { return end.status }
        return isPausedOnRequest || everPaused.contains { bugPause(of: $0) != nil } ? .paused : .running
    }

    /// Whether a client has paused all its steps. A bug pauses only one.
    var isPausedOnRequest: Bool { end == nil && !isCancelled && latestWish?.state == .paused }

    /// Its parent has stopped waiting for it, or started it on a basis that no longer holds. It is cancelled for as long
    /// as that is so, unless it has completed.
    var isOrphan: Bool { orphan.isSet }
    var orphanedMs: UInt64? { orphan.isSet ? orphan.atMs : nil }
    var hasEverEnded: Bool { !ends.isEmpty || rounds.current > 0 }

    /// Null unless it has completed, or is about to.
    var output: JSONValue { (end ?? outcome)?.status == .completed ? finalOutput : .null }

    /// A hash of its ending, by which a parent notices a change; nil while it runs.
    var ending: Basis? {
        guard let end else { return nil }
        guard end.status == .completed else { return Basis(digesting: .optional(end.error)) }
        return steps.prefix(workflow.ownStepCount).reduce(.start) { $0.adding($1.digest) }
    }

    // MARK: - Parts

    /// The open parts, in the order of the definition.
    var open: [Part] { openParts.values.sorted() }

    var begunParts: Set<String> {
        Set(decisions.keys).union(results.keys).union(tasks.keys)
    }

    /// The record of a part's task; nil if nothing was written about it on the basis that holds.
    func task(_ part: String) -> TaskRecord? { tasks[part].flatMap { all in all.basis.flatMap { all.records[$0] } } }

    /// The bases that do not hold on which an agent was given a token for a part, in a fixed order.
    func voidBases(of part: String, _ agent: Name, _ token: FencingToken) -> [Basis] {
        let current: Basis? = basis(ofPart: part)
        var found: [Basis] = []
        for (other, record) in tasks[part]?.records ?? [:] where other != current {
            if record.attempts.contains(where: { $0.covers(agent, token) }) { found.append(other) }
        }
        return found.sorted { $0.text < $1.text }
    }

    /// The decision about a part that counts. A provisional one is ignored if there is a higher revision. Of the
    /// others, a failure is final, and otherwise the highest token counts.
    func decision(_ part: String) -> PartDecision? {
        let all = currentDecisions(part) ?? []
        guard all.count > 1 else { return all.first }
        let revision = revision(part)
        let standing = all.filter { !$0.isProvisional || $0.revision >= revision }
        return standing.filter { $0.state == .failed }.highest ?? standing.highest
    }

    func revision(_ part: String) -> Int { decisions[part]?.lazy.map(\.revision).max() ?? 0 }

    /// The result of a part, on the basis that holds.
    func result(_ part: String) -> PartResult? {
        results[part]?.counting(revision: revision(part)) ?? tasks[part]?.result
    }

    /// Nil unless the part has ended without a result.
    func failure(_ part: String) -> Failure? {
        guard result(part) == nil else { return nil }
        if let claim = task(part)?.failure, task(part)?.round ?? 0 >= round(ofPart: part) {
            if claim.cleanup != nil, task(part)?.isCancelledByExecution == true { return nil }
            return Failure(
                reason: claim.reason ?? "failed", atMs: claim.atMs, isProvisional: !claim.isFinal && claim.attempt > 0,
                version: claim.attempt)
        }
        guard let decision = decision(part), decision.state == .failed else { return nil }
        return Failure(
            reason: decision.reason ?? "failed", atMs: decision.atMs, isProvisional: decision.isProvisional,
            version: decision.revision)
    }

    func isOver(_ part: String) -> Bool { result(part) != nil || failure(part) != nil }

    /// Whether an agent or a child works on a part now.
    func isRunning(_ part: String) -> Bool {
        result(part) == nil && (task(part)?.claimed?.isGranted ?? (decision(part)?.state == .running))
    }

    /// The basis of a part's task, decisions, results and child. An undo has that of the work that it reverses.
    func basis(_ part: Part) -> Basis { basis(ofPart: part.name, step: part.step) }

    func basis(ofPart name: String) -> Basis? { parse(name).map { basis(ofPart: name, step: $0.step) } }

    func basis(ofPart name: String, step at: Int) -> Basis { voidUndos[name]?.basis ?? steps[at].basis }

    /// Parses `[undo.]STEP[.INDEX]`.
    func parse(_ part: String) -> (step: Int, isUndo: Bool, index: Int?)? {
        guard part.utf8.contains(UInt8(ascii: ".")) else { return workflow.numbers[part].map { ($0, false, nil) } }
        var words = part.utf8.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false).map {
            String(decoding: $0, as: UTF8.self)
        }
        let index = words.last.flatMap { Int($0) }
        if index != nil { words.removeLast() }
        guard words.count == 1 || words.count == 2 && words[0] == "undo",
            let step = workflow.numbers[words[words.count - 1]]
        else { return nil }
        return (step, words.count == 2, index)
    }

    /// The part with this name, without its target; nil if the definition or the step's list has none.
    func part(_ name: String) -> Part? {
        if let void = voidUndos[name] { return part(ofStep: void.step, index: void.index, isUndo: true) }
        guard let (at, isUndo, index) = parse(name), (index == nil) == (workflow.steps[at].forEach == nil),
            index.map({ steps[at].items?.indices.contains($0) == true }) ?? true
        else { return nil }
        let part = part(ofStep: at, index: index, isUndo: isUndo)
        return part.name == name ? part : nil
    }

    func part(ofStep at: Int, index: Int?, isUndo: Bool = false) -> Part {
        let name = (isUndo ? "undo." : "") + workflow.steps[at].id + (index.map { ".\($0)" } ?? "")
        let item = if let void = voidUndos[name] { void.item } else { index.flatMap { steps[at].items?[$0] } }
        return Part(name: name, step: at, item: item, index: index, isUndo: isUndo)
    }

    /// The parts of a step that has begun.
    func parts(ofStep at: Int) -> [Part] {
        guard let items = steps[at].items else { return [part(ofStep: at, index: nil)] }
        return items.indices.map { part(ofStep: at, index: $0) }
    }

    func needs(_ child: Name, _ link: ExecutionIndex.ParentLink) -> Bool {
        guard let call = link.call else { return needsChild(for: link.part, basis: link.basis) }
        return CallingTask(part: link.part, of: self).needs(child, call)
    }

    /// Whether the execution still leads to a child that it has started.
    func needsChild(for part: String, basis: Basis) -> Bool {
        guard let (at, isUndo, _) = parse(part) else { return false }
        // An undo that has begun is never taken back.
        guard !isUndo else { return true }
        if workflow.isLost(at) { return false }
        guard steps[at].basis == basis else { return false }
        switch reversal {
        case .cancelled, .expired, .orphaned: return false
        case nil where end?.isAbort != true: return true
        // After a failure, a child that still runs is needed only if its result has to be undone.
        case .stepFailed, .undoBegun, nil: return isOver(part) || workflow.steps[at].undo != nil && isRunning(part)
        }
    }

    /// The `ending` of the child from which a part has its outcome.
    func copiedEnding(_ part: String) -> Basis? { result(part).map(\.childEnding) ?? decision(part)?.childEnding }

    /// The model calls of all attempts at a part.
    func usage(_ part: String) -> [Usage] { hasUsage ? task(part)?.attempts.flatMap(\.usage) ?? [] : [] }

    /// The agent that has done a part, or held it last.
    func agent(_ part: String) -> Name? { result(part)?.agent ?? task(part)?.decision?.agent }

    /// When the latest attempt at a part began; nil if there is none.
    func startMs(_ part: String) -> UInt64? {
        task(part).flatMap { $0.result?.startedMs ?? $0.attempts.last?.startedMs } ?? decision(part)?.atMs
    }

    // MARK: - Expressions

    func scope(ofStep at: Int, _ fuel: Fuel) -> Scope { scope(Part(name: "", step: at), fuel) }

    /// The names that the expressions of a part can use. In the undo of an element, the step's output is that of the
    /// element.
    func scope(_ part: Part, _ fuel: Fuel) -> Scope {
        let undone =
            part.isUndo
            ? voidUndos[part.name]?.value ?? resultToUndo(part.name.dropping(bytes: "undo.".utf8.count)) : nil
        return Scope(fuel: fuel) { [self] name in
            switch name {
            case "input": return terms.input
            case "item": return part.item
            case "index": return part.index.map { .number($0) }
            case "execution":
                return .members([
                    "id": .name(id), "workflow": .name(terms.workflow),
                    "scheduled_at": terms.schedule.map { _ in .time(terms.scheduledMs) },
                ])
            case "previous_steps":
                let earlier = workflow.ancestors(of: part.step)
                try? fuel.spend(steps: earlier.reduce(0) { $0 + 1 + workflow.steps[$1].dependsOn.count })
                return .object(earlier.filter { steps[$0].hasOutput }.map { (workflow.steps[$0].id, steps[$0].output) })
            default: break
            }
            guard let at = workflow.numbers[name] else { return nil }
            var step = steps[at]
            if let undone, at == part.step {
                step.output = undone
            } else if workflow.isLost(part.step), !step.hasOutput {
                step.output = resultToUndo(name) ?? voidResults(of: name, step: at).first?.value ?? .null
            } else if voidUndos[part.name] != nil, !step.hasOutput {
                // Void work may have followed other void work.
                step.output = voidResults(of: name, step: at).first?.value ?? .null
            }
            var members: [(key: String, value: JSONValue)] = [
                ("output", step.output), ("status", .string(step.status.rawValue)),
                ("success", .bool(step.status == .completed)), ("error", .optional(step.error)),
            ]
            if workflow.steps[at].forEach != nil { members.append(("errors", step.errors.map { .array($0) } ?? .null)) }
            if workflow.steps[at].work.isTask, workflow.steps[at].forEach == nil {
                let result = result(name)
                members += [
                    ("result_parts", (result?.parts ?? []).json), ("result_metadata", result?.metadata ?? .null),
                ]
            }
            // `write.text` is short for `write.output.text`.
            if case .object(let inner) = step.output, !step.output.isBlobReference {
                members = inner.filter { member in !members.contains { $0.key == member.key } } + members
            }
            return .object(members)
        }
    }

    /// A part with its target and correlation id.
    func named(_ part: Part, _ fuel: Fuel) -> Part {
        func text(_ template: Template?) throws(NodeError) -> Name? {
            guard let template else { return nil }
            if let constant = template.constant { return Name(constant) }
            try template.checkIsName(in: scope(part, fuel))
            let value = try template.render(in: scope(part, fuel), limit: 2 * Name.maximumBytes)
            guard value.string?.isEmpty == false || value.double != nil else {
                throw .evaluation("expected a non-empty string or a number as a name or id, found \(value.phrase)")
            }
            return Name(value.plain)
        }
        func wildcards(in text: String) -> Int { text.utf8.count { "*>".utf8.contains($0) } }
        var named = part
        do throws(NodeError) {
            named.target = try text(work(part).target)
            guard case .event(let topic, let correlation, _) = work(part), let target = named.target else {
                return named
            }
            // Data must not widen a wait to the events of others.
            guard AddressPattern(target.canonical) != nil,
                wildcards(in: target.text) == wildcards(in: topic.literalText)
            else {
                throw .evaluation("\(target.shown) is not a topic, or an expression has added a wildcard to it")
            }
            named.correlation = try text(correlation)
        } catch {
            named.problem = error.message
        }
        return named
    }

    /// - Throws: 400 if an expression fails, and 422 if the input is too large or takes too much work.
    func input(_ part: Part, _ meter: Meter) throws(NodeError) -> JSONValue {
        let step = workflow.steps[part.step]
        return try render(part.isUndo ? step.undo?.input ?? .constant(.null) : step.input, for: part, meter)
    }

    /// Renders a template of a part. The meter is charged for that, and for encoding the value.
    func render(
        _ template: Template, for part: Part, limit: Int = Fuel.maximumBytes, _ meter: Meter
    ) throws(NodeError) -> JSONValue {
        let fuel = Fuel()
        defer { meter.charge(steps: 2 * fuel.used) }
        return try template.render(in: scope(part, fuel), limit: limit)
    }

    /// Refuses a value that would make the execution too large to read in one turn.
    ///
    /// - Parameter added: The weight of other values that are about to be written.
    func checkCapacity(for value: [UInt8], added: Int = 0) throws(NodeError) {
        let weight = weight - min(journalWeight, Self.journalAllowance)
        guard weight + added + Meter.steps(toParse: value.span.bytes) > Self.maximumWeight else { return }
        throw NodeError(
            .tooLarge,
            "execution \(id.shown) would hold more than 16 MiB or 500,000 values; upload large results as blobs "
                + "and pass a reference")
    }

    /// Whether an open part has asked for an approval.
    func asks(_ part: Part) -> Bool { if case .approval = work(part) { decision(part.name) != nil } else { false } }

    func work(_ part: Part) -> Step.Work {
        let step = workflow.steps[part.step]
        return part.isUndo ? step.undo?.work ?? step.work : step.work
    }
}
