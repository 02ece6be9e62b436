import CRDT
import Engine
import JSON
import Kit

/// Decides who does one task, as a value: in goes what the document says and what happens, out comes what is to be
/// written and published.
///
/// A node writes only its own field, and the claim with the highest token counts, or its `Ending`. But a result stands,
/// whatever was decided without knowing of it. The coordinator also revokes what a node decided that is gone.
struct TaskDecider: Sendable {
    enum Input: Sendable {
        /// The document, the agents or the members of the cluster may have changed. The agent is the one that does the task.
        case check(agentHasRetired: Bool)
        /// A time in the document has come (`TaskState.dueMs`), on this node's monotonic clock.
        case due(UInt64)
        /// An agent with the required skills claims the task, or renews its claim; nil for the lease that the task
        /// names. An agent that waits for work gets it over this connection.
        case claim(Name, leaseMs: UInt64?, at: ConsumerID? = nil)
        /// The task is reserved for a bidder that is not connected.
        case award(Name)
        /// A majority has stored the proposed claim.
        case confirm
        /// The connection over which an agent was given the task is gone for good.
        case lost
        case complete(Name, FencingToken, JSONValue)
        /// With `isLost`, the agent is gone and has not failed. `isFinal` and `pauseMs` overrule the task's retry settings.
        case fail(
            Name, FencingToken, reason: String?, isLost: Bool = false, isFinal: Bool = false, pauseMs: UInt64? = nil)
        case cancel(by: Name)
        /// 1 for well, -1 for badly: the work, or if the agent says so that did it, whoever posted the task.
        case rate(Int, by: Name, note: String? = nil)
    }

    /// What is to be done, in order.
    enum Effect: Equatable, Sendable {
        case set(field: String, [UInt8])
        case count(Merit, Name, by: Name? = nil, note: String? = nil)
        case publish(Announcement)
        case forget
    }

    struct Announcement: Equatable, JSONView {
        let type: String
        var agent: Name?
        /// Who did it; nil for the node.
        var by: Name?
        var token: FencingToken?
        var untilMs: UInt64?
        var attempt: Int?
        var reason: String?
        var rating: Int?
        var isFinal = false

        static let fields =
            ([
                .computed("agent_id", \.agent, .optional(.anyName)), .computed("by", \.by, .optional(.anyName)),
                .computed("token", \.token, .optional(.record)), .computed("attempt", \.attempt, .optional(.count)),
                .computed("retry_at", { $0.type == "TaskFailed" ? $0.untilMs : nil }, .optional(.time)),
                .computed("lease_expires_at", { $0.type == "TaskFailed" ? nil : $0.untilMs }, .optional(.time)),
                .computed("reason", \.reason, .optional(.text)), .computed("rating", \.rating, .optional(.integer)),
                .computed("is_final", \.isFinal, .bool),
            ] as [JSONField<Self>]).map(\.omittingNull)
    }

    private(set) var state: TaskState
    let cluster: ClusterView

    init(_ state: TaskState, _ cluster: ClusterView) { (self.state, self.cluster) = (state, cluster) }

    var id: Name { state.terms.id }

    /// Whether the task is strict and this node has no majority. The majority may have renewed the claim, so no timer
    /// ends anything here.
    var lacksMajority: Bool { state.terms.strict && !cluster.majority.isHere }

    mutating func handle(_ input: Input, into effects: inout [Effect]) throws(NodeError) {
        switch input {
        case .check(let hasRetired): check(hasRetired, into: &effects)
        case .due(let moment): due(moment, into: &effects)
        case .claim(let agent, let leaseMs, let seat): try claim(agent, leaseMs, seat, into: &effects)
        case .award(let agent): try claim(agent, nil, nil, isAward: true, into: &effects)
        case .confirm: confirm(into: &effects)
        case .lost: if let agent = state.claimed?.agent { returnTask("\(agent.shown) is gone", into: &effects) }
        case .complete(let agent, let token, let result): try complete(agent, token, result, into: &effects)
        case .fail(let agent, let token, let reason, let isLost, let isFinal, let pauseMs):
            try fail(agent, token, reason, isLost, isFinal: isFinal, pauseMs: pauseMs, into: &effects)
        case .cancel(let by): try cancel(by, into: &effects)
        case .rate(let rating, let by, let note): try rate(rating, by, note, into: &effects)
        }
    }

    // MARK: - Commands

