import CRDT
import Engine
import JSON
import Kit
import Spending

/// An execution as a document says, and what follows from that: which steps are over, what each is given, and what comes next. A fold, so
/// every node finds the same, and whoever takes over needs no hand-over.
struct Execution: Sendable {
    enum Status: String, CaseIterable, Sendable {
        case running, paused, completed, failed, cancelled
        var isFinal: Bool { self != .running && self != .paused }
    }

    enum StepStatus: String, CaseIterable, Sendable { case pending, running, waiting, completed, failed, skipped }

    struct StepView: Sendable {
        var status = StepStatus.pending
        var output = JSONValue.null
        var error: String?
        /// For a failed `for_each`: the reason for each element that has failed, and null for the others.
        var errors: [JSONValue]?
        /// The failed steps that cause it to be skipped.
        var blockers: Set<Int> = []
        /// The failed steps whose handler is this step or one of its ancestors.
        var handled: Set<Int> = []
        /// Its parts that are not over, in order.
        var open: [Part] = []
        /// The list for whose elements it is done; nil without one.
        var items: [JSONValue]?
        /// How the steps before it have ended, and its list.
        var basis = Basis.start
        /// A hash of its results.
        var digest = Basis.start

        var isOver: Bool { status == .completed || status == .failed || status == .skipped }
        var hasOutput: Bool { status == .completed || output != .null }
        /// Its basis and how it has ended.
        var course: Basis { basis.adding(status == .completed ? 1 : status == .failed ? 2 : isOver ? 3 : 0) }
    }

    /// Something to be done now, or under way.
    struct Part: Sendable {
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
        /// The execution will not complete, but waits for this attempt, because its result would have to be undone.
        var isDraining = false
    }

    /// The most steps of the `Meter` for parsing one execution: 16 MiB of text, or 500,000 values.
    static let maximumWeight = 1_000_000

    let id: Name
    let terms: ExecutionTerms
    let created: HybridTimestamp
    /// The wall time of `created`.
    let createdMs: UInt64
    let workflow: Workflow
    /// The claims and results of each part whose basis holds, and the others.
    private(set) var claims: [String: [PartClaim]] = [:]
    private(set) var results: [String: [PartResult]] = [:]
    private(set) var voidClaims: [String: [PartClaim]] = [:]
    private var voidResults: [String: [PartResult]] = [:]
    /// What models were asked for each part, as gateways say.
    private(set) var usages: [String: [Usage]] = [:]
    /// What agents noted for the next attempt.
    private var notes: [String: [(value: JSONValue, basis: Basis?, stamp: HybridTimestamp)]] = [:]
    /// The state `failed` means that the deadline has passed.
    private var wish: (state: Status, by: Name, stamp: HybridTimestamp, atMs: UInt64)?
    private var orphan = (isSet: false, stamp: HybridTimestamp.none, atMs: UInt64(0))
    /// All endings that nodes have written, and the earliest one that follows from the merged results.
    private var ends: [ExecutionEnd] = []
    private(set) var end: ExecutionEnd?
    /// The output of its last step, or of each if there are several. Null unless all steps have succeeded.
    private var finalOutput = JSONValue.null
    /// The first failure of a step that fails the execution.
    private(set) var cause: Basis?
    /// The waits for events that have timed out, with their deadlines.
    private(set) var expiredWaits: [(part: Part, untilMs: UInt64)] = []
    private(set) var updatedMs: UInt64
    let byteCount: Int
    /// The steps of the `Meter` that parsing its document takes, and those that its expressions took.
    let weight: Int
    private(set) var foldSteps = 0
    private(set) var steps: [StepView]
    /// Parts that are to be done or under way, in order.
    private(set) var open: [Part] = []
    /// What the execution comes to if it ends now; nil while something is to be done.
    private(set) var outcome: ExecutionEnd?

