import CRDT
import Engine
import JSON
import ServiceKit

/// A pure state machine that decides which agent has the turn in one chat. It takes the document's state and an input,
/// and returns the fields to write and the events to publish.
///
/// Each node writes its decisions to its own field, so decisions from both sides of a partition can be merged. The
/// grant with the highest fencing token wins, unless a later decision ends that grant (`Ending`). A turn that is still
/// held under a lower token is then revoked by the node that granted it, or by the coordinator if that node is gone.
///
/// No agent waits for an absent one (`Attendance`). An absent holder loses the turn, and the queue skips absent agents. They
/// keep their places as long as they may be present on the other side of a partition.
struct TurnDecider: Sendable {
    enum Input: Sendable {
        /// The document, the chat's members, the cluster's members or the attendance may have changed.
        /// `gone` lists the agents that
        /// hold or await the turn but are no longer members of the chat.
        case look(gone: [Name])
        /// The deadline `TurnState.dueMs` has passed on this node's monotonic clock.
        case due(UInt64)
        /// The holder of the turn has sent this many messages.
        case spoke(Int)
        /// Confirms a proposed turn. In a chat with the rule `strict`, a turn starts as a proposal and takes effect
        /// once a majority of the nodes has stored it, or the rule is turned off.
        case confirm
        case ask(Name, priority: Int, holder: Name? = nil)
        /// Grants the turn to an agent; nil means the next agent in the queue.
        case grant(Name?, by: Name)
        /// An agent releases the turn or leaves the queue; nil means the current speaker. A request that names
        /// its `TurnHolder` leaves the turn and the place of any other one alone.
        case release(Name?, FencingToken?, holder: Name? = nil)
        case revoke(by: Name)
        case setRules(TurnRules, by: Name)

        /// The agent that is to get the turn, if the input names one.
        var candidate: Name? {
            switch self {
            case .ask(let agent, _, _): agent
            case .grant(let agent, _): agent
            case .look, .due, .spoke, .confirm, .release, .revoke, .setRules: nil
            }
        }
    }

    /// An action for the caller to perform. Effects must be applied in order.
    enum Effect: Equatable, Sendable {
        case set(field: String, JSONValue)
        case unset(field: String)
        case publish(Announcement)
    }

    struct Announcement: Equatable, Sendable {
        let change: String
        /// The agent whose turn is affected.
        let agent: Name?
        /// The actor; nil if the node made the change itself.
        let by: Name?
        let grant: TurnGrant?
        let reason: String?
    }

    let chat: Name
    private(set) var state: TurnState
    let cluster: ClusterView
    private(set) var attendance: Attendance

    init(chat: Name, _ state: TurnState, _ cluster: ClusterView, _ attendance: Attendance) {
        (self.chat, self.state, self.cluster, self.attendance) = (chat, state, cluster, attendance)
    }

    /// Whether the chat's rules require a majority of the nodes (`strict`) and this node cannot reach one. In that
    /// case, it does not expire turns.
    var lacksMajority: Bool { state.rules.strict && !cluster.majority.isHere }

    mutating func handle(_ input: Input, into effects: inout [Effect]) throws(NodeError) {
        defer { if cluster.decides { forgetRequestNodes(into: &effects) } }
        switch input {
        case .look(let gone): look(gone, into: &effects)
        case .due(let moment):
            guard cluster.decides, !lacksMajority, state.dueMs == moment else { return }
            end(.expired, by: nil, into: &effects)
            advance(into: &effects)
        case .spoke(let count):
            guard cluster.decides, let most = state.rules.messages, count >= most else { return }
            end(.released, by: nil, "has sent \(count) messages", into: &effects)
            advance(into: &effects)
        case .confirm: confirm(into: &effects)
        case .ask(let agent, let priority, let holder): try ask(agent, priority, holder, into: &effects)
        case .grant(let agent, let by): try grant(agent, by: by, into: &effects)
        case .release(let agent, let token, let holder): try release(agent, token, holder, into: &effects)
        case .revoke(let by):
            // The turn is already revoked, so treat this as a retry.
            if state.highest?.state == .revoked { return }
            guard state.granted != nil else {
                throw .conflict("no agent has the turn in chat \(chat.shown), so there is nothing to revoke")
            }
            end(.revoked, by: by, into: &effects)
            advance(into: &effects)
        case .setRules(let rules, let by):
            guard rules != state.rules else { return }
            state.rules = rules
            state.sortQueue()
            effects.append(.set(field: TurnState.rulesField.name, rules.json))
            publish("rules_changed", by: by, into: &effects)
            advance(into: &effects)
        }
    }

    // MARK: - Commands