    private mutating func claim(
        _ agent: Name, _ leaseMs: UInt64?, _ seat: ConsumerID?, isAward: Bool = false, into effects: inout [Effect]
    ) throws(NodeError) {
        try checkNotOver()
        let until = Lease(untilMs: cluster.nowMs + (leaseMs ?? state.terms.leaseMs))
        if let claimed = state.claimed {
            guard claimed.agent == agent else {
                throw .conflict(
                    "task \(id.shown) is claimed by \(claimed.agent.shown) until \(claimed.lease.text); claim another, "
                        + "or this one if it is open again then")
            }
            try checkMajority()
            var renewed = decision(.claimed)
            renewed.lease = until
            renewed.seat = seat ?? claimed.seat
            return state.terms.strict
                ? propose(renewed, as: claimed.proposal ?? .renewal, into: &effects) : write(renewed, into: &effects)
        }
        if state.status == .waiting, let highest = state.highest {
            throw .conflict(
                "task \(id.shown) has failed \(highest.attempt) of \(state.terms.maxAttempts) times, and is open again "
                    + "at \(highest.lease.text); claim it then")
        }
        try checkBids(agent)
        try checkMajority()
        try state.terms.checkIsFor(agent)
        var claim = TaskClaim(
            node: cluster.me, agent: agent, token: nextToken, lease: until, state: .claimed,
            attempt: state.attempts + 1, atMs: cluster.nowMs, seen: seen)
        claim.seat = seat
        guard !state.terms.strict else { return propose(claim, as: .claim, into: &effects) }
        // No agent knows of an award yet, so it ranks like an ending and yields to a claim on another side.
        if isAward { claim.ending = Ending(after: state.highest, lacksMajority: false) }
        write(claim, into: &effects)
        publish("TaskClaimed", claim, by: agent, untilMs: until.untilMs, into: &effects)
    }

    private mutating func propose(_ claim: TaskClaim, as kind: TaskClaim.Proposal, into effects: inout [Effect]) {
        var claim = claim
        (claim.proposal, claim.token) = (kind, state.claims.proposalToken(claim.token, by: cluster.me))
        write(claim, into: &effects)
    }

    private mutating func confirm(into effects: inout [Effect]) {
        guard let proposed = state.claimed, let kind = proposed.proposal else { return }
        // The agent's request has failed long ago, so it does not know of the claim.
        if kind == .claim, proposed.node == cluster.me, proposed.seat == nil,
            !proposed.lease.runs(at: cluster.nowMs)
        {
            return returnTask("no majority had stored the claim of \(proposed.agent.shown) in time", into: &effects)
        }
        var claim = decision(.claimed)
        (claim.seat, claim.revision) = (proposed.seat, proposed.revision)
        claim.lease = Lease(
            untilMs: cluster.nowMs + proposed.lease.untilMs - min(proposed.atMs, proposed.lease.untilMs))
        // The claim gets a new token here, which a majority must store as well.
        guard proposed.node == cluster.me else { return propose(claim, as: kind, into: &effects) }
        claim.confirmed = claim.grant
        write(claim, into: &effects)
        guard kind == .claim else { return }
        publish("TaskClaimed", claim, by: claim.agent, untilMs: claim.lease.untilMs, into: &effects)
    }

    /// Refuses claims while agents bid, and then those of agents that did not.
    private func checkBids(_ agent: Name) throws(NodeError) {
        if let until = state.bidsUntilMs {
            throw .conflict(
                "task \(id.shown) takes bids until \(ISOTime.text(milliseconds: until)); bid with POST /api/tasks/{id}/bids"
            )
        }
        guard state.bids.isEmpty || state.bids.contains(where: { $0.agent == agent }) else {
            throw .conflict("task \(id.shown) goes to one of the \(state.bids.count) agents that have bid for it")
        }
    }

    /// Refuses claims of a strict task where this side of a partition is the smaller one.
    private func checkMajority() throws(NodeError) {
        if state.terms.strict { try cluster.majority.check("task \(id.shown)") }
    }

    private mutating func complete(
        _ agent: Name, _ token: FencingToken, _ result: JSONValue, into effects: inout [Effect]
    ) throws(NodeError) {
        // A repeated command.
        if let done = state.result, done.agent == agent, done.token == token { return }
        let claim = try checkHolds(agent, token)
        write(
            TaskResult(
                node: cluster.me, agent: agent, token: claim.token, attempt: claim.attempt, result: result,
                atMs: cluster.nowMs), into: &effects)
        effects.append(.count(.completed, agent))
        publish("TaskCompleted", claim, by: agent, isFinal: true, into: &effects)
    }

