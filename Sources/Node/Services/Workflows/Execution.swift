import CRDT
import Deciding
import Engine
import JSON

/// An execution as a document says, and what follows from that: which steps are over, what each is given, and what comes next. A fold, so
/// every node finds the same, and whoever takes over needs no hand-over.
package struct Execution: Sendable {
    package enum Status: String, CaseIterable, Sendable {
        case running, paused, completed, failed, cancelled
        var isFinal: Bool { self != .running && self != .paused }
    }

    /// How a step is.
    enum StepStatus: String, Sendable { case pending, running, waiting, completed, failed, skipped }

    struct StepView: Sendable {
        var status = StepStatus.pending
        var output = JSONValue.null
        var error: String?
        /// Its parts that are not over, in order.
        var open: [Part] = []
        /// The list for whose elements it is done; nil without one.
        var items: [JSONValue]?

        var isOver: Bool { status == .completed || status == .failed || status == .skipped }
    }

    /// Something to be done now, or under way.
    struct Part: Sendable {
        let name: String
        let step: Int
        /// The element of the step's list.
        let item: JSONValue?
        let index: Int?
        var isUndo = false
        /// For an open part: the agent or topic that its step names, and the correlation id that it waits for.
        var target: String?
        var correlation: String?
    }

    /// The most steps of the `Meter` for parsing one execution: 16 MiB of text, or 500,000 values.
    static let maximumWeight = 1_000_000

    let id: String
    let terms: ExecutionTerms
    let created: HybridTimestamp
    /// The wall time of `created`.
    let createdMs: UInt64
    let workflow: Workflow
    private(set) var claims: [String: [PartClaim]] = [:]
    private(set) var results: [String: [PartResult]] = [:]
    /// What models were asked for each part, as gateways say.
    private(set) var usages: [String: [JSONValue]] = [:]
    /// What agents noted for the next attempt.
    private var notes: [String: (value: JSONValue, stamp: HybridTimestamp)] = [:]
    private var wish: (state: String, by: String, stamp: HybridTimestamp)?
    private(set) var end: (status: Status, output: JSONValue, error: String?, atMs: UInt64)?
    private var endStamp = HybridTimestamp.none
    private(set) var updatedMs: UInt64
    /// What its document holds.
    let byteCount: Int
    /// The steps of the `Meter` that parsing its document takes, and those that its expressions took.
    let weight: Int
    private(set) var foldSteps = 0
    /// By step.
    private(set) var steps: [StepView]
    /// Parts that are to be done or under way, in order.
    private(set) var open: [Part] = []
    /// What the execution comes to if it ends now; nil while something is to be done.
    private(set) var outcome: (status: Status, output: JSONValue, error: String?)?

    init(
        _ id: String, _ terms: ExecutionTerms, _ workflow: Workflow, created: HybridTimestamp,
        _ fields: [DocumentMap.Field]
    ) {
        (self.id, self.terms, self.workflow, self.created) = (id, terms, workflow, created)
        createdMs = fields.wallMs(of: created)
        (updatedMs, byteCount, weight) = (createdMs, fields.byteCount, fields.parseSteps)
        steps = .init(repeating: StepView(), count: workflow.steps.count)
        for field in fields where field.name != ExecutionField.terms {
            guard let value = try? JSONValue(field.value) else { continue }
            updatedMs = max(updatedMs, field.wallMs)
            if let (node, part) = ExecutionField.split(field.name, ExecutionField.claim) {
                if let claim = PartClaim(node: node, value) { claims[part, default: []].append(claim) }
            } else if let (_, part) = ExecutionField.split(field.name, ExecutionField.result) {
                if var result = PartResult(value, at: field.stamp) {
                    result.atMs = field.wallMs
                    results[part, default: []].append(result)
                }
            } else if let (_, part) = ExecutionField.split(field.name, ExecutionField.usage) {
                usages[part, default: []] += value.elements ?? []
            } else if let (_, part) = ExecutionField.split(field.name, ExecutionField.note) {
                if field.stamp > notes[part]?.stamp ?? .none { notes[part] = (value["value"] ?? .null, field.stamp) }
            } else if ExecutionField.split(field.name, ExecutionField.wish) != nil {
                guard let state = value["state"]?.string else { continue }
                // A cancellation outranks a later pause or resumption from the other side of a partition.
                let rank = (state == Status.cancelled.rawValue ? 1 : 0, field.stamp)
                if rank > (isCancelled ? 1 : 0, wish?.stamp ?? .none) {
                    wish = (state, value["by"]?.string ?? "", field.stamp)
                }
            } else if ExecutionField.split(field.name, ExecutionField.end) != nil,
                let status = value["status"]?.string.flatMap({ Status(rawValue: $0) }),
                end == nil || field.stamp < endStamp
            {
                let atMs = value["at"]?.whole ?? field.wallMs
                end = (status, value["output"] ?? .null, value["error"]?.string, atMs)
                endStamp = field.stamp
            }
        }
        fold()
    }

    var status: Status {
        if let end { return end.status }
        return wish?.state == Status.paused.rawValue ? .paused : .running
    }

    private var isCancelled: Bool { wish?.state == Status.cancelled.rawValue }

    // MARK: - Parts

    /// The decision about a part that counts.
    func claim(_ part: String) -> PartClaim? { claims[part]?.highest }

    /// What came out of a part: of several results the one that was written first, as others may follow from it.
    func result(_ part: String) -> PartResult? {
        results[part]?.filter { $0.value != nil }.min { $0.stamp < $1.stamp }
    }

    /// What models were asked for a part: as gateways say, or else the agent.
    func usage(_ part: String) -> JSONValue { usages[part].map { .array($0) } ?? result(part)?.usage ?? .null }

    /// Parts that both sides of a partition had done since a moment.
    func conflicts(sinceMs: UInt64) -> [Conflict] {
        results.keys.sorted().flatMap { part -> [Conflict] in
            guard let kept = result(part) else { return [] }
            return (results[part] ?? []).filter {
                $0.value != nil && !$0.agent.isEmpty && $0.stamp != kept.stamp && $0.atMs >= sinceMs
            }.map {
                Conflict(
                    kind: .doubleExecution, subject: id, detail: part,
                    kept: "done by \(kept.agent), token \(kept.token.rawValue)",
                    lost: "done by \($0.agent), token \($0.token.rawValue)")
            }
        }
    }

    /// How the attempt that counts has failed, if it has.
    func failure(_ part: String) -> PartResult? {
        guard let claim = claim(part), claim.state == .running else { return nil }
        return results[part]?.first { $0.value == nil && $0.token == claim.token }
    }

    /// What an agent noted about a part, for whoever does it next.
    func note(_ part: String) -> JSONValue { notes[part]?.value ?? .null }

    /// When the attempt that counts began.
    func startMs(_ part: String) -> UInt64 {
        claim(part)?.atMs ?? result(part)?.atMs ?? createdMs
    }

    /// The part of this name; nil if the workflow has none.
    func part(_ name: String) -> Part? {
        if let at = workflow.numbers[name] { return Part(name: name, step: at, item: nil, index: nil) }
        guard let dot = name.lastIndex(of: ".") else { return nil }
        let (head, tail) = (String(name[..<dot]), String(name[name.index(after: dot)...]))
        if head == "undo", let at = workflow.numbers[tail] {
            return Part(name: name, step: at, item: nil, index: nil, isUndo: true)
        }
        guard let at = workflow.numbers[head], let index = Int(tail), let items = steps[at].items,
            items.indices.contains(index)
        else { return nil }
        return Part(name: name, step: at, item: items[index], index: index)
    }

    /// The names that the expressions of a part can use, or those of a whole step.
    private func scope(_ part: Part?, _ budget: Budget) -> Scope {
        let (item, index) = (part?.item, part?.index)
        return Scope(budget: budget) { [terms, id, steps, numbers = workflow.numbers] name in
            switch name {
            case "input": return terms.input
            case "item": return item
            case "index": return index.map { .number($0) }
            case "execution": return .object([("id", .string(id)), ("workflow", .string(terms.workflow))])
            default: break
            }
            guard let at = numbers[name] else { return nil }
            let step = steps[at]
            var members: [(key: String, value: JSONValue)] = [
                ("output", step.output), ("status", .string(step.status.rawValue)),
                ("success", .bool(step.status == .completed)), ("error", .optional(step.error)),
            ]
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
        var failure: (step: String, error: String)?
        for at in workflow.order {
            do throws(NodeError) { steps[at] = try view(of: at, budget) } catch {
                steps[at] = StepView(status: .failed, error: error.message)
            }
            if steps[at].status == .failed, workflow.steps[at].onFailure == .fail, failure == nil {
                failure = (workflow.steps[at].id, steps[at].error ?? "failed")
            }
        }
        guard end == nil else { return }
        guard failure == nil, !isCancelled else {
            open = undoing()
            guard open.isEmpty else { return }
            if isCancelled {
                outcome = (.cancelled, .null, wish.map { "cancelled by \($0.by)" })
            } else {
                outcome = (.failed, .null, failure.map { "\($0.step): \($0.error)" })
            }
            return
        }
        open = steps.flatMap(\.open)
        if steps.allSatisfy(\.isOver) { outcome = (.completed, output, nil) }
    }

    /// What the execution gives: the output of its last step, or of each if there are several.
    private var output: JSONValue {
        let followed = workflow.steps.reduce(into: Set<Int>()) { $0.formUnion($1.dependsOn) }
        let last = steps.indices.filter { !followed.contains($0) && steps[$0].status != .skipped }
        if last.count == 1 { return steps[last[0]].output }
        let all = last.isEmpty ? steps.indices.filter { steps[$0].status == .completed } : last
        if last.isEmpty, let only = all.last { return steps[only].output }
        return .object(all.map { (workflow.steps[$0].id, steps[$0].output) })
    }

    private func view(of at: Int, _ budget: Budget) throws(NodeError) -> StepView {
        let step = workflow.steps[at]
        var view = StepView()
        let before = step.dependsOn.map { (number: $0, view: steps[$0]) }
        guard before.allSatisfy(\.view.isOver) else { return view }
        func skipped() -> StepView {
            view.status = .skipped
            return view
        }
        // A step that mends others is done if one of them has failed; whatever else depends on those is not.
        let isNeeded = step.rescues.isEmpty || step.rescues.contains { steps[$0].status == .failed }
        let isVoid = before.contains { number, other in
            guard other.status == .failed, !step.rescues.contains(number) else { return false }
            if case .step = workflow.steps[number].onFailure { return true }
            return workflow.steps[number].onFailure == .fail
        }
        let isCutOff = !before.isEmpty && before.allSatisfy { $0.view.status == .skipped }
        guard isNeeded, !isVoid, !isCutOff else { return skipped() }
        if let when = step.when, try !when.value(in: scope(nil, budget)).isTrue { return skipped() }
        var parts = [Part(name: step.id, step: at, item: nil, index: nil)]
        if let list = step.forEach {
            guard let items = try list.value(in: scope(nil, budget)).elements, items.count <= Self.maximumParts else {
                throw NodeError(
                    status: 422, message: "forEach: expected a list of at most \(Self.maximumParts) elements")
            }
            try budget.spend(steps: 10 * items.count)
            parts = items.enumerated().map { Part(name: "\(step.id).\($0)", step: at, item: $1, index: $0) }
            view.items = items
        }
        fill(&view, parts)
        // The steps that handle a rejection can read who rejected, and why.
        if view.status == .completed || view.status == .failed && step.isApproval {
            let values = parts.map { result($0.name)?.value ?? .null }
            view.output = step.forEach == nil ? values[0] : .array(values)
        }
        // At most so many at once.
        view.open = try view.open.prefix(step.maximumParallel).map { (part) throws(NodeError) in try named(part, budget)
        }
        return view
    }

    /// A part with its target and correlation id.
    private func named(_ part: Part, _ budget: Budget) throws(NodeError) -> Part {
        func text(_ template: Template?) throws(NodeError) -> String? {
            guard let template else { return nil }
            if let constant = template.constant { return constant }
            return try template.render(in: scope(part, budget), limit: 2 * RequestBody.maximumTextBytes).plain
        }
        var named = part
        named.target = try text(work(part).target)
        if case .event(_, let correlation, _) = work(part) { named.correlation = try text(correlation) }
        return named
    }

    private static let maximumParts = 10_000

    private func fill(_ view: inout StepView, _ parts: [Part]) {
        for part in parts {
            if let result = result(part.name) {
                guard workflow.steps[part.step].isApproval, result.value?["approved"] != .bool(true) else { continue }
                let reason = result.value?["by"]?.string.map { "rejected by \($0.isEmpty ? "an operator" : $0)" }
                (view.status, view.error) = (.failed, view.error ?? reason ?? "nobody approved in time")
            } else if let claim = claim(part.name), claim.state == .failed {
                (view.status, view.error) = (.failed, view.error ?? claim.reason)
            } else {
                view.open.append(part)
            }
        }
        if view.status == .failed {
            view.open = []
        } else if view.open.isEmpty {
            view.status = .completed
        } else {
            let claims = view.open.compactMap { claim($0.name) }
            view.status = claims.contains { $0.state == .running } ? .running : claims.isEmpty ? .pending : .waiting
        }
    }

    /// What is to be undone next: completed steps that say how, the last one first, one at a time.
    private func undoing() -> [Part] {
        for at in workflow.order.reversed() where workflow.steps[at].undo != nil && steps[at].status == .completed {
            let name = "undo.\(workflow.steps[at].id)"
            if result(name) == nil, claim(name)?.state != .failed {
                // Without a target the part fails in `Workflows.facts`.
                let part = Part(name: name, step: at, item: nil, index: nil, isUndo: true)
                return [(try? named(part, Budget())) ?? part]
            }
        }
        return []
    }

    /// The input of a part.
    ///
    /// - Throws: 422 if it is too large or takes too much work.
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
    func checkRoom(for value: [UInt8], added: Int = 0) throws(NodeError) {
        guard weight + added + Meter.steps(toParse: value.span.bytes) > Self.maximumWeight else { return }
        throw NodeError(
            status: 413,
            message:
                "execution \(id.shown) would hold more than 16 MiB or 500,000 values; store large results elsewhere "
                + "and pass a reference")
    }

    func work(_ part: Part) -> Step.Work {
        let step = workflow.steps[part.step]
        return part.isUndo ? step.undo?.work ?? step.work : step.work
    }
}
