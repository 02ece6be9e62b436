import CRDT
import Engine
import JSON
import Kit

/// Decides how one execution goes on, as a value: in goes what the document says and what has happened, out comes what is to be written.
///
/// Of all nodes that have read the execution one decides. It writes only its own claims; results come from whichever node an agent
/// answered at. So neither its death nor a partition loses or repeats what was done.
struct ExecutionDecider: Sendable {
    /// What the decider cannot see in the document.
    struct Facts: Sendable {
        /// Agents that take work, by connection.
        var workers: [ConsumerID: Workers.Worker] = [:]
        /// What came of other executions, and which events came, by the part that waits for them.
        var outcomes: [String: PartOutcome] = [:]
        /// Why the authors may not do a part, by part.
        var refusals: [String: String] = [:]
        /// Parts whose outcome was not looked up, because that would have taken too long. Nothing is decided about them.
        var unknown: Set<String> = []
        /// Parts whose proposed claims a majority has stored.
        var stored: Set<String> = []
    }

    enum PartOutcome: Sendable {
        case value(JSONValue)
        case failure(String)
        /// The value that the part has when its time is over.
        case timeout(JSONValue)
        case child(ExecutionEnd, output: JSONValue, ending: Basis)

        var isSuccess: Bool {
            switch self {
            case .value, .timeout: true
            case .failure: false
            case .child(let end, _, _): end.status == .completed
            }
        }
    }

    enum Effect: Sendable {
        case claim(String, PartClaim)
        case result(String, PartResult)
        /// The part is to be given to an agent, if one has room: then `give` is next.
        case offer(Execution.Part, attempt: Int, lost: Int)
        case begin(Execution.Part, workflow: Name)
        case ask(Execution.Part, question: Template)
        /// An agent is asked by an event of this type.
        case request(Execution.Part, type: String, attempt: Int)
        case end(ExecutionEnd)
        /// The deadline has passed. The execution is undone as after a cancellation, and then fails.
        case expire

        /// The part that it is about. The effects about one part follow each other and belong together.
        var part: String? {
            switch self {
            case .claim(let name, _), .result(let name, _): name
            case .offer(let part, _, _), .begin(let part, _), .ask(let part, _), .request(let part, _, _): part.name
            case .end, .expire: nil
            }
        }
    }

    /// How long an agent may be gone before its part goes to another one, in milliseconds.
    static let reconnectMs: UInt64 = 10_000
    /// How long an agent may still report a result after a cancellation, before the undo begins.
    private static let cancelMs: UInt64 = 10_000
    private static let maximumLost = 10
    private static let maximumEarlierAgents = 16

    let execution: Execution
    let cluster: ClusterView
    /// When something is due next, in milliseconds since the Unix epoch.
    private(set) var dueMs: UInt64?
    /// The effects of the decision that is being made.
    private var effects: [Effect] = []

    init(_ execution: Execution, _ cluster: ClusterView) { (self.execution, self.cluster) = (execution, cluster) }

    private mutating func wake(at ms: UInt64) { if ms > 0 { dueMs = min(dueMs ?? ms, ms) } }

    /// Goes on as far as possible.
    mutating func check(_ facts: Facts) -> [Effect] {
        guard execution.end == nil else { return [] }
        if let outcome = execution.outcome { return [.end(outcome)] }
        if let deadline = execution.deadlineMs {
            guard deadline > cluster.nowMs else { return [.expire] }
            wake(at: deadline)
        }
        let isPaused = execution.status == .paused
        for part in execution.open where !facts.unknown.contains(part.name) {
            if part.isDraining {
                drain(part, facts)
            } else if let reason = facts.refusals[part.name] {
                effects.append(settlement(of: part, .failure(reason)))
            } else if let outcome = facts.outcomes[part.name] {
                if case .failure(let reason) = outcome, case .request = execution.work(part),
                    let claim = execution.claim(part.name)
                {
                    retry(part, claim, reason, isReported: true)
                } else {
                    effects.append(settlement(of: part, outcome))
                }
            } else if let claim = execution.claim(part.name) {
                follow(part, claim, facts, isPaused: isPaused)
            } else if !isPaused {
                begin(part)
            }
        }
        return exchange(&effects, with: [])
    }

