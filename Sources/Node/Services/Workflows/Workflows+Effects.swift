import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Carries out the decisions about an execution.
extension Workflows {
    /// The changes of one decision, which are written as one put.
    private struct Decided {
        var changes: [DocumentMap.Change] = []
        var bytes = 0
        /// The steps of the `Meter` that parsing the changes will take.
        var weight = 0
        var events: [(type: String, fields: [(key: String, value: JSONValue)])] = []
        /// The connection that each part was given to, and the number of parts for each connection.
        var seats: [String: ConsumerID] = [:]
        var given: [ConsumerID: Int] = [:]
        /// Needs for which no agent has room.
        var unmet: Set<Workers.Need> = []

        mutating func set(_ field: String, _ value: [UInt8]) {
            changes.append(.set(field: field, value: value))
            bytes += field.utf8.count + value.count
            weight += Meter.steps(toParse: value.span.bytes)
        }
    }

    /// The most bytes of a result, and of the other changes in the same put. Together they fit into an entry.
    private static let maximumValueBytes = 1_152 << 10
    private static let maximumOtherBytes = 192 << 10

    /// Carries out as many effects as fit into one put and one turn. The put leads to the next decision, which finds the
    /// others again. A part whose effect is refused fails. Returns whether anything was written.
    mutating func carryOut(
        _ effects: [ExecutionDecider.Effect], of decider: ExecutionDecider, _ key: Name, _ mandate: Mandate,
        _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        guard !effects.isEmpty else { return false }
        return try tx.atomically { try write(effects, of: decider, key, mandate, &$0) }
    }

    private mutating func write(
        _ effects: [ExecutionDecider.Effect], of decider: ExecutionDecider, _ key: Name, _ mandate: Mandate,
        _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let (execution, slice) = (decider.execution, tx.meter.slice())
        var decided = Decided()
        var (current, failed): (String?, String?) = (nil, nil)
        for effect in effects where failed == nil || effect.part != failed {
            let isFull = decided.bytes > Self.maximumOtherBytes || tx.meter.isOver(slice)
            if effect.part != current, isFull, !decided.changes.isEmpty { break }
            current = effect.part
            do throws(NodeError) {
                try carryOut(effect, of: decider, key, mandate, &decided, &tx)
            } catch {
                guard error.status != 503, let part = effect.part else { throw error }
                failed = part
                decided.set(ExecutionField.claim.own(part, tx), decider.fail(part, error.message).encoded())
            }
        }
        guard !decided.changes.isEmpty else { return false }
        try tx.put(DocumentKind.execution.name(execution.id), decided.changes)
        index.reserve(decided.bytes, for: key, of: execution.terms.author.account)
        if !decided.seats.isEmpty { noteSeats(key, execution, given: decided.seats, tx) }
        for (type, fields) in decided.events {
            if type == "ended" { counters.ended += 1 }
            publish(type, execution.id, execution.terms, fields, &tx)
        }
        return true
    }

    private mutating func carryOut(
        _ effect: ExecutionDecider.Effect, of decider: ExecutionDecider, _ key: Name, _ mandate: Mandate,
        _ decided: inout Decided, _ tx: inout Transaction
    ) throws(NodeError) {
        let execution = decider.execution
        switch effect {
        case .claim(let part, let claim): decided.set(ExecutionField.claim.own(part, tx), claim.encoded())
        case .result(let part, let result):
            let value = try Self.limited(result.stored, "the result")
            try execution.checkCapacity(for: value, added: decided.weight)
            if value.count > 1_024 { try checkCapacity(for: execution.terms.author, isNew: false, tx) }
            decided.set(ExecutionField.result.own(part, tx), value)
        case .offer(let part, let attempt, let lost):
            if execution.workflow.steps[part.step].isStrict, !decider.cluster.majority.isHere { return }
            var wanted = Self.need(of: part, execution)
            wanted.restrictions = mandate.restrictions
            guard !decided.unmet.contains(wanted) else { return }
            // The node of the agent renders the input again, and must not fail then. An error must not wait for an agent either.
            _ = try execution.input(part, tx.meter)
            // A gateway stands in for the agent that was named, whose grant was checked.
            var need = need(of: part, execution, tx)
            if need == Self.need(of: part, execution) { need = wanted }
            guard let (seat, agent) = workers.find(need, given: decided.given, tx) else {
                decided.unmet.insert(wanted)
                workers.wait(key, for: need)
                // Where that is a gateway, a program that takes work under the agent's name may come first.
                return workers.wait(key, for: wanted)
            }
            counters.given += 1
            if lost > 0 { counters.lost += 1 }
            let claim = decider.give(part, to: agent, at: seat, attempt: attempt, lost: lost)
            decided.set(ExecutionField.claim.own(part.name, tx), claim.encoded())
            decided.seats[part.name] = seat
            decided.given[seat, default: 0] += 1
        case .begin(let part, let workflow): try begin(child: workflow, for: part, execution, &tx)
        case .request(let part, let type, let attempt):
            try request(part, type, attempt, execution, as: mandate.starter, &tx)
        case .ask(let part, let question):
            let text = try execution.render(question, for: part, limit: Self.maximumQuestionBytes, tx.meter)
            tx.meter.charge(bytes: 4 * text.encoded().count)
            decided.events.append(("asked", [("step", .string(part.name)), ("question", text)]))
        case .expire: decided.set(ExecutionField.wish.own(nil, tx), ExecutionWish(state: .failed).encoded())
        case .end(var end):
            end.atMs = decider.cluster.nowMs
            decided.set(ExecutionField.end.own(nil, tx), end.encoded())
            decided.events.append(
                ("ended", [("status", .string(end.status.rawValue)), ("error", .optional(end.error))]))
        }
    }

