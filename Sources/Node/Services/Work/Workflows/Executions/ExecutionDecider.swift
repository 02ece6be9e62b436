import CRDT
import Engine
import JSON
import ServiceKit

/// The coordinator's decisions about one execution: its children, approvals and waits, its deadline and its end. It
/// takes the execution and facts from outside its document, and returns the writes that follow.
///
/// The parts that agents do are tasks, about which `Tasks` decides (`Offer`).
struct ExecutionDecider: Sendable {
    struct ChildOutcome: Sendable {
        let end: ExecutionEnd, output: JSONValue
        /// See `Execution.ending` and `Execution.undoError`.
        let ending: Basis, undoError: String?
    }

    enum PartOutcome: Sendable {
        case event(JSONValue, EventMark)
        case failure(String, WorkFailure.Code = .failed)
        /// The part's value after a timeout.
        case timeout(JSONValue)
        case child(ChildOutcome)

        var isSuccess: Bool {
            switch self {
            case .event, .timeout: true
            case .failure: false
            case .child(let child): child.end.status == .completed
            }
        }
    }

    enum Effect: Sendable {
        case decision(String, PartDecision)
        case result(String, PartResult)
        case begin(Execution.Part, workflow: Name)
        case ask(Execution.Part, question: Template)
        case end(ExecutionEnd)
        /// The deadline has passed. The execution is undone as after a cancellation, and then fails.
        case expire

        /// The part that it is about. The effects about one part follow each other and belong together.
        var part: String? {
            switch self {
            case .decision(let name, _), .result(let name, _): name
            case .begin(let part, _), .ask(let part, _): part.name
            case .end, .expire: nil
            }
        }
    }

    let execution: Execution
    let me: ReplicaID
    /// Milliseconds since the Unix epoch, like `dueMs`.
    let nowMs: UInt64
    /// The next deadline of the execution or of the parts that `check` was given.
    private(set) var dueMs: UInt64?
    private(set) var awaitsCapacity = false

    init(_ execution: Execution, me: ReplicaID, nowMs: UInt64) {
        (self.execution, self.me, self.nowMs) = (execution, me, nowMs)
    }

    private mutating func wake(at ms: UInt64) { if ms > 0 { dueMs = min(dueMs ?? ms, ms) } }

    /// Records that a limit has kept a child from starting, or a result from being stored.
    mutating func awaitCapacity(forMs pauseMs: UInt64) {
        awaitsCapacity = true
        wake(at: nowMs + pauseMs)
    }

    /// Decides about the execution and some of its open parts. A part's outcome is set if its child has ended, its
    /// event has arrived, or its authors may not do it.
    mutating func check(_ parts: [(part: Execution.Part, outcome: PartOutcome?)]) -> [Effect] {
        guard execution.end == nil else { return [] }
        if let outcome = execution.outcome { return isCompletedLate(outcome) ? [.expire] : [.end(outcome)] }
        if let deadline = execution.deadlineMs {
            guard deadline > nowMs else { return [.expire] }
            wake(at: deadline)
        }
        return parts.flatMap { part, outcome -> [Effect] in
            if part.isDraining { return drain(part, outcome) }
            if let outcome { return [settlement(of: part, outcome)] }
            if let decision = execution.decision(part.name) { return follow(part, decision) }
            return execution.isPausedOnRequest ? [] : begin(part)
        }
    }

    /// Whether a completion depends on an agent's result that arrived after the deadline, while no node fired its timer.
    /// Such a result is accepted, because its step may have to be undone.
    private func isCompletedLate(_ outcome: ExecutionEnd) -> Bool {
        guard outcome.status == .completed, let deadline = execution.deadlineMs, deadline <= nowMs else { return false }
        return execution.tasks.values.contains { ($0.result?.atMs ?? 0) > deadline }
    }

    /// Replaces the outcome of a part, or with nil opens the part again.
    func revise(_ part: Execution.Part, to outcome: PartOutcome?) -> [Effect] {
        var reopened = new(part.name, .running)
        reopened.revision += 1
        guard let outcome else { return [.decision(part.name, reopened)] }
        let settled = settlement(of: part, outcome, revision: reopened.revision)
        // One put sets a field once, so a failure replaces the new decision.
        if case .decision = settled { return [settled] }
        return [.decision(part.name, reopened), settled]
    }

    /// Takes an event back from a wait, which keeps its deadline.
    func waitAgain(_ part: String) -> Effect {
        var waiting = new(part, .waiting)
        (waiting.revision, waiting.untilMs) = (waiting.revision + 1, execution.decision(part)?.untilMs ?? 0)
        return .decision(part, waiting)
    }

    func fail(_ part: String, _ failure: WorkFailure, reason: String? = nil) -> PartDecision {
        var decision = new(part, .failed)
        // It replaces an outcome that was copied from a child.
        if execution.copiedEnding(part) != nil { decision.revision += 1 }
        decision.failure = failure
        decision.reason = String(decoding: (reason ?? failure.message).utf8.prefix(Name.maximumBytes), as: UTF8.self)
        return decision
    }

