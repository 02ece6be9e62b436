import CRDT
import Deciding
import Engine
import Gossip
import JSON
import Soorma

/// Lets executions go on for which this node decides.
extension Workflows {
    mutating func check(_ key: [UInt8], _ timerMs: UInt64?, _ engine: inout Engine, _ reaction: inout Reaction) {
        let id = String(decoding: key, as: UTF8.self)
        workers.stopWaiting(key)
        guard let execution = try? execution(id, for: .node, engine) else {
            index.note(key, nil)
            for other in workers.note(key, [:], orphans: [], engine) { goOn(other) }
            return documents.forget(key, reaction)
        }
        let name = DocumentKind.execution.name(id)
        noteSeats(key, execution, engine)
        let decides = engine.coordinator(of: Array(name.utf8), preferred: execution.created.replica) == engine.replica
        var dueMs: UInt64?
        if engine.canDecide, let since = engine.partitions.sinceMs {
            for conflict in execution.conflicts(sinceMs: since) { engine.noteConflict(conflict) }
        }
        if decides, engine.canDecide {
            if let end = execution.end, end.atMs + Self.keptMs <= max(timerMs ?? 0, engine.nowMs(reaction)) {
                _ = try? engine.put(name, [.remove], &reaction)
                return
            }
            var decider = ExecutionDecider(execution, ClusterView(engine, decides: true, dueMs: timerMs, reaction))
            var effects: [ExecutionDecider.Effect] = []
            var retryMs: UInt64?
            decider.check(facts(execution, engine), into: &effects)
            do throws(NodeError) {
                // What was written comes back as a change of the document.
                if try carryOut(effects, of: decider, key, &engine, &reaction) { return }
            } catch {
                reaction.log(.warning, "execution \(id.shown): \(error.message)")
                retryMs = engine.nowMs(reaction) + 1_000
            }
            dueMs = retryMs ?? execution.end.map { $0.atMs + Self.keptMs } ?? decider.dueMs
        }
        follow(key, execution, &engine, &reaction)
        documents.follow(key, isLive: execution.end == nil, dueMs: dueMs, engine, reaction)
    }

    /// Notes who does what of an execution, besides what was just given. Others may go on with whoever is free.
    private mutating func noteSeats(
        _ key: [UInt8], _ execution: Execution, given: [String: ConsumerID] = [:], _ engine: borrowing Engine
    ) {
        var (seats, orphans) = (given, Set<String>())
        for part in execution.open where given[part.name] == nil {
            guard let claim = execution.claim(part.name), claim.state == .running, !claim.agent.isEmpty else {
                continue
            }
            if let seat = claim.seat, workers.workers[seat] != nil {
                seats[part.name] = seat
            } else {
                orphans.insert(claim.agent)
            }
        }
        for other in workers.note(key, seats, orphans: orphans, engine) { goOn(other) }
    }

    /// Updates the lists, and serves the agents and clients of this node.
    private mutating func follow(
        _ key: [UInt8], _ execution: Execution, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        index.note(key, ExecutionIndex.Entry(execution))
        deliver(execution, &engine, &reaction)
        guard execution.end != nil else { return }
        tell(waits.take(.end(execution.id)), execution.id, &engine, &reaction)
        if let parent = execution.terms.parent?.split(separator: "/").first { documents.note(Array(parent.utf8)) }
    }

    /// What the decider cannot see in the document.
    private mutating func facts(_ execution: Execution, _ engine: borrowing Engine) -> ExecutionDecider.Facts {
        var facts = ExecutionDecider.Facts(workers: workers.workers)
        for part in execution.open {
            guard let claim = execution.claim(part.name), claim.state != .failed else { continue }
            switch execution.work(part) {
            case .workflow:
                guard let end = (try? self.execution(Self.child(execution.id, part.name), for: .node, engine))?.end
                else {
                    continue
                }
                facts.outcomes[part.name] =
                    end.status == .completed ? .value(end.output) : .failure(end.error ?? end.status.rawValue)
            case .event(let topic, let correlation, _):
                let names = execution.names(part.item, part.index)
                if let event = Self.event(
                    on: topic.render(names).plain, correlation?.render(names).plain, since: execution.created, engine)
                {
                    facts.outcomes[part.name] = .value(event)
                }
            case .request where claim.state == .running:
                let asked = Self.correlation(execution, part, claim.attempt)
                guard let data = Self.event(on: Self.answerTopic, asked, since: execution.created, engine)?["data"]
                else { continue }
                let hasFailed = data["status"]?.string == "failed" || data["success"] == .bool(false)
                facts.outcomes[part.name] =
                    hasFailed ? .failure(data["error"]?.plain ?? "failed") : .value(data["result"] ?? data)
            default: continue
            }
        }
        return facts
    }