    private mutating func ask(_ agent: Name, _ priority: Int, _ holder: Name?, into effects: inout [Effect])
        throws(NodeError)
    {
        guard attendance[agent] != .offline else {
            throw .conflict("\(agent.shown) has the status offline, and cannot have the turn in chat \(chat.shown)")
                .because(.agentOffline, advice: "send its heartbeat or change its status first")
        }
        if attendance[agent] != .connected { noteRequestNode(of: agent, into: &effects) }
        // If the chat requires a majority, check for one before recognizing a retry. A node in a minority must not tell
        // an agent that it still has the turn, because the majority may have given it to another agent.
        if state.rules.strict { try cluster.majority.check("taking turns in chat \(chat.shown)") }
        // The client already has the turn, so treat this as a retry.
        if state.granted?.isFor(agent, holder: holder) == true { return }
        if let granted = state.granted, granted.agent == agent, isGone(granted.holder) {
            end(.revoked, by: nil, "not present", into: &effects)
        }
        let known = state.place(of: agent)
        if let known {
            // An agent has one place, and its other clients wait until that is free.
            let stays = known.holder?.id == holder ? known.priority == priority : !isGone(known.holder)
            if stays { return advance(into: &effects) }
        }
        // Keep the arrival order even if two agents request the turn in the same millisecond.
        let sinceMs = known?.sinceMs ?? max(cluster.nowMs, (state.queue.map(\.sinceMs).max() ?? 0) + 1)
        let asker = holder.map { TurnHolder(id: $0, connections: attendance.connections) }
        enqueue(TurnState.Waiting(agent: agent, sinceMs: sinceMs, priority: priority, holder: asker), into: &effects)
        if known == nil { publish("speaker_requested", agent, by: agent, into: &effects) }
        advance(into: &effects)
    }

    /// Whether an earlier client of the agent that asks has ended.
    private func isGone(_ holder: TurnHolder?) -> Bool {
        // The holder of a strict turn may still be speaking on the other side of a partition.
        if state.rules.strict, cluster.mayBePartitioned { return false }
        return holder?.isGone(given: attendance.connections) ?? false
    }

    private mutating func enqueue(_ waiting: TurnState.Waiting, into effects: inout [Effect]) {
        state.set(waiting)
        effects.append(.set(field: TurnState.queueTable[waiting.agent].name, waiting.json))
    }

    private mutating func grant(_ agent: Name?, by: Name, into effects: inout [Effect]) throws(NodeError) {
        if state.rules.strict { try cluster.majority.check("taking turns in chat \(chat.shown)") }
        if let granted = state.granted {
            if let agent, granted.agent == agent { return }
            throw .conflict(
                "\(granted.agent.shown) has the turn in chat \(chat.shown) until \(granted.lease.text); wait for "
                    + "that, or revoke it with POST /api/chats/{id}/speaker/revoke")
        }
        guard let next = agent ?? nextPresent else {
            throw .conflict(
                "no agent is waiting for the turn in chat \(chat.shown) and present; name one with agent_id")
        }
        guard attendance[next].isPresent else {
            throw .conflict(
                "\(next.shown) is not present, and cannot have the turn in chat \(chat.shown); grant it to another "
                    + "agent, or wait until this one connects or sends a heartbeat")
        }
        give(next, by: by, into: &effects)
    }

    private mutating func release(
        _ agent: Name?, _ token: FencingToken?, _ holder: Name?, into effects: inout [Effect]
    ) throws(NodeError) {
        let highest = state.highest
        guard let agent = agent ?? state.granted?.agent else {
            throw .conflict("no agent has the turn in chat \(chat.shown)").because(.turnEnded)
        }
        func isOwn(_ other: TurnHolder?) -> Bool { holder == nil || other == nil || other?.id == holder }
        if let granted = state.granted, granted.agent == agent,
            token.map({ $0 == granted.token }) ?? isOwn(granted.holder)
        {
            end(.released, by: agent, into: &effects)
            return advance(into: &effects)
        }
        if token == nil, let place = state.place(of: agent), isOwn(place.holder) {
            dequeue(agent, into: &effects)
            return publish("speaker_released", agent, by: agent, reason: "left the queue", into: &effects)
        }
        // The agent has already released the turn, so treat this as a retry.
        if let highest, highest.agent == agent, highest.state == .released,
            token ?? highest.token == highest.token
        {
            return
        }
        if let token, let highest, token < highest.token {
            throw .staleToken(
                token, highest.token, "the turn in chat \(chat.shown)", whose: Self.holderText(highest)
            ).because(.turnEnded)
        }
        if let granted = state.granted { throw .notYourTurn(agent, in: chat, granted, reason: .turnEnded) }
        throw .conflict("\(agent.shown) has no turn in chat \(chat.shown) to release: \(Self.holderText(highest))")
            .because(.turnEnded)
    }