    /// Replaces the outcome of a part, or with nil opens the part again.
    func revise(_ part: Execution.Part, to outcome: PartOutcome?) -> [Effect] {
        var reopened = new(part, .running)
        reopened.acts += 1
        guard let outcome else { return [.claim(part.name, reopened)] }
        let settled = settlement(of: part, outcome, acts: reopened.acts)
        // One put sets a field once, so a failure takes the place of the new claim.
        if case .claim = settled { return [settled] }
        return [.claim(part.name, reopened), settled]
    }

    func give(
        _ part: Execution.Part, to agent: Name, at seat: ConsumerID, attempt: Int, lost: Int
    ) -> PartClaim {
        var claim = new(part, .running)
        (claim.agent, claim.seat, claim.attempt, claim.lost) = (agent, seat, attempt, lost)
        claim.acts += 1
        claim.untilMs = cluster.nowMs + execution.workflow.steps[part.step].timeoutMs
        return proposedIfStrict(claim, for: part)
    }

    private func proposedIfStrict(_ claim: PartClaim, for part: Execution.Part) -> PartClaim {
        guard execution.workflow.steps[part.step].isStrict else { return claim }
        var claim = claim
        claim.token = (execution.claims[part.name] ?? []).proposalToken(claim.token, by: cluster.me)
        claim.isProposal = true
        return claim
    }

    /// Makes a claim this node's own. A claim of another node gets a higher token, so that the copy outranks it.
    private func adopt(_ claim: PartClaim, for part: Execution.Part) -> PartClaim {
        var mine = claim.node == cluster.me ? claim : new(part, .running)
        (mine.seat, mine.agent, mine.attempt) = (claim.seat, claim.agent, claim.attempt)
        (mine.lost, mine.atMs, mine.untilMs, mine.isProposal) = (claim.lost, claim.atMs, claim.untilMs, false)
        (mine.acts, mine.isProvisional) = (execution.acts(part.name) + 1, false)
        mine.seen = (execution.claims[part.name] ?? []).seen(by: cluster.me, at: cluster.nowMs)
        return mine
    }

    private mutating func confirm(_ proposal: PartClaim, for part: Execution.Part) {
        var claim = adopt(proposal, for: part)
        // Another node's proposal gets a new token here, which a majority must store as well.
        guard proposal.node == cluster.me else {
            return effects.append(.claim(part.name, proposedIfStrict(claim, for: part)))
        }
        if case .request(let type, _) = execution.work(part) {
            effects.append(.request(part, type: type, attempt: proposal.attempt))
        }
        claim.confirmed = claim.grant
        (claim.atMs, claim.untilMs) = (cluster.nowMs, cluster.nowMs + execution.workflow.steps[part.step].timeoutMs)
        effects.append(.claim(part.name, claim))
    }

    /// Fails a part without another attempt.
    func fail(_ part: String, _ reason: String) -> PartClaim {
        var claim = new(part, .failed)
        // It takes the place of an outcome that was copied from a child.
        if execution.copiedEnding(part) != nil { claim.acts += 1 }
        claim.reason = String(decoding: reason.utf8.prefix(Name.maximumBytes), as: UTF8.self)
        return claim
    }

    private func new(_ part: Execution.Part, _ state: PartClaim.State) -> PartClaim { new(part.name, state) }

    /// A claim of this node, under the next token.
    private func new(_ part: String, _ state: PartClaim.State) -> PartClaim {
        let known = execution.claims[part] ?? []
        let void = execution.voidClaims[part] ?? []
        let token = FencingToken.next(after: (known + void).highest.map { ($0.token, $0.node) }, by: cluster.me)
        var claim = PartClaim(node: cluster.me, token: token, state: state)
        (claim.atMs, claim.seen) = (cluster.nowMs, known.seen(by: cluster.me, at: cluster.nowMs))
        (claim.basis, claim.acts) = (execution.part(part).map(execution.basis) ?? .start, execution.acts(part))
        claim.confirmed = known.first { $0.node == cluster.me }?.confirmed
        claim.voidToken = known.isEmpty ? void.map(\.token).max() : execution.claim(part)?.voidToken
        if let last = execution.claim(part) {
            let agents =
                last.earlierAgents.filter { $0 != last.agent } + (last.agent.isEmpty ? [] : [last.agent])
            claim.earlierAgents = agents.suffix(Self.maximumEarlierAgents)
        }
        return claim
    }

    // MARK: - One part