    init(
        _ id: Name, _ terms: ExecutionTerms, _ workflow: Workflow, created: HybridTimestamp,
        _ fields: [DocumentMap.Field]
    ) throws(NodeError) {
        (self.id, self.terms, self.workflow, self.created) = (id, terms, workflow, created)
        createdMs = fields.wallMs(of: created)
        (updatedMs, byteCount, weight) = (createdMs, fields.byteCount, fields.parseSteps)
        steps = .init(repeating: StepView(), count: workflow.steps.count)
        for field in fields where field.name != ExecutionField.terms {
            func read<Value>(_ type: JSONType<Value>) throws(NodeError) -> Value {
                try type.read(stored: field.value, at: "\(field.name) of execution \(id.shown)")
            }
            updatedMs = max(updatedMs, field.wallMs)
            guard let (kind, node, part) = ExecutionField.split(field.name) else { continue }
            switch kind {
            case .claim:
                var claim = try read(PartClaim.jsonType)
                claim.node = node
                claims[part, default: []].append(claim)
            case .result:
                var result = try read(PartResult.jsonType)
                (result.stamp, result.atMs) = (field.stamp, field.wallMs)
                results[part, default: []].append(result)
            case .usage: usages[part, default: []] += try read([Usage].jsonType)
            case .note:
                let note = try read(PartNote.jsonType)
                notes[part, default: []].append((note.value, note.basis, field.stamp))
            case .wish:
                let other = try read(ExecutionWish.jsonType)
                // A cancellation outranks a later pause or resumption from the other side of a partition.
                let rank = (other.state.isFinal ? 1 : 0, field.stamp)
                if rank > (cancellation != nil ? 1 : 0, wish?.stamp ?? .none) {
                    wish = (other.state, other.by, field.stamp, field.wallMs)
                }
            case .orphan: if field.stamp > orphan.stamp { orphan = (try read(.bool), field.stamp, field.wallMs) }
            case .end:
                var end = try read(ExecutionEnd.jsonType)
                end.stamp = field.stamp
                ends.append(end)
            }
        }
        fold()
    }

    var status: Status { end?.status ?? (wish?.state == .paused ? .paused : .running) }

    private var cancellation: (by: Name, stamp: HybridTimestamp)? {
        wish.flatMap { $0.state.isFinal ? ($0.by, $0.stamp) : nil }
    }

    /// When it was cancelled, or its deadline took effect.
    var cancelledMs: UInt64? { wish.flatMap { $0.state.isFinal ? $0.atMs : nil } ?? (isOrphan ? orphan.atMs : nil) }

    /// The time by which it must end; nil if there is none, or if it is ending already.
    var deadlineMs: UInt64? { isCancelled || cause != nil ? nil : terms.timeoutMs.map { createdMs + $0 } }

    /// Its parent started it on a basis that no longer holds. It is cancelled for as long as that is so.
    var isOrphan: Bool { orphan.isSet }
    var isCancelled: Bool { cancellation != nil || isOrphan }
    var hasEverEnded: Bool { !ends.isEmpty }

    /// Null unless it has completed, or is about to.
    var output: JSONValue { (end ?? outcome)?.status == .completed ? finalOutput : .null }

    /// A hash of its ending, by which a parent notices a change; nil while it runs.
    var ending: Basis? {
        guard let end else { return nil }
        guard end.status == .completed else { return Basis(digesting: .optional(end.error)) }
        return steps.reduce(.start) { $0.adding($1.digest) }
    }

    // MARK: - Parts

    var begunParts: Set<String> { Set(claims.keys).union(results.keys) }

    /// The decision about a part that counts. A provisional one is ignored if another node knew of more acts. Of the
    /// others, a failure is final, and otherwise the highest token counts.
    func claim(_ part: String) -> PartClaim? {
        guard let all = claims[part], all.count > 1 else { return claims[part]?.first }
        let acts = acts(part)
        let standing = all.filter { !$0.isProvisional || $0.acts >= acts }
        return standing.filter { $0.state == .failed }.highest ?? standing.highest
    }

    /// The most acts that a decision about a part has followed.
    func acts(_ part: String) -> Int { claims[part]?.lazy.filter { !$0.isProposal }.map(\.acts).max() ?? 0 }

    /// What came out of a part. Any answer outranks a timeout, and otherwise the result that was written first counts.
    func result(_ part: String) -> PartResult? {
        results[part]?.filter { $0.value != nil && !$0.isLate && ($0.childEnding == nil || $0.acts >= acts(part)) }
            .min { ($0.isTimeout ? 1 : 0, $0.stamp) < ($1.isTimeout ? 1 : 0, $1.stamp) }
    }

    /// The result that an undo has to reverse, even if it came after the part had failed.
    func resultToUndo(_ part: String) -> JSONValue? {
        (result(part) ?? results[part]?.filter(\.isLate).min { $0.stamp < $1.stamp })?.value
    }

    /// The basis of the claims and the child of a part. An undo also depends on the failure that calls for it.
    func basis(_ part: Part) -> Basis { basis(ofStep: part.step, isUndo: part.isUndo) }

