import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A step or a posted task, as its agent receives it.
struct Assignment: JSONView {
    let state: TaskState, claim: TaskClaim
    let input: TaskInput
    /// For a gateway: the agent whose work it does.
    let prompt: (agent: Name, settings: Prompt)?
    let concurrencyKey: Name?, confirmsStop: Bool, stopAfterMs: UInt64?

    static let schemaName: String? = "Work"
    static let fields: [JSONField<Self>] = [
        .computed("id", \.state.id, .anyName), .incarnation { $0.state.incarnation },
        .computed("execution_id", \.state.offer?.execution, .optional(.anyName)).omittingNull,
        .computed("workflow", \.state.offer?.workflow, .optional(.anyName)).omittingNull,
        .computed("step", \.state.offer?.step, .optional(.text)).omittingNull,
        .computed("description", \.state.terms.description, .text),
        .computed("created_by", \.state.terms.createdBy, .anyName),
        .computed(
            "capability", \.state.terms.skills.first, .optional(.anyName),
            "The capability for which the agent was chosen."),
        .computed("attempt", \.claim.attempt, .count), .computed("token", \.claim.token, .record),
        .computed("input", { $0.input.value ?? .string($0.state.terms.description) }, .json),
        .computed("parts", \.input.parts, TaskPart.list).omitting(json: "[]"),
        .computed("conversation_id", \.input.conversation, .optional(.anyName)).omittingNull,
        .computed("concurrency_key", \.concurrencyKey, .optional(.anyName), "The key under which the task runs.")
            .omittingNull,
        .computed(
            "confirms_stop", { $0.confirmsStop ? true : nil }, .optional(.bool),
            "After `cancel`, send heartbeats until the work has stopped, and then `fail`. Other tasks wait for that."
        ).omittingNull,
        .computed("strict", \.state.terms.strict, .bool, "Upload the blobs of this task at the level `majority`.")
            .omitting(json: "false"),
        .computed("metadata", \.input.metadata, .optional(.object)).omittingNull,
        .computed(
            "traceparent", { $0.input.trace ?? $0.state.record.trace }, .optional(.record),
            "The parent for the agent's spans."
        ).omittingNull,
        .computed(
            "journal", \.state.record.line.head, .optional(.record), "The head of its journal, unless that is empty."
        ).omittingNull,
        .computed(
            "losses", \.claim.losses, .count, "How many of its workers have disappeared since it last made progress."
        ).omitting(json: "0"),
        .computed("checkpoint", \.state.record.checkpoint, .json, "The checkpoint of an earlier attempt."),
        .computed(
            "deadline_at", { $0.state.timeoutMs(of: $0.claim) ?? $0.claim.lease.untilMs }, .time,
            "The timeout of the attempt; without one, the end of its lease."),
        .computed("lease_expires_at", \.claim.lease.untilMs, .time, "Each heartbeat extends this time."),
        .stopAfterMs { $0.stopAfterMs },
        .computed("cancellation", \.state.cancellation, .optional(.record), "Set if the task only has to clean up.")
            .omittingNull,
        .computed(
            "agent_id", { $0.prompt?.agent }, .optional(.anyName),
            "For a gateway: the prompt agent that the task is for."
        )
        .omittingNull,
        .computed(
            "prompt", { $0.prompt?.settings }, .optional(.record), "For a gateway: that agent's model and prompt."
        ).omittingNull,
    ]
}

/// A claim that this node has sent to its agent.
struct Delivery: Sendable {
    let session: SessionID
    /// The first token of the attempt.
    let token: FencingToken
    /// See `TaskState.subject`.
    let subject: Name
    let incarnation: WorkIncarnation?
    /// Whether the agent has reported its end, and so needs no `cancel`.
    var isReported = false
    var knowsCancellation = false
    var search: InputSearch?
    var ready: Tasks.ReadyNotice?
}

/// The connections of agents to this node: WebSockets and long polls that take work.
extension Tasks {
    /// A request that waits for work.
    struct Poll: Sendable {
        let request: RequestID, agent: Name
        var due: Instant
        var isExtended = false
        var tasks: [Assignment] = []
    }