    static let maximumQuestionBytes = 1 << 20
    /// Agents that are asked by events expect a tenant. The nil UUID stands for none.
    private static let defaultTenant = "00000000-0000-0000-0000-000000000000"

    private static func limited(_ text: [UInt8], _ subject: String) throws(NodeError) -> [UInt8] {
        guard text.count > maximumValueBytes else { return text }
        throw NodeError(
            .tooLarge,
            "\(subject) has \(text.count) bytes and may have \(maximumValueBytes); pass a reference instead")
    }

    /// Starts the execution that does a part, with an equal share of its parent's allowance of descendants.
    private mutating func begin(
        child name: Name, for part: Execution.Part, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) {
        let (id, parent) = (Self.child(for: part, execution), execution.terms)
        guard !tx.documents.exists(DocumentKind.execution.name(id)) else { return documents.recheck(id) }
        guard parent.depth < Self.maximumDepth else {
            throw .conflict("workflows within workflows may be \(Self.maximumDepth) deep")
        }
        let siblings = execution.steps[part.step].items?.count ?? 1
        let share = parent.descendants / max(1, execution.workflow.childSteps) / max(1, siblings)
        guard share > 0 else {
            throw .conflict(
                "a tree of executions has at most \(Self.maximumDescendants), and this branch has \(parent.descendants) of "
                    + "them left; use fewer levels or shorter lists")
        }
        let (version, _) = try workflow(name, tx)
        let definer = try Self.definer(of: name, tx)
        let terms = ExecutionTerms(
            workflow: name, version: version, input: try execution.input(part, tx.meter), by: parent.by,
            author: parent.author,
            definers: parent.definers.filter { $0 != definer && !$0.isPermanentOperator } + [definer],
            parent: "\(execution.id)/\(part.name)", depth: parent.depth + 1, basis: execution.basis(part),
            descendants: share - 1)
        try begin(id, terms, &tx)
    }

    /// Asks an agent by an event. Only an operator's events have the workflow's name as their source.
    private func request(
        _ part: Execution.Part, _ type: String, _ attempt: Int, _ execution: Execution, as author: Caller,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let input = try execution.input(part, tx.meter)
        var data: [(key: String, value: JSONValue)] = [("input", input)]
        if case .object(let members) = input { data = members }
        let asked = Self.correlation(execution, part, attempt)
        var more: [(key: String, value: JSONValue)] = [("task_id", .name(asked)), ("task_name", .string(type))]
        if let agent = part.target { more.append(("assigned_to", .name(agent))) }
        data = more.filter { member in !data.contains { $0.key == member.key } } + data
        let source = author.isOperator ? execution.terms.workflow : author.agent ?? Name(author.rights.subject)
        let event: JSONValue = [
            "topic": .name(Self.requestTopic), "type": .string(type), "source": .name(source),
            "correlation_id": .name(asked), "response_event": .string("\(type).done"),
            "response_topic": .name(Self.answerTopic), "tenant_id": .string(Self.defaultTenant),
            "user_id": .name(execution.terms.by.isEmpty ? execution.terms.workflow : execution.terms.by),
            "data": .object(data),
        ]
        let text = event.encoded()
        try tx.acting(as: author) { _ = try $0.posting.post(text.span.bytes) }
    }
}