    /// Where agents answer that are asked by events.
    static let answerTopic = "action-results"

    /// The correlation id under which an agent is asked by an event: the id of the task, and which attempt it is after the first.
    private static func correlation(_ execution: Execution, _ part: Execution.Part, _ attempt: Int) -> String {
        "\(execution.id):\(part.name)" + (attempt > 1 ? ":\(attempt)" : "")
    }

    /// Asks an agent by an event, as agents of Soorma's SDK are asked.
    private func request(
        _ part: Execution.Part, _ type: String, _ attempt: Int, _ execution: Execution, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        guard case .request(_, let agent) = execution.work(part) else { return }
        let input = execution.input(part)
        var data: [(key: String, value: JSONValue)] = [("input", input)]
        if case .object(let members) = input { data = members }
        let asked = Self.correlation(execution, part, attempt)
        var more: [(key: String, value: JSONValue)] = [("task_id", .string(asked)), ("task_name", .string(type))]
        if let agent { more.append(("assigned_to", agent.render(execution.names(part.item, part.index)))) }
        data = more.filter { member in !data.contains { $0.key == member.key } } + data
        let event = JSONValue.object([
            ("topic", .string("action-requests")), ("type", .string(type)),
            ("source", .string(execution.terms.workflow)),
            ("correlation_id", .string(asked)), ("response_event", .string("\(type).done")),
            ("response_topic", .string(Self.answerTopic)),
            ("tenant_id", .string(Tenancy.defaultTenant)),
            ("user_id", .string(execution.terms.by.isEmpty ? execution.terms.workflow : execution.terms.by)),
            ("data", .object(data)),
        ])
        _ = try engine.acting(as: .node) { (engine) throws(NodeError) in
            try engine.postEvent(event.encoded().span.bytes, &reaction)
        }
    }

    static func child(_ execution: String, _ part: String) -> String {
        let seed = Array("\(execution)/\(part)".utf8).span.bytes
        return UUID(computed: XXH64.hash(seed), XXH64.hash(seed, seed: 1)).text
    }

    /// Without a correlation id, an event counts if it is older than the execution by no more than this, as clocks differ. Milliseconds.
    private static let earlyMs: UInt64 = 2_000

    /// The first event on a topic since the execution began, or the first one with a correlation id.
    private static func event(
        on topic: String, _ correlation: String?, since: HybridTimestamp, _ engine: borrowing Engine
    ) -> JSONValue? {
        let (address, wanted) = (JSONText.canonical(topic), correlation.map { JSONText.canonical($0) })
        let candidates =
            wanted.map { engine.index.candidates(trace: $0.span.bytes) }
            ?? engine.index.candidates(.bus, address: address.span.bytes)
        let found = candidates.filter { position in
            guard engine.cluster.log.holds(position),
                wanted != nil || engine.cluster.log.stamp(at: position).milliseconds + earlyMs > since.milliseconds
            else { return false }
            return engine.readEvent(at: position, for: .node) { json in
                guard let view = EventView(json), view.kind == .bus, json.extracting(view.address).isEqual(to: address)
                else {
                    return false
                }
                return wanted.map { json.extracting(view.correlation).isEqual(to: $0) } ?? true
            } == true
        }
        let first = found.min { engine.cluster.log.stamp(at: $0) < engine.cluster.log.stamp(at: $1) }
        return first.flatMap { engine.readEvent(at: $0, for: .node, engine.meter.parse) }
    }