    struct WorkRequest: JSONRecord {
        var agent: Name?
        var most = 1, waitMs = 0
        var code = WorkerVersion.Announcement()

        static let fields: [JSONField<Self>] = [
            .agent(\.agent), .field("max", \.most, .integer(1...1_000), "The maximum number of tasks."),
            .waitMs(\.waitMs), .inline(\.code),
        ]
    }

    private struct Capacity: JSONRecord {
        var most = 1
        var instance: WorkerInstance?
        var code = WorkerVersion.Announcement()

        static let fields: [JSONField<Self>] = [
            .field("max", \.most, .integer(0...Presence.maximumLimit)), .inline(\.code),
            .ifSet(
                "instance", \.instance, WorkerInstance.type,
                "A random id of the worker's process, the same on each of its connections. After a disconnection, "
                    + "its tasks wait 10 seconds for it before another process of the agent gets them."),
        ]
    }

    package static let commands = [workCommand, journalCommand] + reportCommands

    private static let workCommand = Command<Self>(
        "work", reply: .acknowledgement("working"), needs: [.work()], audit: .exempt(.work)
    ) {
        (service: inout Self, capacity: Capacity, tx) in try service.work(capacity, &tx)
    }

    /// The session of a command, and its agent.
    static func worker(_ tx: borrowing Transaction) throws(NodeError) -> (session: SessionID, agent: Name) {
        guard let session = tx.call.session, let agent = tx.clients.sessions[session]?.agent else {
            throw .invalid(
                "identify the agent first: {\"type\":\"identify\",\"agent_id\":\"NAME\"}, or connect with ?agent=NAME")
        }
        return (session, agent)
    }

    /// Checks that the caller may wait for work as this agent. Returns the tasks that it may be given; nil for all.
    private static func admit(_ agent: Name, _ tx: borrowing Transaction) throws(NodeError) -> WorkScope? {
        if tx.agents.isGateway(agent) { try tx.agents.checkMayBeGateway() }
        guard let scope = tx.agents.workScope(of: tx.caller) else { return nil }
        guard scope.encoded.count <= WorkScope.maximumBytes else {
            throw NodeError(
                .tooLarge,
                "a worker's `work` grants may have \(WorkScope.maximumBytes) bytes; use a token with fewer")
        }
        return scope
    }

    private mutating func work(_ capacity: Capacity, _ tx: inout Transaction) throws -> Response<NoContent> {
        let (session, agent) = try Self.worker(tx)
        let scope = try Self.admit(agent, tx)
        var instance = capacity.instance
        if let earlier = tx.clients.presence.mine[session]?.work {
            guard instance == nil || instance == earlier.instance else {
                throw NodeError.invalid(
                    field: "instance", "differs from the first work command of this connection; open a new connection")
            }
            instance = earlier.instance
            if let version = capacity.code.name, version != tx.clients.presence.mine[session]?.version?.name {
                throw NodeError.invalid(
                    field: "version", "differs from the first work command of this connection; open a new connection")
            }
        } else if tx.clients.presence.mine[session]?.groups.count ?? 0 > Presence.maximumGroups - 2 {
            // A worker joins up to two presence groups, and peers refuse a session with too many.
            throw NodeError.invalid("this connection consumes too many groups to take work too; use another connection")
        } else if let version = capacity.code.version(at: tx.nowMs) {
            tx.clients.presence.join(session, version.group, limit: 0)
        }
        if let scope { tx.clients.presence.restrictWork(of: session, to: scope) }
        // With 0, the session stays in the group, so that it keeps the tasks that it has.
        tx.clients.presence.join(session, instance?.group ?? Workers.group, limit: capacity.most)
        board.workers.notePresenceChanged()
        return .noContent()
    }

    // MARK: - Long polls

