import CRDT
import Engine
import Gossip
import JSON
import Kit

/// A step or a posted task, as its agent receives it.
struct Assignment: JSONView {
    let id: Name
    var execution: Name?, workflow: Name?
    var step: String?, description: String?
    var createdBy: Name?
    let capability: Name?
    let attempt: Int
    let token: FencingToken
    let input: JSONValue, checkpoint: JSONValue
    let deadlineMs: UInt64
    var prompt: (agent: Name, settings: Prompt)?

    static let schemaName: String? = "Work"
    static let fields: [JSONField<Self>] = [
        .computed("id", \.id, .anyName), .computed("execution_id", \.execution, .optional(.anyName)).omittingNull,
        .computed("workflow", \.workflow, .optional(.anyName)).omittingNull,
        .computed("description", \.description, .optional(.text), "For a posted task.").omittingNull,
        .computed("created_by", \.createdBy, .optional(.anyName)).omittingNull,
        .computed("capability", \.capability, .optional(.anyName), "The capability for which the agent was chosen."),
        .computed("step", \.step, .optional(.text)).omittingNull, .computed("attempt", \.attempt, .count),
        .computed("token", \.token, .record), .computed("input", \.input, .json),
        .computed("checkpoint", \.checkpoint, .json, "The checkpoint of an earlier attempt."),
        .computed("deadline_at", \.deadlineMs, .time),
        .computed("agent_id", { $0.prompt?.agent }, .optional(.anyName), "For a gateway: the agent whose work it does.")
            .omittingNull,
        .computed(
            "prompt", { $0.prompt?.settings }, .optional(.record), "For a gateway: that agent's model and prompt."
        ).omittingNull,
    ]
}

/// Agents take tasks, over `/ws` or by long polls.
extension Workflows {
    /// An agent that waits for work may be given any task.
    static let working: [Need] = [.all(.read, .task, ">"), .all(.write, .task, ">")]

    /// A request that waits for work.
    struct Poll: Sendable {
        var due: Instant
        var isExtended = false
        var tasks: [Assignment] = []
    }

    struct Claim: JSONRecord {
        var agent: Name?
        var most = 1, waitMs = 0

        static let fields: [JSONField<Self>] = [
            .agent(\.agent), .field("max", \.most, .integer(1...1_000), "The most tasks."), .waitMs(\.waitMs),
        ]
    }

    private struct Capacity: JSONRecord {
        var most = 1

        static let fields: [JSONField<Self>] = [.field("max", \.most, .integer(0...Presence.maximumLimit))]
    }

    package static let commands = [workCommand] + reportCommands

    private static let workCommand = Command<Self>("work", reply: .acknowledgement("working"), needs: working) {
        (service: inout Self, capacity: Capacity, tx) in try service.work(atMost: capacity.most, &tx)
    }

    /// The session of a command, and its agent.
    static func worker(_ tx: borrowing Transaction) throws(NodeError) -> (session: SessionID, agent: Name) {
        guard let session = tx.call.session, let agent = tx.clients.sessions[session]?.agent else {
            throw .invalid(
                "say who you are first: {\"type\":\"identify\",\"agent_id\":\"NAME\"}, or connect with ?agent=NAME")
        }
        return (session, agent)
    }

    private mutating func work(atMost most: Int, _ tx: inout Transaction) throws -> Response<NoContent> {
        let (session, agent) = try Self.worker(tx)
        if tx.agents.isGateway(agent) { try tx.agents.checkMayBeGateway() }
        if most == 0 {
            tx.clients.presence.leave(session, Workers.group)
        } else {
            tx.clients.presence.join(session, Workers.group, limit: most)
        }
        workers.noteChange()
        return .noContent()
    }

    // MARK: - Long polls

    /// Makes a request a worker, until it has tasks or its time is up.
    mutating func claim(_ claim: Claim, _ tx: inout Transaction) throws -> Response<[Assignment]> {
        let (agent, nowMs) = (try tx.agent(or: claim.agent), tx.nowMs)
        if tx.agents.isGateway(agent) { try tx.agents.checkMayBeGateway() }
        guard let request = tx.call.request, tx.call.canWait else {
            throw NodeError.unavailable("too many requests wait here already; retry later or at another node")
        }
        polls[request] = Poll(due: tx.now.advanced(milliseconds: UInt64(max(claim.waitMs, 20))))
        tx.clients.presence.open(Workers.poll(request), agent: agent, isStream: true, nowMs: nowMs)
        tx.clients.presence.join(Workers.poll(request), Workers.group, limit: claim.most)
        workers.noteChange()
        missed.remove(request)
        return respond(toPoll: request, &tx)
    }

    private static func work(for request: RequestID) -> WaitKey { .condition("work", "\(request.rawValue)") }

    /// The core's own time limit is never reached, because a poll has to be closed when it ends.
    private mutating func respond(toPoll request: RequestID, _ tx: inout Transaction) -> Response<[Assignment]> {
        guard let poll = polls[request], poll.tasks.isEmpty, tx.now < poll.due, !tx.call.isClosing else {
            return .ok(closePoll(request, &tx))
        }
        return .wait(
            for: Self.work(for: request), ms: Int(Int32.max), retryAt: poll.due, isLongPoll: true, else: .ok([])
        ) {
            (service: inout Self, tx) in service.respond(toPoll: request, &tx)
        }
    }