    private func basis(ofStep at: Int, isUndo: Bool) -> Basis {
        isUndo ? cause.map(steps[at].basis.adding) ?? steps[at].basis : steps[at].basis
    }

    /// The basis of the results and notes of a part. A step that was undone stays so, whichever failure counts.
    func resultBasis(_ part: String) -> Basis? { owner(of: part).map { steps[$0.step].basis } }

    /// The step to which a part belongs, also if its list no longer has that element.
    private func owner(of part: String) -> (step: Int, isUndo: Bool)? { parse(part).map { ($0.step, $0.isUndo) } }

    /// Parses `[undo.]STEP[.INDEX]`.
    private func parse(_ part: String) -> (step: Int, isUndo: Bool, index: Int?)? {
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

    /// Whether the execution still leads to a child that it has started.
    func needsChild(for part: String, basis: Basis) -> Bool {
        guard let (at, isUndo) = owner(of: part), self.basis(ofStep: at, isUndo: isUndo) == basis else { return false }
        guard !isUndo else { return cause != nil || isCancelled }
        // After a failure, a child that still runs is needed only if its result has to be undone.
        let hasFailed = cause != nil || end?.status == .failed
        return !isCancelled
            && (!hasFailed || workflow.steps[at].undo != nil && claim(part)?.state == .running || result(part) != nil
                || claim(part)?.state == .failed)
    }

    /// The `ending` of the child from which a part has its outcome.
    func copiedEnding(_ part: String) -> Basis? { result(part).map(\.childEnding) ?? claim(part)?.childEnding }

    /// The model calls of a part, as gateways have reported them, or else its agent.
    func usage(_ part: String) -> [Usage] { usages[part] ?? result(part)?.usage ?? [] }

    /// Parts that both sides of a partition had done since a moment, and timeouts and results that the merge has overruled.
    func conflicts(sinceMs: UInt64) -> [Conflict] {
        var found: [Conflict] = []
        func describe(_ result: PartResult) -> String {
            "done\(result.agent.isEmpty ? "" : " by \(result.agent)"), token \(result.token.rawValue)"
        }
        for part in begunParts.union(voidResults.keys).sorted() {
            let (kept, counted) = (result(part), claim(part))
            func note(_ kind: Conflict.Kind, kept text: String? = nil, lost: String) {
                let state = text ?? kept.map(describe) ?? counted.map { $0.reason ?? $0.state.rawValue } ?? "not done"
                found.append(Conflict(kind: kind, subject: id.text, detail: part, kept: state, lost: lost))
            }
            for other in (results[part] ?? []) + (voidResults[part] ?? [])
            where other.value != nil && !other.isLate && other.stamp != kept?.stamp && other.atMs >= sinceMs {
                if !other.agent.isEmpty { note(kept == nil ? .voidResult : .doubleExecution, lost: describe(other)) }
                if other.isTimeout, kept?.isTimeout == false { note(.overruledTimeout, lost: "timeout") }
            }
            if let kept, kept.atMs >= sinceMs, owner(of: part)?.isUndo == true, cause == nil, !isCancelled {
                note(.voidResult, kept: "not needed", lost: describe(kept))
            }
            for other in claims[part] ?? []
            where other.isProvisional && other.state == .failed && other.atMs >= sinceMs
                && (kept != nil || counted?.state != .failed)
            {
                note(.overruledTimeout, lost: other.reason ?? "timeout")
            }
        }
        return found
    }

    /// How the attempt that counts has failed, if it has.
    func failure(_ part: String) -> PartResult? {
        guard let claim = claim(part), claim.state == .running else { return nil }
        return results[part]?.first { $0.value == nil && $0.token == claim.token }
    }

    /// What an agent noted about a part, for whoever does it next.
    func note(_ part: String) -> JSONValue {
        let basis = resultBasis(part)
        return notes[part]?.filter { $0.basis == basis }.max { $0.stamp < $1.stamp }?.value ?? .null
    }

    /// When the attempt that counts began.
    func startMs(_ part: String) -> UInt64 {
        claim(part)?.atMs ?? result(part)?.atMs ?? createdMs
    }

    func part(_ name: String) -> Part? {
        guard let (at, isUndo, index) = parse(name) else { return nil }
        guard let index else { return Part(name: name, step: at, isUndo: isUndo) }
        guard let items = steps[at].items, items.indices.contains(index) else { return nil }
        return Part(name: name, step: at, item: items[index], index: index, isUndo: isUndo)
    }

    private func scope(ofStep at: Int, _ budget: Budget) -> Scope { scope(Part(name: "", step: at), budget) }

    /// The names that the expressions of a part can use. In the undo of an element, the step's output is that of the element.
    func scope(_ part: Part, _ budget: Budget) -> Scope {
        let undone = part.isUndo ? resultToUndo(part.name.dropping(bytes: "undo.".utf8.count)) : nil
        return Scope(budget: budget) { [terms, id, steps, workflow] name in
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
                try? budget.spend(steps: earlier.reduce(0) { $0 + 1 + workflow.steps[$1].dependsOn.count })
                return .object(earlier.filter { steps[$0].hasOutput }.map { (workflow.steps[$0].id, steps[$0].output) })
            default: break
            }
            guard let at = workflow.numbers[name] else { return nil }
            var step = steps[at]
            if let undone, at == part.step { step.output = undone }
            var members: [(key: String, value: JSONValue)] = [
                ("output", step.output), ("status", .string(step.status.rawValue)),
                ("success", .bool(step.status == .completed)), ("error", .optional(step.error)),
            ]
            if workflow.steps[at].forEach != nil { members.append(("errors", step.errors.map { .array($0) } ?? .null)) }
            // `write.text` is short for `write.output.text`.
            if case .object(let inner) = step.output {
                members = inner.filter { member in !members.contains { $0.key == member.key } } + members
            }
            return .object(members)
        }
    }