    /// Makes a request a worker, until it has tasks or its time is up.
    mutating func poll(_ claim: WorkRequest, _ tx: inout Transaction) throws -> Response<[Assignment]> {
        let (agent, nowMs) = (try tx.agent(or: claim.agent), tx.nowMs)
        let scope = try Self.admit(agent, tx)
        guard let request = tx.call.request, tx.call.canWait else {
            throw NodeError.unavailable("too many requests are waiting at this node; retry later or at another node")
        }
        let session = SessionID.poll(after: lastPoll, &tx)
        lastPoll = session
        pollsByRequest[request, default: []].append(session)
        polls[session] = Poll(
            request: request, agent: agent, due: tx.now.advanced(milliseconds: UInt64(max(claim.waitMs, 20))))
        tx.clients.presence.open(session, agent: agent, isStream: true, nowMs: nowMs)
        if let scope { tx.clients.presence.restrictWork(of: session, to: scope) }
        if let version = claim.code.version(at: nowMs) { tx.clients.presence.join(session, version.group, limit: 0) }
        tx.clients.presence.join(session, Workers.group, limit: claim.most)
        board.workers.notePresenceChanged()
        return respond(toPoll: session, &tx)
    }

    private static func work(for poll: SessionID) -> WaitKey { .condition("work", "\(poll.rawValue)") }

    /// The core's own time limit is never reached, because a poll has to be closed when it ends.
    private mutating func respond(toPoll session: SessionID, _ tx: inout Transaction) -> Response<[Assignment]> {
        guard let poll = polls[session], poll.tasks.isEmpty, tx.now < poll.due, !tx.call.isClosing else {
            return .ok(closePoll(session, &tx))
        }
        return .wait(
            for: Self.work(for: session), ms: Int(Int32.max), retryAt: poll.due, isLongPoll: true, else: .ok([])
        ) {
            (service: inout Self, tx) in service.respond(toPoll: session, &tx)
        }
    }

    /// Returns the tasks that were assigned to the poll.
    private mutating func closePoll(_ session: SessionID, _ tx: inout Transaction) -> [Assignment] {
        guard let poll = polls.removeValue(forKey: session) else { return [] }
        pollsByRequest[poll.request]?.removeAll { $0 == session }
        if pollsByRequest[poll.request]?.isEmpty == true { pollsByRequest[poll.request] = nil }
        let now = tx.now
        tx.clients.presence.close(session, now: now)
        board.workers.notePresenceChanged()
        return poll.tasks
    }

    /// Closes a poll that gets no response. Its tasks are returned to their coordinators.
    mutating func dropPoll(_ session: SessionID, _ tx: inout Transaction) {
        for assignment in closePoll(session, &tx) where deliveries[assignment.state.id]?.session == session {
            deliveries[assignment.state.id] = nil
            documents.recheck(assignment.state.id)
        }
    }

    // MARK: - Sending

    /// Sends a task to its agent if that is connected to this node, and tells an earlier agent to stop. `state` is nil
    /// for a task that no longer exists.
    mutating func deliver(_ task: Name, _ state: TaskState?, _ tx: inout Transaction) {
        defer { if let cancellation = state?.cancellation { send(cancellation, of: task, &tx) } }
        let claim = state?.active.flatMap { $0.seat?.node == tx.cluster.me ? $0 : nil }
        if let sent = deliveries[task] {
            guard sent.session != claim?.seat?.session || sent.token != claim?.firstToken else { return }
            deliveries[task] = nil
            if !sent.isReported, state?.result?.token != sent.token, tx.clients.sessions[sent.session] != nil {
                tx.clients.send("cancel", to: sent.session) { $0.append(member: "task", canonical: task.canonical) }
            }
        }
        guard let state, let claim, let session = claim.seat?.session, !state.isReturned else { return }
        guard !claim.isProposal else { return state.demand == .blocked ? () : extendPoll(session, tx) }
        if session.isPoll {
            guard polls[session] != nil, state.demand != .blocked else {
                // A poll from before a restart may have received the task.
                if session.run == lastPoll?.run { giveBack(claim, of: state, &tx) }
                return
            }
            let assignment = assignment(state, claim, tx)
            polls[session]?.tasks.append(assignment)
            tx.wake(Self.work(for: session))
        } else {
            guard tx.clients.sessions[session]?.agent == claim.worker?.agent else { return }
            // After a restart, the session's id may belong to another process of the agent.
            guard tx.clients.presence.mine[session]?.work?.instance == claim.instance else { return }
            guard mayReceive(state, claim, at: session, &tx) else { return giveBack(claim, of: state, &tx) }
            guard state.demand != .blocked else {
                if claim.mayBeUndelivered { giveBack(claim, of: state, &tx) }
                return
            }
            let text = assignment(state, claim, tx).encoded()
            tx.clients.send("task", to: session, ref: nil) { out in
                out.append(key: "data")
                out += text
            }
        }
        deliveries[task] = Delivery(
            session: session, token: claim.firstToken, subject: state.subject, incarnation: state.incarnation)
        deliveries[task]?.knowsCancellation = state.cancellation != nil
        if !session.isPoll, claim.atMs != claim.startedMs { resendInputs(of: task, startedMs: claim.startedMs, &tx) }
    }

