import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Carries out the decisions about an execution.
extension Workflows {
    /// The changes of one decision, which are written as one put.
    private struct Decided {
        var changes: [DocumentMap.Change] = []
        var bytes = 0
        /// The steps of the `Meter` that parsing the changes will take.
        var weight = 0
        var events: [(type: String, fields: [(key: String, value: JSONValue)])] = []

        mutating func set(_ field: String, _ value: [UInt8]) {
            changes.append(.set(field: field, value: value))
            bytes += field.utf8.count + value.count
            weight += Meter.steps(toParse: value.span.bytes)
        }
    }

    /// The work of writing a change and its event, in steps of the `Meter`.
    private static let stepsPerEffect = 600
    private static let maximumOtherBytes = 192 << 10

    /// Carries out as many effects as fit into one put and one turn. The put leads to the next decision, which finds
    /// the others again. A part whose effect is refused fails, but one without capacity for its child or result waits.
    /// Returns whether anything was written.
    mutating func carryOut(
        _ effects: [ExecutionDecider.Effect], of decider: ExecutionDecider,
        _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        guard !effects.isEmpty else { return false }
        return try tx.atomically { try write(effects, of: decider, &$0) }
    }

    private mutating func write(
        _ effects: [ExecutionDecider.Effect], of decider: ExecutionDecider,
        _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let (execution, slice) = (decider.execution, tx.meter.slice())
        var decided = Decided()
        var (current, skipped): (String?, String?) = (nil, nil)
        for effect in effects where skipped == nil || effect.part != skipped {
            let isFull = decided.bytes > Self.maximumOtherBytes || tx.meter.isOver(slice)
            if effect.part != current, isFull, !decided.changes.isEmpty { break }
            current = effect.part
            if case .begin(let part, _) = effect, executions.awaitsCapacity(part, execution, tx) {
                skipped = part.name
                continue
            }
            tx.meter.charge(steps: Self.stepsPerEffect)
            do throws(NodeError) {
                try carryOut(effect, of: decider, &decided, &tx)
            } catch {
                // The children that were begun or retried so far need their decisions.
                if error.category == .notReady, case .begin = effect, !decided.changes.isEmpty { break }
                guard error.category != .notReady, let part = effect.part else { throw error }
                skipped = part
                decided.set(
                    ExecutionField.claim.own(part, tx),
                    decider.fail(part, WorkFailure(error)).encoded())
            }
        }
        guard !decided.changes.isEmpty else { return false }
        try tx.put(DocumentKind.execution.name(execution.id), decided.changes)
        executions.index.reserve(decided.bytes, for: execution.id, of: execution.terms.account)

        for (type, fields) in decided.events {
            if type == "ended" { executions.counters.ended += 1 }
            if type == "ended", fields.first?.value == "failed" { executions.counters.failed += 1 }
            let asked = type == "asked" ? fields.first?.value.string.flatMap { execution.part($0) } : nil
            Executions.publish(
                type, execution.id, execution.incarnation, execution.terms, execution.workflow, fields,
                approvers: asked.map { execution.work($0).approvers } ?? [], &tx)
        }
        return true
    }

    private mutating func carryOut(
        _ effect: ExecutionDecider.Effect, of decider: ExecutionDecider,
        _ decided: inout Decided, _ tx: inout Transaction
    ) throws(NodeError) {
        let execution = decider.execution
        switch effect {
        case .decision(let part, let decision): decided.set(ExecutionField.claim.own(part, tx), decision.encoded())
        case .result(let part, let result):
            let value = try Self.limited(result.stored, "the result")
            try execution.checkCapacity(for: value, added: decided.weight)
            if value.count > 1_024, !executions.admitResult(of: part, execution, tx) { return }
            decided.set(ExecutionField.result.own(part, tx), value)

        case .begin(let part, let workflow): try begin(child: workflow, for: part, execution, &tx)

        case .ask(let part, let question):
            let text = try execution.render(question, for: part, limit: Executions.maximumQuestionBytes, tx.meter)
            guard execution.questions[part.name] != Execution.unknownQuestion else {
                throw NodeError(
                    .tooMuchWork,
                    "the questions of this execution take more than \(Fuel.steps) steps of work; ask fewer or shorter ones"
                )
            }
            tx.meter.charge(bytes: 4 * text.encoded().count)
            decided.events.append(("asked", [("step", .string(part.name)), ("question", text)]))
        case .expire:
            let wish = ExecutionWish(
                state: .failed, incarnation: execution.incarnation, round: execution.rounds.current)
            decided.set(ExecutionField.wish.own(nil, tx), wish.encoded())
        case .end(var end):
            (end.atMs, end.round) = (decider.nowMs, execution.rounds.current)
            (end.start, end.incarnation) = (execution.startKey, execution.incarnation)
            // An overruled ending stays in the document, from which any node can report it.
            decided.set(ExecutionField.end.own(end.key, tx), end.encoded())
            decided.events.append(
                ("ended", [("status", .string(end.status.rawValue)), ("error", .optional(end.error))]))
        }
    }

    private static func limited(_ text: [UInt8], _ subject: String) throws(NodeError) -> [UInt8] {
        guard text.count > Executions.maximumValueBytes else { return text }
        throw NodeError(
            .tooLarge,
            "\(subject) has \(text.count) bytes, and the limit is \(Executions.maximumValueBytes); pass it as a blob instead"
        )
    }

    /// Starts the execution that does a part, with an equal share of its parent's allowance of descendants.
    private mutating func begin(
        child name: Name, for part: Execution.Part, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) {
        let (id, parent) = (Executions.child(for: part, execution), execution.terms)
        guard !tx.documents.exists(DocumentKind.execution.name(id)) else {
            if execution.round(ofPart: part.name) > 0 {
                try RetryCommand.retry(child: id, forced: execution.rounds.forced, &executions, &tx)
            }
            return executions.documents.recheck(id)
        }
        try parent.checkDepth()
        let siblings = execution.steps[part.step].items?.count ?? 1
        let share = parent.descendants / max(1, execution.workflow.childSteps) / max(1, siblings)
        guard share > 0 else {
            throw NodeError(
                .tooLarge,
                "a tree may have at most \(Executions.maximumDescendants) executions, and this branch has "
                    + "\(parent.descendants) left; use fewer levels or shorter lists")
        }
        let (version, _) = try executions.definitions.workflow(name, tx)
        let definer = try Definitions.definer(ofChild: name, of: execution, tx)
        let priority = execution.workflow.steps[part.step].settings.priority
        let terms = ExecutionTerms(
            workflow: name, version: version, input: try execution.input(part, tx.meter), by: parent.by,
            author: parent.author,
            definers: parent.definers(adding: definer),
            timeoutMs: part.isUndo ? nil : execution.workflow.steps[part.step].settings.timeoutMs,
            trace: execution.trace(of: part), parent: "\(execution.id)/\(part.name)", depth: parent.depth + 1,
            priority: priority == 0 ? parent.priority : priority,
            basis: execution.basis(part),
            descendants: share - 1, storedStarters: parent.storedStarters, storedAccount: parent.storedAccount)
        try executions.begin(id, terms, &tx)
        if parent.call != nil, !parent.isForPostedTask { NameReservation.noteCall(of: name, by: parent.workflow, &tx) }
    }
}