    /// Writes what was decided, all of it together; false if there was nothing.
    private mutating func carryOut(
        _ effects: [ExecutionDecider.Effect], of decider: ExecutionDecider, _ key: [UInt8], _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) -> Bool {
        let execution = decider.execution
        var changes: [DocumentMap.Change] = []
        var events: [(type: String, fields: [(key: String, value: JSONValue)])] = []
        var children: [(String, ExecutionTerms)] = []
        var requests: [(part: Execution.Part, type: String, attempt: Int)] = []
        func set(_ claim: PartClaim, _ part: String) {
            changes.append(.set(field: "\(ExecutionField.claim)\(engine.replica)/\(part)", value: claim.json.encoded()))
        }
        // Several parts of one execution may be given at once.
        var given: [String: ConsumerID] = [:]
        for effect in effects {
            switch effect {
            case .claim(let part, let claim): set(claim, part)
            case .result(let part, let result):
                changes.append(
                    .set(field: "\(ExecutionField.result)\(engine.replica)/\(part)", value: result.json.encoded()))
            case .offer(let part, let attempt, let lost):
                let need = need(of: part, execution, engine)
                if execution.workflow.steps[part.step].isStrict, !decider.cluster.majority.isHere { continue }
                guard let (seat, agent) = workers.find(need, given: Array(given.values), engine) else {
                    workers.wait(key, for: need)
                    // Where that is a gateway, a program that takes work under the agent's name may come first.
                    workers.wait(key, for: Self.need(of: part, execution))
                    continue
                }
                counters.given += 1
                if lost > 0 { counters.lost += 1 }
                set(decider.give(part, to: agent, at: seat, attempt: attempt, lost: lost), part.name)
                given[part.name] = seat
            case .begin(let part, let workflow):
                let depth = execution.terms.depth + 1
                guard depth <= Self.maximumDepth else {
                    throw .conflict("workflows within workflows are \(depth) deep")
                }
                let (version, _) = try self.workflow(workflow, engine)
                children.append(
                    (
                        Self.child(execution.id, part.name),
                        ExecutionTerms(
                            workflow: workflow, version: version, input: execution.input(part), by: execution.terms.by,
                            parent: "\(execution.id)/\(part.name)", depth: depth)
                    ))
            case .request(let part, let type, let attempt): requests.append((part, type, attempt))
            case .ask(let part, let question):
                events.append(("asked", [("step", .string(part.name)), ("question", question)]))
            case .end(let status, let output, let error):
                let end = JSONValue.object([
                    ("status", .string(status.rawValue)), ("output", output), ("error", .optional(error)),
                    ("at", .number(Int(decider.cluster.nowMs))),
                ])
                changes.append(.set(field: "\(ExecutionField.end)\(engine.replica)", value: end.encoded()))
                events.append(("ended", [("status", .string(status.rawValue)), ("error", .optional(error))]))
                counters.ended += 1
            }
        }
        for part in execution.open {
            switch execution.work(part) {
            case .event(let topic, _, _):
                listening[topic.render(execution.names(part.item, part.index)).plain, default: []].insert(key)
            case .request: listening[Self.answerTopic, default: []].insert(key)
            default: continue
            }
        }
        if case .end? = effects.last, !listening.isEmpty {
            for topic in listening.keys { listening[topic]?.remove(key) }
            listening = listening.filter { !$0.value.isEmpty }
        }
        guard !changes.isEmpty || !children.isEmpty else { return false }
        engine.beginRequest()
        defer { engine.endRequest(&reaction) }
        for (id, terms) in children where !engine.documents.exists(DocumentKind.execution.name(id)) {
            try begin(id, terms, &engine, &reaction)
        }
        try engine.put(DocumentKind.execution.name(execution.id), changes, &reaction)
        for (part, type, attempt) in requests {
            try request(part, type, attempt, execution, &engine, &reaction)
        }
        if !given.isEmpty { noteSeats(key, execution, given: given, engine) }
        for (type, fields) in events { publish(type, execution.id, execution.terms, fields, &engine, &reaction) }
        return true
    }

    /// Who can do a part. Where its agent is a model and a prompt, and no program takes work under that name, a gateway does it.
    func need(of part: Execution.Part, _ execution: Execution, _ engine: borrowing Engine) -> Workers.Need {
        let need = Self.need(of: part, execution)
        guard let agent = need.agents.first, !workers.isThere(need, engine),
            engine.documents.exists(DocumentKind.prompt.name(agent))
        else { return need }
        return Workers.Need(skills: [Engine.gatewaySkill])
    }

    private static func need(of part: Execution.Part, _ execution: Execution) -> Workers.Need {
        switch execution.work(part) {
        case .capability(let skill): Workers.Need(skills: [skill])
        case .agent(let name): Workers.Need(agents: [name.render(execution.names(part.item, part.index)).plain])
        case .workflow, .approval, .pause, .event, .request: Workers.Need(agents: [""])
        }
    }
}