    // MARK: - The fold

    private mutating func fold() {
        let budget = Budget()
        defer { foldSteps = budget.used }
        var parts = [[String]](repeating: [], count: steps.count)
        var undoParts: [(name: String, step: Int)] = []
        for name in begunParts {
            guard let (at, isUndo) = owner(of: name) else { continue }
            if isUndo { undoParts.append((name, at)) } else { parts[at].append(name) }
        }
        var failures: [ExecutionEnd] = []
        for at in workflow.order {
            let basis = basisFromDependencies(of: at, budget)
            for name in parts[at] { setAside(name, unless: basis, resultBasis: basis) }
            do throws(NodeError) { steps[at] = try view(of: at, budget) } catch {
                steps[at] = StepView(status: .failed, error: error.message)
            }
            steps[at].basis = basis
            if steps[at].status != .skipped { steps[at].handled = handledFailures(before: at) }
            guard steps[at].status == .failed else { continue }
            noteExpiredWaits(parts[at], of: at)
            guard workflow.steps[at].onFailure == .fail else { continue }
            // The acts tell this failure from an earlier one of the same step that was overruled.
            let acts = parts[at].reduce(0) { $0 + (failedClaim($1)?.acts ?? 0) }
            failures.append(
                ExecutionEnd(
                    status: .failed, error: "\(workflow.steps[at].id): \(steps[at].error ?? "failed")",
                    basis: basis.adding(at).adding(acts).adding(steps[at].digest)))
        }
        cause = failures.first?.basis
        for (name, at) in undoParts {
            setAside(name, unless: basis(ofStep: at, isUndo: true), resultBasis: steps[at].basis)
        }
        conclude(failures)
    }

    func failedClaim(_ part: String) -> PartClaim? {
        claim(part).flatMap { $0.state == .failed && result(part) == nil ? $0 : nil }
    }

    /// Outputs do not count, or a step that one side has done would run again whenever both sides had done the step
    /// before it. The list of a `for_each` counts, because another list is other work.
    private func basisFromDependencies(of at: Int, _ budget: Budget) -> Basis {
        let step = workflow.steps[at]
        let basis = step.dependsOn.sorted().reduce(Basis.start) { $0.adding(steps[$1].course) }
        guard !step.dependsOn.isEmpty, step.dependsOn.allSatisfy({ steps[$0].isOver }),
            let list = try? step.forEach?.value(in: scope(ofStep: at, budget)).encoded()
        else { return basis }
        // If this exhausts the budget, `view` fails the step.
        try? budget.spend(bytes: list.count)
        return basis.adding(Basis(digesting: list))
    }

    /// Moves the claims and results of a part that have another basis to the void ones.
    private mutating func setAside(_ part: String, unless basis: Basis, resultBasis: Basis) {
        if let all = claims[part], all.contains(where: { $0.basis != basis }) {
            (claims[part], voidClaims[part]) = (all.filter { $0.basis == basis }, all.filter { $0.basis != basis })
        }
        func holds(_ result: PartResult) -> Bool { result.basis ?? resultBasis == resultBasis }
        if let all = results[part], !all.allSatisfy(holds) {
            (results[part], voidResults[part]) = (all.filter(holds), all.filter { !holds($0) })
        }
    }