    private mutating func begin(_ part: Execution.Part) {
        var waiting = new(part, .waiting)
        switch execution.work(part) {
        case .agent, .capability: return effects.append(.offer(part, attempt: 1, lost: 0))
        case .request(let type, _): return request(part, type, attempt: 1)
        case .workflow(let name):
            effects.append(.begin(part, workflow: name))
            return effects.append(.claim(part.name, new(part, .running)))
        case .approval(let question, _, let withinMs, _):
            waiting.untilMs = withinMs.map { cluster.nowMs + $0 } ?? 0
            effects.append(.ask(part, question: question))
        case .pause(let ms): waiting.untilMs = cluster.nowMs + ms
        case .event(_, _, let withinMs): waiting.untilMs = withinMs.map { cluster.nowMs + $0 } ?? 0
        }
        wake(at: waiting.untilMs)
        effects.append(.claim(part.name, waiting))
    }

    /// Waits for the end of an attempt, and starts no other. One that ends without a result is left as if a retry were due, in case a
    /// merge overrules the failure of the execution.
    private mutating func drain(_ part: Execution.Part, _ facts: Facts) {
        guard let claim = execution.claim(part.name) else { return }
        switch (facts.outcomes[part.name], execution.work(part)) {
        case (let outcome?, _): if outcome.isSuccess { return effects.append(settlement(of: part, outcome)) }
        case (nil, .workflow):
            let untilMs = claim.atMs + execution.workflow.steps[part.step].timeoutMs
            if untilMs > cluster.nowMs { return wake(at: untilMs) }
        case (nil, let work):
            let untilMs = min(claim.untilMs, execution.cancelledMs.map { $0 + Self.cancelMs } ?? .max)
            guard untilMs > cluster.nowMs else { break }
            wake(at: untilMs)
            if case .request = work { return }
            return watch(part, claim, facts)
        }
        var next = new(part, .waiting)
        (next.agent, next.attempt, next.lost, next.untilMs) = (claim.agent, claim.attempt, claim.lost, cluster.nowMs)
        (next.reason, next.isProvisional) = ("it was abandoned, because the execution was ending", true)
        effects.append(.claim(part.name, next))
    }

    private mutating func request(_ part: Execution.Part, _ type: String, attempt: Int) {
        var claim = new(part, .running)
        (claim.attempt, claim.untilMs) = (attempt, cluster.nowMs + execution.workflow.steps[part.step].timeoutMs)
        claim = proposedIfStrict(claim, for: part)
        guard !claim.isProposal || cluster.majority.isHere else { return }
        wake(at: claim.untilMs)
        if !claim.isProposal { effects.append(.request(part, type: type, attempt: attempt)) }
        effects.append(.claim(part.name, claim))
    }

    private mutating func follow(_ part: Execution.Part, _ claim: PartClaim, _ facts: Facts, isPaused: Bool) {
        // The majority may have the answer, or may have given the part to another agent.
        guard !execution.workflow.steps[part.step].isStrict || cluster.majority.isHere else { return }
        let isDue = claim.untilMs > 0 && claim.untilMs <= cluster.nowMs
        func offerAgain() { effects.append(.offer(part, attempt: claim.attempt, lost: claim.lost + 1)) }
        switch (execution.work(part), claim.state) {
        case (_, .failed): return
        case _ where claim.isProposal: if facts.stored.contains(part.name) { confirm(claim, for: part) }
        case (.agent, .running), (.capability, .running):
            if let failure = execution.failure(part.name) {
                if failure.isLost, claim.lost < Self.maximumLost { return offerAgain() }
                let reason = failure.reason ?? "failed"
                return retry(part, claim, reason, afterMs: failure.retryMs, isFinal: failure.isFinal, isReported: true)
            }
            if let held = claimStillHeld(part, despite: claim, facts) {
                return effects.append(.claim(part.name, adopt(held, for: part)))
            }
            guard isDue else { return watch(part, claim, facts) }
            let wasLost = claim.seat == nil
            if wasLost, claim.lost < Self.maximumLost { return offerAgain() }
            retry(part, claim, wasLost ? "\(claim.agent) was lost" : "timeout")
        case (.workflow, _): return
        case _ where !isDue: wake(at: claim.untilMs)
        case (.agent, .waiting), (.capability, .waiting):
            if !isPaused { effects.append(.offer(part, attempt: claim.attempt + 1, lost: claim.lost)) }
        case (.request, .running): retry(part, claim, "nobody has answered in time")
        case (.request(let type, _), .waiting): if !isPaused { request(part, type, attempt: claim.attempt + 1) }
        case (.approval(_, _, _, let isApproved), _):
            effects.append(settlement(of: part, .timeout(["approved": .bool(isApproved), "by": .null])))
        case (.pause, _): effects.append(settlement(of: part, .timeout(.null)))
        case (.event, _):
            var failed = fail(part.name, "no event came in time")
            (failed.isProvisional, failed.untilMs) = (true, claim.untilMs)
            effects.append(.claim(part.name, failed))
        }
    }