    /// A decision of this node, under the next token.
    private func new(_ part: String, _ state: PartDecision.State) -> PartDecision {
        let highest = ((execution.decisions[part] ?? []) + (execution.voidDecisions[part] ?? [])).highest
        return PartDecision(
            node: me, token: .next(after: highest.map { ($0.token, $0.node) }, by: me), state: state, atMs: nowMs,
            basis: execution.part(part).map(execution.basis) ?? .start, revision: execution.revision(part),
            round: execution.rounds.current)
    }

    private mutating func begin(_ part: Execution.Part) -> [Effect] {
        var (waiting, effects) = (new(part.name, .waiting), [Effect]())
        switch execution.work(part) {
        case .agent, .capability, .request: return []
        case .workflow(let name): return [.begin(part, workflow: name), .decision(part.name, new(part.name, .running))]
        case .approval(let question, _, let withinMs, _):
            waiting.untilMs = withinMs.map { nowMs + $0 } ?? 0
            waiting.question = execution.questions[part.name]
            waiting.isAskedAgain = execution.hasAskedAnother(in: part.name)
            effects.append(.ask(part, question: question))
        case .pause(let ms): waiting.untilMs = nowMs + ms
        case .event(_, _, let withinMs): waiting.untilMs = withinMs.map { nowMs + $0 } ?? 0
        }
        wake(at: waiting.untilMs)
        return effects + [.decision(part.name, waiting)]
    }

    /// Waits for a child of an execution that will not complete. If the child fails or takes too long, the part is left waiting, in
    /// case a merge overrules the failure of the execution.
    private mutating func drain(_ part: Execution.Part, _ outcome: PartOutcome?) -> [Effect] {
        guard let decision = execution.decision(part.name) else { return [] }
        if let outcome, outcome.isSuccess { return [settlement(of: part, outcome)] }
        let untilMs = decision.atMs + Step.defaultTimeoutMs
        let hasDeadline = execution.workflow.steps[part.step].settings.timeoutMs != nil
        // A child that is being cancelled, or has a deadline, ends when it has undone its steps.
        if outcome == nil, hasDeadline || !execution.needsChild(for: part.name, basis: decision.basis) { return [] }
        if outcome == nil, untilMs > nowMs {
            wake(at: untilMs)
            return []
        }
        guard case .child(let child) = outcome else { return [abandon(part, undoError: nil)] }
        return [abandon(part, undoError: child.undoError)]
    }

    /// Stops waiting for a child, and records its failed undos.
    func abandon(_ part: Execution.Part, undoError: String?) -> Effect {
        var abandoned = new(part.name, .waiting)
        (abandoned.reason, abandoned.isProvisional) = ("it was abandoned, because the execution was ending", true)
        abandoned.undoError = undoError
        return .decision(part.name, abandoned)
    }

    /// Ends a wait that has timed out.
    private mutating func follow(_ part: Execution.Part, _ decision: PartDecision) -> [Effect] {
        guard decision.untilMs > 0, decision.untilMs <= nowMs else {
            wake(at: decision.untilMs)
            return []
        }
        switch execution.work(part) {
        case .agent, .capability, .request, .workflow: return []
        case .approval(_, _, _, let isApproved):
            return [settlement(of: part, .timeout(["approved": .bool(isApproved), "by": .null]))]
        case .pause: return [settlement(of: part, .timeout(.null))]
        case .event:
            var failed = fail(part.name, WorkFailure(.timeout, "no event came in time"))
            (failed.isProvisional, failed.untilMs) = (true, decision.untilMs)
            return [.decision(part.name, failed)]
        }
    }

    private func settlement(of part: Execution.Part, _ outcome: PartOutcome, revision: Int? = nil) -> Effect {
        let token = (execution.decision(part.name) ?? new(part.name, .running)).token
        let revision = revision ?? execution.revision(part.name)
        var result = PartResult(token: token, basis: execution.basis(part), round: execution.rounds.current)
        switch outcome {
        case .event(let value, let mark):
            result.value = value
            if execution.terms.call != nil { (result.event, result.revision) = (mark, revision) }
        case .timeout(let value):
            (result.value, result.isTimeout) = (value, true)
            result.question = execution.questions[part.name]
        case .child(let child) where child.end.status == .completed:
            (result.value, result.childEnding, result.revision) = (child.output, child.ending, revision)
        case .child(let child):
            var failure = child.end.failure ?? WorkFailure(.failed, child.end.status.rawValue)
            // The child keeps it. A list may have thousands of children.
            failure.traceback = nil
            var failed = fail(part.name, failure, reason: child.end.error)
            failed.undoError = child.undoError
            (failed.childEnding, failed.revision, failed.isProvisional) = (child.ending, revision, true)
            return .decision(part.name, failed)
        case .failure(let reason, let code): return .decision(part.name, fail(part.name, WorkFailure(code, reason)))
        }
        return .result(part.name, result)
    }
}