    private mutating func noteExpiredWaits(_ names: [String], of at: Int) {
        guard case .event = workflow.steps[at].work else { return }
        let budget = Budget()
        for name in names.sorted() {
            guard let claim = failedClaim(name), claim.isProvisional,
                let part = part(name).map({ named($0, budget) })
            else { continue }
            expiredWaits.append((part, claim.untilMs))
        }
    }

    /// Finds the ending that counts, or else the open parts and the ending that is due.
    private mutating func conclude(_ failures: [ExecutionEnd]) {
        var undo: [Part] = []
        if isCancelled || !failures.isEmpty {
            undo = draining()
            if undo.isEmpty { undo = undoing() }
        }
        let hasExpired = wish?.state == .failed
        var completion: ExecutionEnd?
        if failures.isEmpty, steps.allSatisfy(\.isOver) {
            completion = ExecutionEnd(status: .completed, basis: steps.reduce(Basis.start) { $0.adding($1.course) })
            finalOutput = lastOutputs
        }
        end = ends.filter { end in
            guard end.basis != nil else { return true }
            if end.isProvisional, let cancellation, cancellation.stamp < end.stamp { return false }
            switch end.status {
            case .completed: return end.basis == completion?.basis
            case .failed:
                return undo.isEmpty
                    && (hasExpired && end.basis == .start || failures.contains { $0.basis == end.basis })
            case .cancelled: return isCancelled && undo.isEmpty
            case .running, .paused: return false
            }
        }.min { $0.stamp < $1.stamp }
        guard end == nil else { return }
        open = isCancelled || !failures.isEmpty ? undo : steps.flatMap(\.open)
        guard open.isEmpty else { return }
        if hasExpired {
            outcome = ExecutionEnd(
                status: .failed, error: "it did not end within its timeout_ms of \(terms.timeoutMs ?? 0)", basis: .start
            )
        } else if isCancelled {
            let reason = cancellation.map { "cancelled by \($0.by)" } ?? "its parent no longer needs it"
            outcome = ExecutionEnd(status: .cancelled, error: reason, basis: .start)
        } else if var due = failures.first ?? completion {
            due.isProvisional = claims.keys.contains {
                result($0)?.isTimeout ?? failedClaim($0)?.isProvisional ?? false
            }
            outcome = due
        }
    }

    private var lastOutputs: JSONValue {
        let followed = workflow.steps.reduce(into: Set<Int>()) { $0.formUnion($1.dependsOn) }
        let last = steps.indices.filter { !followed.contains($0) && steps[$0].status != .skipped }
        if last.count == 1 { return steps[last[0]].output }
        if last.isEmpty, let only = steps.last(where: { $0.status == .completed }) { return only.output }
        return .object(last.map { (workflow.steps[$0].id, steps[$0].output) })
    }

    private func handledFailures(before at: Int) -> Set<Int> {
        workflow.steps[at].dependsOn.reduce(into: workflow.steps[at].rescues.filter { steps[$0].status == .failed }) {
            $0.formUnion(steps[$1].handled)
        }
    }

    private func view(of at: Int, _ budget: Budget) throws(NodeError) -> StepView {
        let step = workflow.steps[at]
        let before = step.dependsOn.map { (number: $0, view: steps[$0]) }
        guard before.allSatisfy(\.view.isOver) else { return StepView() }
        // A step that handles failures runs if one of those steps has failed. Their other dependents are skipped.
        let isNeeded = step.rescues.isEmpty || step.rescues.contains { steps[$0].status == .failed }
        // A failure blocks all later steps, also through skipped ones, until they rejoin the step that has handled it.
        var blockers = before.reduce(into: Set<Int>()) { $0.formUnion($1.view.blockers) }.subtracting(
            handledFailures(before: at))
        for (number, other) in before
        where other.status == .failed && !step.rescues.contains(number) && workflow.steps[number].onFailure != .goOn {
            blockers.insert(number)
        }
        try budget.spend(steps: before.count * blockers.count / 16)
        let isCutOff = !before.isEmpty && before.allSatisfy { $0.view.status == .skipped }
        guard isNeeded, blockers.isEmpty, !isCutOff else { return StepView(status: .skipped, blockers: blockers) }
        if let when = step.when, try !when.holds(in: scope(ofStep: at, budget)) { return StepView(status: .skipped) }
        var view = StepView()
        var parts = [Part(name: step.id, step: at)]
        if let list = step.forEach {
            let value = try list.value(in: scope(ofStep: at, budget))
            guard let items = value.elements, items.count <= Self.maximumParts else {
                throw .evaluation(
                    "for_each: expected an array of at most \(Self.maximumParts) elements, found \(value.phrase)")
            }
            try budget.spend(steps: 10 * items.count)
            parts = items.enumerated().map { Part(name: "\(step.id).\($0)", step: at, item: $1, index: $0) }
            view.items = items
        }
        fill(&view, parts, of: step)
        // The steps that handle a failure can read the other elements' results, and who has rejected an approval.
        if view.status == .completed || view.status == .failed && (step.isApproval || view.errors != nil) {
            let values = parts.map { result($0.name)?.value ?? .null }
            view.output = step.forEach == nil ? values[0] : .array(values)
        }
        view.open = view.open.prefix(step.maximumParallel).map { named($0, budget) }
        return view
    }