    private mutating func fail(
        _ agent: Name, _ token: FencingToken, _ reason: String?, _ isLost: Bool, isFinal: Bool, pauseMs: UInt64?,
        into effects: inout [Effect]
    ) throws(NodeError) {
        // A repeated command.
        if state.result == nil, let highest = state.highest, highest.agent == agent, highest.token == token,
            highest.state == .waiting || highest.state == .failed || isLost && highest.state == .open
        {
            return
        }
        let claim = try checkHolds(agent, token)
        if isLost { return returnTask(reason ?? "\(agent.shown) is gone", into: &effects) }
        end(claim, by: agent, reason ?? "\(agent.shown) failed", isFinal: isFinal, pauseMs: pauseMs, into: &effects)
    }

    private mutating func cancel(_ by: Name, into effects: inout [Effect]) throws(NodeError) {
        // A repeated command.
        guard state.status != .cancelled else { return }
        try checkNotOver()
        var claim = decision(.cancelled)
        claim.reason = "cancelled by \(by)"
        write(claim, into: &effects)
        effects.append(.publish(Announcement(type: "TaskCancelled", agent: claim.namedAgent, by: by, isFinal: true)))
    }

    private mutating func rate(
        _ rating: Int, _ by: Name, _ note: String?, into effects: inout [Effect]
    ) throws(NodeError) {
        guard let result = state.result else {
            throw .conflict(
                "task \(id.shown) is \(state.status.rawValue); what is rated is the work on a completed task")
        }
        // Both sides may judge each other.
        let isOfPoster = by == result.agent && by != state.terms.createdBy
        if let known = (isOfPoster ? state.posterRating : state.rating)?.rating {
            if known == rating { return }
            throw .conflict("task \(id.shown) was rated \(known) already; a task is rated once")
        }
        let value = TaskRating(rating: rating, by: by, atMs: cluster.nowMs, note: note)
        let judged = isOfPoster ? state.terms.createdBy : result.agent
        if isOfPoster { state.posterRating = value } else { state.rating = value }
        effects.append(.set(field: (isOfPoster ? TaskField.posterRating : TaskField.rating).name, value.encoded()))
        let merit: Merit = isOfPoster ? rating > 0 ? .fair : .unfair : rating > 0 ? .up : .down
        effects.append(.count(merit, judged, by: by, note: note))
        effects.append(
            .publish(Announcement(type: "TaskRated", agent: judged, by: by, rating: rating, isFinal: true)))
    }

    /// Refuses commands that come after the task has ended.
    private func checkNotOver() throws(NodeError) {
        switch state.status {
        case .open, .claimed, .waiting: return
        case .completed:
            let agent = state.result?.agent.shown ?? "somebody"
            throw .conflict("task \(id.shown) was completed by \(agent); there is nothing left to do")
        case .failed:
            throw .conflict("task \(id.shown) has failed \(state.attempts) times, and is not tried again")
        case .expired: throw .conflict("the deadline of task \(id.shown) has passed; post another one")
        case .cancelled: throw .conflict("task \(id.shown) was cancelled; nobody needs it any more")
        }
    }

    /// The claim under which an agent does the task. The refusal says what has become of that claim.
    private func checkHolds(_ agent: Name, _ token: FencingToken) throws(NodeError) -> TaskClaim {
        if let claimed = state.claimed, claimed.agent == agent, claimed.token == token {
            // Without a majority the claim is not ended here, but the other side may have given the task away.
            if min(claimed.lease.untilMs, state.terms.deadlineMs ?? .max) <= cluster.nowMs { try checkMajority() }
            return claimed
        }
        if let highest = state.highest, token < highest.token {
            throw .staleToken(token, highest.token, "task \(id.shown)", whose: whose)
        }
        guard let highest = state.highest, token == highest.token else {
            throw .conflict(
                "unknown token \(token.rawValue): as far as this node has read, task \(id.shown) was not claimed under "
                    + "it; send the Hypha-Clock of the answer that granted it along")
        }
        guard state.result == nil, highest.agent == agent else {
            throw .conflict("token \(token.rawValue) is not \(agent.shown)'s: \(whose)")
        }
        throw .conflict("your claim under token \(token.rawValue) has ended: \(whose)")
    }

    /// Who does the task, or what has become of it, for messages.
    private var whose: String {
        if let result = state.result { return "it was completed by \(result.agent.shown)" }
        guard let highest = state.highest else { return "nobody has claimed it" }
        switch state.status {
        case .claimed: return "it is claimed by \(highest.agent.shown) until \(highest.lease.text)"
        case .waiting: return "\(highest.reason ?? "the attempt failed"); it is open again at \(highest.lease.text)"
        case .open: return "it is open; claim it again"
        case .completed, .failed, .expired, .cancelled: return highest.reason ?? "it is \(state.status.rawValue)"
        }
    }