    /// Checks the coordinator's choice against a session's current grants. If they differ from the scope that the session
    /// has announced, as after an upgrade, it is announced again, so that the coordinator chooses another worker.
    private mutating func mayReceive(
        _ state: TaskState, _ claim: TaskClaim, at session: SessionID, _ tx: inout Transaction
    ) -> Bool {
        guard let caller = tx.clients.sessions[session]?.caller else { return false }
        guard let scope = tx.agents.workScope(of: caller) else { return true }
        let skills = claim.gateway == nil ? state.terms.skills : []
        if scope.includes(state.subject), tx.agents.covers(skills, scope) { return true }
        if scope.encoded.count <= WorkScope.maximumBytes { tx.clients.presence.restrictWork(of: session, to: scope) }
        board.workers.notePresenceChanged()
        return false
    }

    /// Tells the agent that holds a task to clean up, once the coordinator has started the time limit.
    private mutating func send(_ cancellation: Cancellation, of task: Name, _ tx: inout Transaction) {
        guard let sent = deliveries[task], !sent.knowsCancellation, cancellation.expiresMs != nil,
            tx.clients.sessions[sent.session] != nil
        else { return }
        deliveries[task]?.knowsCancellation = true
        tx.clients.send("cancelling", to: sent.session) { out in
            out.append(member: "task", canonical: task.canonical)
            out.append(key: "data")
            out += cancellation.encoded()
        }
    }

    /// Notifies the coordinator that a claim has not reached its agent, so that it does not count as an attempt.
    private mutating func giveBack(_ claim: TaskClaim, of state: TaskState, _ tx: inout Transaction) {
        let field = TaskField.returned["\(tx.cluster.me)/\(claim.node)"]
        _ = try? put(field.set(claim.firstToken), in: state, isLimited: false, &tx)
    }

    /// Keeps a long poll open until a majority has had the time to store the claim that was proposed for it.
    private mutating func extendPoll(_ session: SessionID, _ tx: borrowing Transaction) {
        guard var poll = polls[session], !poll.isExtended else { return }
        (poll.due, poll.isExtended) = (max(poll.due, tx.now.advanced(milliseconds: tx.settings.ackTimeoutMs)), true)
        polls[session] = poll
    }

    private func assignment(_ state: TaskState, _ claim: TaskClaim, _ tx: borrowing Transaction) -> Assignment {
        let prompt = claim.gateway == nil ? nil : Prompt(of: claim.agent, tx).map { (claim.agent, $0) }
        return Assignment(
            state: state, claim: claim, input: (try? input(of: state, tx)) ?? TaskInput(), prompt: prompt,
            concurrencyKey: concurrencyKey(of: state, tx), confirmsStop: runsUnderPermit(state, tx),
            stopAfterMs: state.stopAfterMs(under: claim, tx))
    }
}