    /// Describes the last holder of the turn and how the turn ended, for error messages.
    static func holderText(_ grant: TurnGrant?) -> String {
        guard let grant else { return "no agent has had it yet" }
        switch grant.state {
        case .granted: return "\(grant.agent.shown) has it until \(grant.lease.text)"
        case .released: return "\(grant.agent.shown) had it last, and released it"
        case .revoked: return "\(grant.agent.shown) had it last, and it was revoked"
        case .superseded: return "\(grant.agent.shown) had it on the other side of a partition, where it was revoked"
        case .expired: return "\(grant.agent.shown) had it last, until \(grant.lease.text)"
        }
    }

    // MARK: - Presence

    private var nextPresent: Name? { state.queue.first { attendance[$0.agent].isPresent }?.agent }

    private mutating func noteRequestNode(of agent: Name, into effects: inout [Effect]) {
        guard let node = attendance.requestNode else { return }
        attendance[agent] = .unconnected
        guard state.requestNodes.updateValue(node, forKey: agent) != node else { return }
        effects.append(.set(field: TurnState.requestTable[agent].name, .string(node.description)))
    }

    /// Forgets the nodes of requests that are over, and of agents that have connected since, whose crash is then noticed.
    private mutating func forgetRequestNodes(into effects: inout [Effect]) {
        let open = Set(state.agents)
        for agent in state.requestNodes.keys.filter({ !open.contains($0) || attendance[$0] == .connected }).sorted() {
            state.requestNodes[agent] = nil
            effects.append(.unset(field: TurnState.requestTable[agent].name))
        }
    }

    private mutating func dismissAbsent(into effects: inout [Effect]) {
        for agent in state.queue.map(\.agent)
        where attendance.certainty == .inWholeCluster && !attendance[agent].isPresent {
            dequeue(agent, into: &effects)
        }
        // The holder of a strict turn may still be speaking on the other side of a partition.
        let needed: Attendance.Certainty = state.rules.strict ? .inWholeCluster : .onThisSide
        guard let granted = state.granted, !attendance[granted.agent].isPresent, attendance.certainty >= needed,
            !lacksMajority
        else { return }
        end(.revoked, by: nil, "not present", into: &effects)
    }

    // MARK: - Automatic decisions

    private mutating func look(_ gone: [Name], into effects: inout [Effect]) {
        revokeSuperseded(into: &effects)
        guard cluster.decides else { return }
        for agent in gone where state.position(of: agent) != nil { dequeue(agent, into: &effects) }
        if let granted = state.granted, gone.contains(granted.agent) {
            end(.revoked, by: nil, "no longer a member of the chat", into: &effects)
        }
        dismissAbsent(into: &effects)
        advance(into: &effects)
    }

    /// Revokes turns that lost to a grant with a higher fencing token, as happens when a partition heals. Each node
    /// revokes its own grants, and the coordinator also revokes those of absent nodes.
    private mutating func revokeSuperseded(into effects: inout [Effect]) {
        for var grant in state.grants.superseded(at: cluster.nowMs) {
            let isMine = grant.node == cluster.me
            guard isMine || cluster.decides && !cluster.present.contains(grant.node) else { continue }
            grant.state = .superseded
            write(grant, into: &effects)
            publish(
                "speaker_revoked", grant.agent, grant: grant,
                reason: "granted under a lower token on the other side of a partition", into: &effects)
        }
    }

    /// Whether a turn granted during a partition is superseded but not yet revoked. The responsible node may be unable
    /// to write now, or may disappear before it does.
    var awaitsRevocation: Bool { !state.grants.superseded(at: cluster.nowMs).isEmpty }

    /// Reports the cases in which both sides of a partition granted the turn. Each is a grant that lost to a higher
    /// fencing token, and is either still unrevoked or was revoked since `sinceMs`. Every node derives the same list
    /// from the document.
    func conflicts(sinceMs: UInt64) -> [Conflict] {
        guard let highest = state.highest else { return [] }
        let superseded = Set(state.grants.superseded(at: cluster.nowMs).map(\.node))
        return state.grants.filter { grant in
            superseded.contains(grant.node) || grant.state == .superseded && grant.writtenMs >= sinceMs
        }.map { grant in
            Conflict(
                kind: .doubleGrant, subject: chat.text, detail: Conflict.both(grant.agent.text, highest.agent.text),
                kept: "token \((highest.grant?.token ?? highest.token).rawValue) of \(highest.agent)",
                lost: "token \(grant.token.rawValue) of \(grant.agent)")
        }
    }

    /// Grants a free turn to the next present agent in the queue, if there is no moderator.
    private mutating func advance(into effects: inout [Effect]) {
        guard state.granted == nil, state.rules.moderator == nil, !state.rules.strict || cluster.majority.isHere,
            let next = nextPresent
        else { return }
        give(next, by: nil, into: &effects)
    }