    /// A part with its target and correlation id.
    func named(_ part: Part, _ budget: Budget) -> Part {
        func text(_ template: Template?) throws(NodeError) -> Name? {
            guard let template else { return nil }
            if let constant = template.constant { return Name(constant) }
            let value = try template.render(in: scope(part, budget), limit: 2 * Name.maximumBytes)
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

    static let maximumParts = 10_000

    /// Sorts a step's parts. The first failure ends the step, unless its `on_fail` lets the other elements finish.
    private func fill(_ view: inout StepView, _ parts: [Part], of step: Step) {
        var errors: [Int: String] = [:]
        for (at, part) in parts.enumerated() {
            if let result = result(part.name) {
                view.digest = view.digest.adding(result.digest)
                guard step.isApproval, result.value?["approved"] != .bool(true) else { continue }
                errors[at] =
                    result.value?["by"]?.string.map { "rejected by \($0.isEmpty ? "an operator" : $0)" }
                    ?? "nobody approved in time"
            } else if let claim = claim(part.name), claim.state == .failed {
                errors[at] = claim.reason ?? "failed"
            } else {
                view.open.append(part)
            }
        }
        if let first = errors.min(by: { $0.key < $1.key }), step.onFailure == .fail || view.open.isEmpty {
            (view.status, view.error, view.open) = (.failed, first.value, [])
            guard step.forEach != nil, step.onFailure != .fail else { return }
            view.errors = parts.indices.map { .optional(errors[$0]) }
            view.error = "\(errors.count) of \(parts.count) elements failed; element \(first.key): \(first.value)"
        } else if view.open.isEmpty {
            view.status = .completed
        } else {
            let claims = view.open.compactMap { claim($0.name) }
            view.status = claims.contains { $0.state == .running } ? .running : claims.isEmpty ? .pending : .waiting
        }
    }

    /// - Throws: 400 if an expression fails, and 422 if the input is too large or takes too much work.
    func input(_ part: Part, _ meter: Meter) throws(NodeError) -> JSONValue {
        let step = workflow.steps[part.step]
        return try render(part.isUndo ? step.undo?.input ?? .constant(.null) : step.input, for: part, meter)
    }

    /// Renders a template of a part. The meter is charged for that, and for encoding the value.
    func render(
        _ template: Template, for part: Part, limit: Int = Budget.maximumBytes, _ meter: Meter
    ) throws(NodeError) -> JSONValue {
        let budget = Budget()
        defer { meter.charge(steps: 2 * budget.used) }
        return try template.render(in: scope(part, budget), limit: limit)
    }

    /// Refuses a value that would make the execution too large to read in one turn.
    ///
    /// - Parameter added: The weight of other values that are about to be written.
    func checkCapacity(for value: [UInt8], added: Int = 0) throws(NodeError) {
        guard weight + added + Meter.steps(toParse: value.span.bytes) > Self.maximumWeight else { return }
        throw NodeError(
            .tooLarge,
            "execution \(id.shown) would hold more than 16 MiB or 500,000 values; store large results elsewhere "
                + "and pass a reference")
    }

    /// Whether an open part has asked for an approval.
    func asks(_ part: Part) -> Bool { if case .approval = work(part) { claim(part.name) != nil } else { false } }

    func work(_ part: Part) -> Step.Work {
        let step = workflow.steps[part.step]
        return part.isUndo ? step.undo?.work ?? step.work : step.work
    }
}
