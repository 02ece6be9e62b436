import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit
import Spending
import Tasks

/// Agents take tasks, over `/ws` or by asking, and answer at any node.
extension Workflows {
    /// Performs the commands of agents on `/ws`: `work`, and what they say of their tasks.
    package mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ tasks: inout Tasks,
        _ tx: inout Transaction
    ) throws(NodeError) {
        if command == "channels" {
            try message.checkMembers([], bytes)
            try tx.check(Self.watching)
            watchers[session] = .channels
            if message.ref != nil { tx.clients.send("channels", to: session, ref: message.ref) }
            return
        }
        guard let agent = tx.clients.sessions[session]?.agent else {
            throw .invalid(
                "say who you are first: {\"type\":\"identify\",\"agent\":\"NAME\"}, or connect with ?agent=NAME")
        }
        guard command != "work" else {
            try message.checkMembers(["max"], bytes)
            try tx.check(WorkflowRequest.work)
            if tx.agents.isGateway(agent) { try tx.agents.checkMayBeGateway() }
            let most = try message.number("max", 0...Presence.maximumLimit, bytes) ?? 1
            if most == 0 {
                tx.clients.presence.leave(session, Workers.group)
            } else {
                tx.clients.presence.join(session, Workers.group, limit: most)
            }
            workers.noteChange()
            if message.ref != nil { tx.clients.send("working", to: session, ref: message.ref) }
            return
        }
        guard let verb = WorkflowRequest.Verb(rawValue: command) else { return }
        var caller = tx.caller
        caller.agent = agent
        let call = Call(SessionCall(session, ref: message.ref, done: verb.done), caller: caller)
        let task = try RequestBody(bytes).requiredText("task")
        try report(task, verb, call, bytes, &tasks, &tx)
        if verb.isFinal { sent[session]?[task] = nil }
    }

    /// The execution and the part that a task is; nil for one that was posted by itself.
    package static func part(_ task: String, _ tx: borrowing Transaction) -> (execution: String, part: String)? {
        guard let colon = task.lastIndex(of: ":") else { return nil }
        let (id, part) = (String(task[..<colon]), String(task[task.index(after: colon)...]))
        return tx.documents.exists(DocumentKind.execution.name(id)) ? (id, part) : nil
    }

    /// Takes what an agent says of a task, at whichever node it says so.
    mutating func report(
        _ task: String, _ verb: WorkflowRequest.Verb, _ call: Call, _ bytes: RawSpan, _ tasks: inout Tasks,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let body = try RequestBody(bytes)
        try Usage.check(body["usage"] ?? .null)
        guard let agent = try tx.caller.agent(or: try body.text("agent_id"), "agent_id") else {
            throw .invalid(field: "agent_id", "required, the agent that does the task")
        }
        if let (id, part) = Self.part(task, tx) {
            try tx.cluster.checkWritable()
            try report(
                task, try execution(id, for: tx.caller, tx), part, verb, body, by: agent, &tx)
        } else {
            try tx.check(TaskRequest.complete(task).needs)
            // The coordinator of the task decides, and its answer is the client's.
            switch verb {
            case .complete:
                flush(task, &tx)
                guard body["result"] == nil, let said = try tasks.said(about: task, tx) else {
                    return try tasks.answer(.complete(task), call, bytes, &tx)
                }
                let whole = JSONValue.object(body.members.filter { $0.key != "result" } + [("result", said)]).encoded()
                return try tasks.answer(.complete(task), call, whole.span.bytes, &tx)
            case .fail:
                flush(task, &tx)
                return try tasks.answer(.fail(task), call, bytes, &tx)
            case .checkpoint, .log, .output, .ask:
                try tx.cluster.checkWritable()
                let claim = try tasks.state(of: task, tx).claimed
                guard let claim, claim.agent.isSame(as: agent), try body.token() ?? claim.token == claim.token else {
                    throw .conflict("\(agent.shown) does not do task \(task.shown) now; its claim may have ended")
                }
                if verb == .checkpoint {
                    try tasks.keep(body["value"] ?? .null, of: task, &tx)
                } else {
                    try say(task, verb, body, nil, by: agent, &tx)
                }
                let question = verb == .ask ? body["question"] : nil
                try Tasks.noteQuestion(question, of: task, attempt: claim.attempt, &tx)
            }
        }
        if let session = call.session { return tx.answer(session, refusal: nil) }
        reaction.reply(call.id, .object([("id", .string(task)), ("status", .string("\(verb.done)"))]))
    }

    private mutating func report(
        _ task: String, _ known: Execution, _ part: String, _ verb: WorkflowRequest.Verb, _ body: RequestBody,
        by agent: String, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.check(.write, .task, known.terms.workflow)
        let claims = known.claims[part] ?? []
        guard claims.contains(where: { ([$0.agent] + $0.earlierAgents).contains { $0.isSame(as: agent) } }) else {
            throw .conflict("\(agent.shown) was not given \(task.shown), as far as this node has read")
        }
        if verb == .log { return try say(task, verb, body, known, by: agent, &tx) }
        guard let token = try body.token() else {
            throw .invalid(field: "token", "required, the token that came with the task")
        }
        if let done = known.result(part) {
            // The same result again.
            guard done.token != token || !done.agent.isSame(as: agent) else { return }
            throw .conflict("\(done.agent.shown) has done \(task.shown) already, and that result counts")
        }
        // The result of an earlier attempt counts, too. Everything else needs the claim that is current at some node.
        let isCurrent = claims.contains { $0.token == token && $0.agent.isSame(as: agent) }
        let isVoid = known.voidClaims[part]?.contains { $0.token == token && $0.agent.isSame(as: agent) } ?? false
        let isEarlier = !isVoid && claims.contains { $0.token > token && $0.voidToken.map { $0 < token } ?? true }
        guard isCurrent || verb == .complete && isEarlier, known.part(part) != nil else {
            throw .conflict(
                "\(agent.shown) was not given \(task.shown) under the token \(token.rawValue), as far as this node has read"
            )
        }
        guard known.end == nil else {
            throw .conflict("execution \(known.id.shown) is \(known.status.rawValue); nobody needs this any more")
        }
        // Other steps, and undos, may have followed from the failure.
        if verb == .complete, let claim = known.claim(part), claim.state == .failed {
            throw .conflict("\(task.shown) has failed (\(claim.reason ?? "no reason")), and takes no result any more")
        }
        var result = PartResult(token: token, agent: agent, value: nil)
        switch verb {
        case .complete: (result.value, result.usage) = (body["result"] ?? .null, body["usage"] ?? .null)
        case .fail:
            result.reason = try body.text("reason") ?? "\(agent.shown) failed"
            result.retryMs = try body.number("retry_after_ms", 0...86_400_000).map { UInt64($0) }
            result.isFinal = try body.bool("retry") == false
            result.isLost = try body.bool("lost") ?? false
        case .output, .ask, .log: return try say(task, verb, body, known, by: agent, &tx)
        case .checkpoint:
            let note = JSONValue.object([
                ("basis", known.resultBasis(part)?.json ?? .null), ("value", body["value"] ?? .null),
            ])
            return try write(note, ExecutionField.own(ExecutionField.note, part, tx), of: known, &tx)
        }
        flush(task, &tx)
        try put(result, part, known, &tx)
    }

    /// Writes a client's value into an execution, if that has room for it.
    private mutating func write(
        _ value: JSONValue, _ field: String, of execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) {
        let (name, text) = (DocumentKind.execution.name(execution.id), value.encoded())
        let replaced = tx.documents.value(of: field, in: name).map { Meter.steps(toParse: $0.span.bytes) } ?? 0
        if text.count > 1_024 {
            try execution.checkRoom(for: text, added: -replaced)
            try checkRoom(for: execution.terms.author, isNew: false, tx)
        }
        try tx.put(name, [.set(field: field, value: text)])
        index.reserve(text.count, for: Array(execution.id.utf8), of: execution.terms.author.account)
    }

    mutating func put(
        _ result: PartResult, _ part: String, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) {
        var result = result
        result.basis = execution.resultBasis(part)
        try write(
            result.json, ExecutionField.own(ExecutionField.result, part, tx), of: execution, &tx)
        // What the gateway has counted, the agent need not say.
        if result.usage != .null, execution.usages[part] == nil {
            let isFirst =
                execution.usages.isEmpty && execution.results.values.allSatisfy { $0.allSatisfy { $0.usage == .null } }
            try Spending.count(Usage.all(in: result.usage), by: result.agent, isFirst: isFirst, &tx)
        }
        publish(
            "step", execution.id, execution.terms,
            [
                ("step", .string(part)), ("agentId", .string(result.agent)),
                ("status", .string(result.value == nil ? "failed" : "completed")), ("reason", .optional(result.reason)),
            ], &tx)
    }

    /// A request waits for work.
    mutating func claim(
        _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let body = try RequestBody(bytes, mayBeEmpty: true)
        guard let agent = try tx.caller.agent(or: try body.text("agent_id"), "agent_id") else {
            throw .invalid(field: "agent_id", "required, the agent that wants work")
        }
        if tx.agents.isGateway(agent) { try tx.agents.checkMayBeGateway() }
        let most = try body.number("max", 1...1_000) ?? 1
        let waitMs = UInt64(try body.number("wait_ms", 0...600_000) ?? 0)
        try waits.add(call.id, for: .work, until: tx.now.advanced(milliseconds: max(waitMs, 20)))
        let session = Workers.poll(call.id)
        tx.clients.presence.open(session, agent: agent, isStream: true, nowMs: tx.nowMs)
        tx.clients.presence.join(session, Workers.group, limit: most)
        workers.noteChange()
        missed.remove(call.id)
    }

    // MARK: - Giving

    /// Sends the agents here the parts of an execution that they were given, and tells them what nobody needs any more.
    mutating func deliver(_ execution: Execution, _ tx: inout Transaction) {
        var current: Set<String> = []
        let slice = tx.meter.slice()
        for part in execution.open {
            // Another node may have lost sight of an agent that is still connected here.
            if let claim = execution.claim(part.name), claim.state == .running, claim.isProvisional,
                execution.claims[part.name]?.contains(where: {
                    $0.seat?.node == tx.cluster.me && $0.acts == claim.acts
                }) == true
            {
                current.insert("\(execution.id):\(part.name)")
            }
            guard let claim = execution.claim(part.name), claim.state == .running, let seat = claim.seat,
                seat.node == tx.cluster.me
            else { continue }
            let task = "\(execution.id):\(part.name)"
            current.insert(task)
            // The claim stays until the coordinator has seen the failure.
            guard execution.failure(part.name) == nil else { continue }
            if claim.isProposal {
                holdPoll(seat.session, tx)
                continue
            }
            guard !tx.meter.isOver(slice) else {
                documents.note(Array(execution.id.utf8))
                continue
            }
            let isWanted = hand(task, claim.token, to: claim.agent, at: seat.session, &tx) {
                engine in
                Self.task(task, part, claim, execution, Self.prompt(of: part, claim, execution, tx), tx.meter)
            }
            if !isWanted { release(part.name, claim, execution, &tx) }
        }
        let prefix = "\(execution.id):"
        for (session, tasks) in sent {
            for task in tasks.keys.sorted() where task.hasPrefix(prefix) && !current.contains(task) {
                let isDone = execution.result(task.dropping(bytes: prefix.utf8.count)) != nil
                withdraw(task, from: session, isDone: isDone, &tx)
            }
        }
    }

    /// Keeps a request for work open until a majority has had the time to store the claim that was proposed for it.
    mutating func holdPoll(_ session: SessionID, _ tx: borrowing Transaction) {
        guard Workers.isPoll(session) else { return }
        let due = tx.now.advanced(milliseconds: tx.settings.ackTimeoutMs)
        waits.extendOnce(Workers.request(session), until: due)
    }

    /// Sends an agent here a task that it was given, once. Returns false if the agent did not wait long enough.
    mutating func hand(
        _ task: String, _ token: FencingToken, to agent: String, at session: SessionID, _ tx: inout Transaction, _ data: (borrowing Transaction) -> JSONValue
    ) -> Bool {
        guard sent[session]?[task] != token else { return true }
        if Workers.isPoll(session) {
            let request = Workers.request(session)
            guard waits.contains(request) else { return sent[session]?[task] != nil || !missed.contains(request) }
            ready[session, default: []].append(data(tx))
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

    /// An agent here has a task no more.
    mutating func withdraw(
        _ task: String, from session: SessionID, isDone: Bool, _ tx: inout Transaction
    ) {
        sent[session]?[task] = nil
        if sent[session]?.isEmpty ?? false, Workers.isPoll(session) { sent[session] = nil }
        guard !isDone, tx.clients.sessions[session] != nil else { return }
        tx.clients.send("cancel", to: session, ref: nil) { out in
            out.append(key: "task")
            out.append(json: task)
        }
    }

    /// Nobody waits here any more for what an agent was given.
    private func release(
        _ part: String, _ claim: PartClaim, _ execution: Execution, _ tx: inout Transaction
    ) {
        var result = PartResult(token: claim.token, agent: claim.agent, value: nil)
        (result.reason, result.isLost) = ("\(claim.agent.shown) did not wait any longer", true)
        result.basis = execution.resultBasis(part)
        let change = DocumentMap.Change.set(
            field: ExecutionField.own(ExecutionField.result, part, tx), value: result.json.encoded())
        _ = try? tx.put(DocumentKind.execution.name(execution.id), [change])
    }

    /// What a gateway needs to do a part in the place of its agent: `{agent, model, systemPrompt, …}`.
    private static func prompt(
        of part: Execution.Part, _ claim: PartClaim, _ execution: Execution, _ tx: borrowing Transaction
    ) -> JSONValue? {
        guard case .agent = execution.work(part), let agent = part.target else { return nil }
        guard !agent.isSame(as: claim.agent), case .object(let members) = settings(agent, tx) else { return nil }
        return .object([("agent", .string(agent))] + members)
    }

    private static func task(
        _ id: String, _ part: Execution.Part, _ claim: PartClaim, _ execution: Execution, _ prompt: JSONValue?,
        _ meter: Meter
    ) -> JSONValue {
        var capability: String?
        if case .capability(let skill) = execution.work(part) { capability = skill }
        return .object(
            [
                ("id", .string(id)), ("execution_id", .string(execution.id)),
                ("workflow", .string(execution.terms.workflow)), ("capability", .optional(capability)),
                ("step", .string(execution.workflow.steps[part.step].id)), ("attempt", .number(claim.attempt)),
                ("token", .number(claim.token.rawValue)), ("input", (try? execution.input(part, meter)) ?? .null),
                ("checkpoint", execution.note(part.name)), ("deadline", .time(claim.untilMs)),
            ] + (prompt.map { [("prompt", $0)] } ?? []))
    }

    /// Answers requests for work with what their agents were given.
    mutating func answerPolls(_ tx: inout Transaction) {
        let all = ready.sorted { $0.key < $1.key }
        ready = [:]
        for (session, tasks) in all where waits.remove(Workers.request(session)) != nil {
            endPoll(Workers.request(session), tasks, &tx)
        }
    }

    mutating func endPoll(
        _ request: RequestID, _ tasks: [JSONValue], _ tx: inout Transaction
    ) {
        missed.insert(request)
        tx.clients.presence.close(Workers.poll(request))
        workers.noteChange()
        reaction.reply(request, .array(tasks))
        tx.complete(request, isWritten: false)
    }
}

extension RequestBody {
    /// The fencing token that came with a task, if the body has one.
    func token() throws(NodeError) -> FencingToken? {
        guard let value = self["token"], value != .null else { return nil }
        guard let token = FencingToken(value) else {
            throw .invalid(field: "token", "expected the number that came with the task")
        }
        return token
    }
}