    // MARK: - Time

    private mutating func due(_ moment: UInt64, into effects: inout [Effect]) {
        guard cluster.decides, state.dueMs == moment else { return }
        guard !state.status.isFinal else { return effects.append(.forget) }
        guard !lacksMajority else { return }
        let claimed = state.claimed
        if let deadline = state.terms.deadlineMs, deadline <= moment {
            var claim = decision(.expired)
            claim.reason = "its deadline has passed"
            write(claim, into: &effects)
            if let claimed, isLapseCertain { effects.append(.count(.failed, claimed.agent)) }
            let expired = Announcement(
                type: "TaskExpired", agent: claimed?.agent, attempt: claim.attempt, reason: claim.reason, isFinal: true)
            effects.append(.publish(expired))
        } else if let claimed {
            end(claimed, by: nil, "the lease of \(claimed.agent.shown) has ended", into: &effects)
            // With `retry_ms` 0 the pause ends at the same moment, for which no second timer is set.
            if state.status == .waiting, state.dueMs == moment { reopen("its pause is over", into: &effects) }
        } else {
            reopen(state.highest == nil ? "the time for bids is over" : "its pause is over", into: &effects)
        }
    }

    /// Whether the agent cannot have acted in time elsewhere. A mark in its reputation cannot be taken back.
    private var isLapseCertain: Bool { state.terms.strict || !cluster.mayBePartitioned }

    /// The agent has not failed: the attempt does not count.
    private mutating func returnTask(_ reason: String, into effects: inout [Effect]) {
        reopen(reason, attempt: (state.highest?.attempt ?? 1) - 1, into: &effects)
    }

    private mutating func reopen(_ reason: String, attempt: Int? = nil, into effects: inout [Effect]) {
        var claim = decision(.open)
        claim.reason = reason
        if let attempt { claim.attempt = attempt }
        write(claim, into: &effects)
        let event = Announcement(type: "TaskReopened", agent: claim.namedAgent, attempt: claim.attempt, reason: reason)
        effects.append(.publish(event))
    }

    private mutating func end(
        _ claimed: TaskClaim, by: Name?, _ reason: String, isFinal: Bool = false, pauseMs: UInt64? = nil,
        into effects: inout [Effect]
    ) {
        let isLast = isFinal || claimed.attempt >= state.terms.maxAttempts
        var claim = decision(isLast ? .failed : .waiting)
        claim.reason = reason
        claim.lease = Lease(
            untilMs: cluster.nowMs + (isLast ? 0 : pauseMs ?? state.terms.pauseMs(after: claimed.attempt)))
        write(claim, into: &effects)
        if by != nil || isLapseCertain { effects.append(.count(.failed, claimed.agent)) }
        publish(
            "TaskFailed", claimed, by: by, untilMs: isLast ? nil : claim.lease.untilMs, reason: reason, isFinal: isLast,
            into: &effects)
    }

    // MARK: - Partitions

    private mutating func check(_ hasRetired: Bool, into effects: inout [Effect]) {
        revokeSuperseded(into: &effects)
        guard cluster.decides, let claimed = state.claimed else { return }
        if hasRetired {
            reopen("\(claimed.agent.shown) has retired", into: &effects)
        } else if state.isReturned {
            returnTask("\(claimed.agent.shown) did not wait any longer", into: &effects)
        }
    }

    /// Both sides of a partition may have decided. A result counts before any claim, and the higher token before the
    /// lower. The node that made the other decision revokes it; the coordinator does if that node is gone.
    private mutating func revokeSuperseded(into effects: inout [Effect]) {
        func mayRevoke(_ node: ReplicaID) -> Bool {
            node == cluster.me || cluster.decides && !cluster.present.contains(node)
        }
        guard let kept else { return }
        for var claim in superseded where mayRevoke(claim.node) {
            claim.state = .superseded
            claim.reason = "\(kept.how) by \(kept.agent.shown) on the other side of a partition"
            write(claim, into: &effects)
            publish("TaskRevoked", claim, reason: claim.reason, into: &effects)
        }
        for var result in state.results where result != state.result && !result.isSuperseded && mayRevoke(result.node) {
            result.isSuperseded = true
            write(result, into: &effects)
            let revoked = Announcement(
                type: "TaskRevoked", agent: result.agent, token: result.token, attempt: result.attempt,
                reason: "completed by \(kept.agent.shown), too, whose result counts")
            effects.append(.publish(revoked))
        }
    }