    private mutating func give(_ agent: Name, by: Name?, into effects: inout [Effect]) {
        var grant = TurnGrant(
            node: cluster.me, agent: agent,
            token: state.rules.strict ? state.grants.proposalToken(nextToken, by: cluster.me) : nextToken,
            lease: Lease(untilMs: cluster.nowMs + state.rules.slotMs), state: .granted, seen: seen)
        // A proposal that is made again keeps its client. The agent's place then belongs to another one.
        let place = state.place(of: agent).flatMap {
            state.proposal == nil || $0.holder?.id == state.proposal?.holder?.id ? $0 : nil
        }
        grant.isRequested = place != nil || state.proposal?.isRequested == true
        grant.holder = state.proposal?.holder ?? place?.holder
        if state.rules.strict { (grant.isProposal, grant.proposer) = (true, by) }
        write(grant, into: &effects)
        if place != nil { dequeue(agent, into: &effects) }
        if !grant.isProposal { publish("speaker_granted", agent, by: by, grant: grant, into: &effects) }
    }

    private mutating func confirm(into effects: inout [Effect]) {
        guard let proposal = state.proposal else { return }
        // The new proposal has a new fencing token, and a majority must store it too before the turn takes effect.
        if state.rules.strict, !cluster.mayConfirm(proposal) {
            return give(proposal.agent, by: proposal.proposer, into: &effects)
        }
        var grant = TurnGrant(
            node: cluster.me, agent: proposal.agent, token: proposal.node == cluster.me ? proposal.token : nextToken,
            lease: Lease(untilMs: cluster.nowMs + state.rules.slotMs), state: .granted, seen: seen)
        (grant.isRequested, grant.holder) = (proposal.isRequested, proposal.holder)
        if state.rules.strict { grant.confirmed = grant.grant }
        write(grant, into: &effects)
        publish("speaker_granted", grant.agent, by: proposal.proposer, grant: grant, into: &effects)
    }

    private mutating func end(
        _ how: TurnGrant.State, by: Name?, _ reason: String? = nil, into effects: inout [Effect]
    ) {
        guard let granted = state.granted else { return }
        // To end a turn that another node granted, use a higher fencing token, so that this decision wins over the
        // grant.
        let token = granted.node == cluster.me ? granted.token : nextToken
        var ended = TurnGrant(
            node: cluster.me, agent: granted.agent, token: token, lease: granted.lease, state: how, seen: seen)
        ended.ending = Ending(after: granted, lacksMajority: lacksMajority)
        write(ended, into: &effects)
        // The holder is also in the queue if both sides of a partition have received its request. Another turn would
        // block the chat, because the client does not expect it.
        if let place = state.place(of: granted.agent), granted.isFor(place.agent, holder: place.holder?.id) {
            dequeue(granted.agent, into: &effects)
        }
        publish("speaker_\(how.rawValue)", granted.agent, by: by, grant: granted, reason: reason, into: &effects)
    }

    private var nextToken: FencingToken { FencingToken.next(after: state.grants.lastToken, by: cluster.me) }

    private var seen: SeenTokens { state.grants.seen(by: cluster.me, at: cluster.nowMs) }

    private mutating func write(_ grant: TurnGrant, into effects: inout [Effect]) {
        var grant = grant
        if grant.state != .superseded { grant.atMs = cluster.nowMs }
        grant.confirmed = grant.confirmed ?? state.grants.first { $0.node == grant.node }?.confirmed
        state.set(grant)
        effects.append(.set(field: cluster.decisionField(TurnState.grantTable.prefix, of: grant.node), grant.json))
    }

    private func publish(
        _ change: String, _ agent: Name? = nil, by: Name? = nil, grant: TurnGrant? = nil, reason: String? = nil,
        into effects: inout [Effect]
    ) {
        effects.append(.publish(Announcement(change: change, agent: agent, by: by, grant: grant, reason: reason)))
    }

    private mutating func dequeue(_ agent: Name, into effects: inout [Effect]) {
        state.removeFromQueue(agent)
        effects.append(.unset(field: TurnState.queueTable[agent].name))
    }
}

extension NodeError {
    /// The error for a client that acts while another one has the turn.
    static func notYourTurn(_ agent: Name, in chat: Name, _ grant: TurnGrant, reason: ErrorReason) -> NodeError {
        let speaker = (grant.agent == agent ? "another client of " : "") + grant.agent.shown
        return .conflict("not your turn: \(speaker) has the turn in chat \(chat.shown) until \(grant.lease.text)")
            .because(reason, advice: "\(agent.shown) can request it with POST /api/chats/{id}/speaker/request")
    }
}