    /// This node's claim for an agent that is still connected, although another node has lost sight of it.
    private func claimStillHeld(_ part: Execution.Part, despite claim: PartClaim, _ facts: Facts) -> PartClaim? {
        guard claim.isProvisional, claim.node != cluster.me else { return nil }
        return execution.claims[part.name]?.first { mine in
            mine.node == cluster.me && mine.state == .running && !mine.isProposal && mine.acts == claim.acts
                && mine.untilMs > cluster.nowMs && mine.seat.flatMap { facts.workers[$0]?.agent } == claim.agent
        }
    }

    /// An agent that is gone keeps its part for a while, and gets it again where it connects.
    private mutating func watch(_ part: Execution.Part, _ claim: PartClaim, _ facts: Facts) {
        if let seat = claim.seat, facts.workers[seat]?.agent == claim.agent || Workers.isPoll(seat.session) {
            return wake(at: claim.untilMs)
        }
        let seat = facts.workers.filter { $0.value.agent == claim.agent }.keys.min()
        guard claim.seat != nil || seat != nil else { return wake(at: claim.untilMs) }
        // An agent that seems gone may still work on a strict part, so that stays with it until the timeout. It gets the
        // part again only if its first connection is known to have ended.
        if execution.workflow.steps[part.step].isStrict {
            let hasEnded = claim.seat.map { cluster.present.contains($0.node) } ?? true
            guard seat != nil, hasEnded else { return wake(at: claim.untilMs) }
        }
        var mine = adopt(claim, for: part)
        mine.seat = seat
        if seat == nil {
            (mine.acts, mine.isProvisional) = (execution.acts(part.name), true)
            mine.untilMs = min(claim.untilMs, cluster.nowMs + Self.reconnectMs)
        } else {
            mine.untilMs = claim.atMs + execution.workflow.steps[part.step].timeoutMs
        }
        wake(at: mine.untilMs)
        effects.append(.claim(part.name, seat == nil ? mine : proposedIfStrict(mine, for: part)))
    }

    private mutating func retry(
        _ part: Execution.Part, _ claim: PartClaim, _ reason: String, afterMs: UInt64? = nil, isFinal: Bool = false,
        isReported: Bool = false
    ) {
        let retry = execution.workflow.steps[part.step].retry
        let isOver = isFinal || claim.attempt >= retry.attempts
        var next = new(part, isOver ? .failed : .waiting)
        (next.agent, next.attempt, next.lost) = (claim.agent, claim.attempt, claim.lost)
        next.reason = fail(part.name, reason).reason
        if isReported { next.acts += 1 } else { next.isProvisional = true }
        if !isOver { next.untilMs = cluster.nowMs + (afterMs ?? retry.delayMs(after: claim.attempt)) }
        wake(at: next.untilMs)
        effects.append(.claim(part.name, next))
    }

    private func settlement(of part: Execution.Part, _ outcome: PartOutcome, acts: Int? = nil) -> Effect {
        let token = execution.claim(part.name)?.token ?? new(part, .running).token
        let acts = acts ?? execution.acts(part.name)
        var result = PartResult(token: token, basis: execution.resultBasis(part.name))
        switch outcome {
        case .value(let value): result.value = value
        case .timeout(let value): (result.value, result.isTimeout) = (value, true)
        case .child(let end, let output, let ending) where end.status == .completed:
            (result.value, result.childEnding, result.acts) = (output, ending, acts)
        case .child(let end, _, let ending):
            var failed = fail(part.name, end.error ?? end.status.rawValue)
            (failed.childEnding, failed.acts, failed.isProvisional) = (ending, acts, true)
            return .claim(part.name, failed)
        case .failure(let reason): return .claim(part.name, fail(part.name, reason))
        }
        return .result(part.name, result)
    }
}