    /// Returns the tasks that the request was given.
    @discardableResult
    mutating func closePoll(_ request: RequestID, _ tx: inout Transaction) -> [Assignment] {
        guard let poll = polls.removeValue(forKey: request) else { return [] }
        missed.insert(request)
        tx.clients.presence.close(Workers.poll(request))
        workers.noteChange()
        return poll.tasks
    }

    // MARK: - Giving

    /// Sends the agents here the parts of an execution that they were given, and tells them what nobody needs any more.
    mutating func deliver(_ execution: Execution, _ tx: inout Transaction) {
        var current: Set<Name> = []
        let slice = tx.meter.slice()
        for part in execution.open {
            // A cancellation is sent to the agent at once, although the execution still waits for a result.
            guard let claim = execution.claim(part.name), claim.state == .running,
                !part.isDraining || execution.cancelledMs == nil
            else { continue }
            let task: Name = "\(execution.id):\(part.name)"
            // Another node may have lost sight of an agent that is still connected here.
            func isHeldHere(_ other: PartClaim) -> Bool {
                other.seat?.node == tx.cluster.me && other.acts == claim.acts
            }
            if claim.isProvisional, execution.claims[part.name, default: []].contains(where: isHeldHere) {
                current.insert(task)
            }
            guard let seat = claim.seat, seat.node == tx.cluster.me else { continue }
            current.insert(task)
            // The claim stays until the coordinator has seen the failure.
            guard execution.failure(part.name) == nil else { continue }
            if claim.isProposal {
                holdPoll(seat.session, tx)
                continue
            }
            guard !tx.meter.isOver(slice) else {
                documents.recheck(execution.id)
                continue
            }
            let isWanted = hand(task, claim.token, to: claim.agent, at: seat.session, &tx) {
                Self.task(task, part, claim, execution, $0)
            }
            if !isWanted { release(part.name, claim, execution, &tx) }
        }
        let prefix = "\(execution.id):"
        for (session, tasks) in sent {
            for task in tasks.keys.sorted() where !current.contains(task) {
                guard let part = task.text.dropping(prefix: prefix) else { continue }
                withdraw(task, from: session, isDone: execution.result(part) != nil, &tx)
            }
        }
    }

    /// Keeps a request for work open until a majority has had the time to store the claim that was proposed for it.
    mutating func holdPoll(_ session: SessionID, _ tx: borrowing Transaction) {
        guard Workers.isPoll(session) else { return }
        let request = Workers.request(session)
        guard var poll = polls[request], !poll.isExtended else { return }
        (poll.due, poll.isExtended) = (max(poll.due, tx.now.advanced(milliseconds: tx.settings.ackTimeoutMs)), true)
        polls[request] = poll
    }

    /// Sends an agent here a task that it was given, once. Returns false if the agent did not wait long enough.
    mutating func hand(
        _ task: Name, _ token: FencingToken, to agent: Name, at session: SessionID, _ tx: inout Transaction,
        _ data: (borrowing Transaction) -> Assignment
    ) -> Bool {
        guard sent[session]?[task] != token else { return true }
        if Workers.isPoll(session) {
            let request = Workers.request(session)
            guard polls[request] != nil else { return sent[session]?[task] != nil || !missed.contains(request) }
            polls[request]?.tasks.append(data(tx))
            tx.wake(Self.work(for: request))
        } else {
            guard tx.clients.sessions[session]?.agent == agent else { return true }
            let text = data(tx).encoded()
            tx.clients.send("task", to: session, ref: nil) { out in
                out.append(key: "data")
                out += text
            }
        }
        sent[session, default: [:]][task] = token
        return true
    }

    mutating func withdraw(
        _ task: Name, from session: SessionID, isDone: Bool, _ tx: inout Transaction
    ) {
        sent[session]?[task] = nil
        if sent[session]?.isEmpty ?? false, Workers.isPoll(session) { sent[session] = nil }
        guard !isDone, tx.clients.sessions[session] != nil else { return }
        tx.clients.send("cancel", to: session) { $0.append(member: "task", canonical: task.canonical) }
    }

    /// Returns a part whose agent has stopped waiting here. That does not count as a failed attempt.
    private func release(_ part: String, _ claim: PartClaim, _ execution: Execution, _ tx: inout Transaction) {
        let result = PartResult(
            token: claim.token, agent: claim.agent, reason: "\(claim.agent.shown) did not wait any longer",
            isLost: true, basis: execution.resultBasis(part))
        _ = try? ExecutionField.result.put(result.stored, part: part, of: execution.id, &tx)
    }

    private static func task(
        _ id: Name, _ part: Execution.Part, _ claim: PartClaim, _ execution: Execution, _ tx: borrowing Transaction
    ) -> Assignment {
        var prompt: (Name, Prompt)?
        if case .agent = execution.work(part), let agent = part.target, agent != claim.agent {
            prompt = Prompt(of: agent, tx).map { (agent, $0) }
        }
        let capability: Name? = if case .capability(let skill) = execution.work(part) { skill } else { nil }
        return Assignment(
            id: id, execution: execution.id, workflow: execution.terms.workflow,
            step: execution.workflow.steps[part.step].id, capability: capability, attempt: claim.attempt,
            token: claim.token, input: (try? execution.input(part, tx.meter)) ?? .null,
            checkpoint: execution.note(part.name), deadlineMs: claim.untilMs, prompt: prompt)
    }
}