    /// What counts: the result, or else the decision with the highest token.
    private var kept: (how: String, agent: Name, token: FencingToken)? {
        if let result = state.result { return ("completed", result.agent, result.token) }
        return state.highest.map { ("claimed", $0.agent, $0.grant?.token ?? $0.token) }
    }

    /// Claims that agents hold although another decision counts, which was made without knowing of them. A claim that
    /// has led to a result is not among them: that result counts, or is superseded itself.
    private var superseded: [TaskClaim] {
        var found = state.claims.superseded(at: cluster.nowMs)
        if state.result != nil, let claim = state.highest, claim.holds(at: cluster.nowMs) { found.append(claim) }
        return found.filter { claim in
            !state.results.contains { $0.token == claim.token && $0.agent == claim.agent }
        }
    }

    /// Whether a decision of one side of a partition does not count any more and is still to be revoked. The node that
    /// has to do it may be unable to write now, or may be gone before it does.
    var awaitsRevocation: Bool {
        !superseded.isEmpty || state.results.contains { $0 != state.result && !$0.isSuperseded }
    }

    /// What both sides of a partition have decided. Every node finds the same in the document: what is superseded now,
    /// and what was revoked for that since a moment.
    func conflicts(sinceMs: UInt64) -> [Conflict] {
        guard let kept else { return [] }
        func conflict(_ how: String, _ agent: Name, _ token: FencingToken) -> Conflict {
            Conflict(
                kind: .doubleClaim, subject: id.text, detail: Conflict.both(agent.text, kept.agent.text),
                kept: "\(kept.how) by \(kept.agent), token \(kept.token.rawValue)",
                lost: "\(how) by \(agent), token \(token.rawValue)")
        }
        let now = Set(superseded.map(\.node))
        let claims = state.claims.filter {
            now.contains($0.node) || $0.state == .superseded && $0.writtenMs >= sinceMs
        }.map { conflict("claimed", $0.agent, $0.token) }
        let results = state.results.filter {
            $0.node != state.result?.node && (!$0.isSuperseded || $0.writtenMs >= sinceMs)
        }.map { conflict("completed", $0.agent, $0.token) }
        return claims + results
    }

    // MARK: - Writing

    private var nextToken: FencingToken {
        if let last = state.claims.lastToken { return .next(after: last, by: cluster.me) }
        // Only the node in whose log the task stands begins with the first term: whoever follows it is higher.
        let creator = state.created.replica == cluster.log ? cluster.me : state.created.replica
        let first = FencingToken.next(after: nil, by: creator)
        return cluster.me == creator ? first : .next(after: (first, creator), by: cluster.me)
    }

    private var seen: SeenTokens { state.claims.seen(by: cluster.me, at: cluster.nowMs) }

    /// This node's decision about the claim that counts: under the same token if this node granted it, else under a
    /// higher one.
    private func decision(_ new: TaskClaim.State) -> TaskClaim {
        let highest = state.highest
        var claim = TaskClaim(
            node: cluster.me, agent: highest?.agent ?? "",
            token: highest.flatMap { $0.node == cluster.me ? $0.token : nil } ?? nextToken,
            lease: highest?.lease ?? Lease(untilMs: cluster.nowMs), state: new, attempt: highest?.attempt ?? 0,
            atMs: cluster.nowMs, seen: seen)
        claim.revision = highest?.revision ?? 0
        if new == .claimed || new == .cancelled {
            claim.revision += 1
        } else {
            claim.ending = Ending(after: highest, lacksMajority: lacksMajority)
        }
        return claim
    }

    private mutating func write(_ claim: TaskClaim, into effects: inout [Effect]) {
        var claim = claim
        claim.confirmed = claim.confirmed ?? state.claims.first { $0.node == claim.node }?.confirmed
        state.set(claim)
        effects.append(.set(field: cluster.decisionField(TaskField.claims.prefix, of: claim.node), claim.encoded()))
    }

    private mutating func write(_ result: TaskResult, into effects: inout [Effect]) {
        state.set(result)
        effects.append(.set(field: TaskField.results["\(result.node)"].name, result.encoded()))
    }

    private func publish(
        _ type: String, _ claim: TaskClaim, by: Name? = nil, untilMs: UInt64? = nil, reason: String? = nil,
        isFinal: Bool = false, into effects: inout [Effect]
    ) {
        let announcement = Announcement(
            type: type, agent: claim.agent, by: by, token: claim.token, untilMs: untilMs, attempt: claim.attempt,
            reason: reason, isFinal: isFinal)
        effects.append(.publish(announcement))
    }
}
