import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

extension Executions {
    /// Writes a new execution. `fields` are further fields of its document.
    @discardableResult
    mutating func begin(
        _ id: Name, _ terms: ExecutionTerms, fields: [DocumentMap.Change] = [], _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let text = try admit(terms, tx)
        let field = ExecutionField.termsPrefix + terms.key
        let (stamp, incarnation) = try tx.createWork(
            .execution, id, [.set(field: field, value: text)] + fields, for: terms.owner)
        index.reserveStart(of: id, depth: terms.depth, for: terms.account)
        if terms.call == nil { index.reserve(text.count, for: id, of: terms.account) }
        counters.started += 1
        let steps =
            terms.workflow == Definitions.unnamed && terms.call == nil ? try? definitions.workflow(of: terms, tx) : nil
        Self.publish("started", id, incarnation, terms, steps, [("by", .name(terms.by))], &tx)
        return stamp
    }

    /// Checks the limits for a new execution, and returns its encoded terms.
    mutating func admit(_ terms: ExecutionTerms, _ tx: borrowing Transaction) throws(NodeError) -> [UInt8] {
        do throws(NodeError) { try checkCapacity(toStart: terms, tx) } catch {
            counters.refused += 1
            throw error
        }
        let text = terms.encoded()
        guard Meter.steps(toParse: text.span.bytes) <= Execution.maximumWeight * 9 / 10 else {
            throw NodeError(.tooLarge, "the input has more than 400,000 values; pass it as a blob instead")
        }
        return text
    }

    /// Accounts for a client's value that is about to be written into an execution, or refuses it.
    mutating func reserve(_ value: [UInt8], _ field: String, of execution: Execution, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        if value.count > 1_024 {
            let old = tx.documents.value(of: field, in: DocumentKind.execution.name(execution.id))
            try execution.checkCapacity(for: value, added: -(old.map { Meter.steps(toParse: $0.span.bytes) } ?? 0))
            if let error = refusal(toGrow: execution.id, of: execution.terms.account, tx) { throw error }
        }
        index.reserve(value.count, for: execution.id, of: execution.terms.account)
    }

    /// Publishes that an attempt at a part has ended.
    static func announce(
        _ part: String, by agent: Name, error: String?, _ execution: Execution, _ tx: inout Transaction
    ) {
        publish(
            "step", execution.id, execution.incarnation, execution.terms, execution.workflow,
            [
                ("step", .string(part)), ("agent_id", .name(agent)),
                ("status", error == nil ? "completed" : "failed"), ("reason", .optional(error)),
            ], &tx)
    }

    static func publish(
        _ type: String, _ id: Name, _ incarnation: WorkIncarnation?, _ terms: ExecutionTerms, _ workflow: Workflow?,
        _ fields: [(key: String, value: JSONValue)], approvers: [Name] = [], _ tx: inout Transaction
    ) {
        // A call is a part of its caller's execution, and subscribers must not take its end for the end of that.
        let caller = terms.call.flatMap { _ in ExecutionIndex.ParentLink(terms)?.execution }
        if terms.call != nil, type == "started" || type == "ended" || type == "retried" { return }
        var fields: [(key: String, value: JSONValue)] =
            [("execution_id", .name(id)), ("workflow", .name(terms.workflow))]
            + (caller.map { [("parent_id", .name($0))] } ?? []) + fields
        if case let title = terms.title(workflow), title != terms.workflow { fields.append(("name", .name(title))) }
        if let incarnation { fields.append(incarnation.eventField) }
        do throws(NodeError) {
            try tx.publish(
                topic: "\(Self.executionTopic)\(terms.listedWorkflow).\((caller ?? id).topicSegment)", type,
                source: Name(tx.settings.name),
                correlation: id, subject: terms.isForPostedTask ? terms.workflow : nil,
                readers: EventReaders(terms.owners + approvers), JSONValue.object(fields))
        } catch {
            tx.log(.warning, "execution \(id.shown): cannot publish \(type): \(error.message)")
        }
    }

    /// Queues a new execution for its key, if it has one. The key is strict if any step is, or names a strict agent.
    static func requestKey(for id: Name, _ terms: ExecutionTerms, _ workflow: Workflow, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard let key = terms.concurrencyKey else { return }
        var isStrict = workflow.hasStrictStep
        for agent in workflow.agents where tx.agents.taskDefaults(of: agent).isStrict { isStrict = true }
        try Permits.request(
            key: key, of: terms.author.owner, for: .execution(id), in: DocumentKind.execution.name(id),
            isStrict: isStrict, &tx)
    }

    /// Whether an execution has a key, or runs under that of an ancestor.
    func runsUnderKey(_ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        if execution.terms.concurrencyKey != nil { return true }
        var next = execution.parent
        for _ in 0..<Self.maximumDepth {
            guard let link = next, link.call?.isDetached != true else { break }
            if Permits.key(of: link.call?.postedTask.map { .task($0) } ?? .execution(link.id), tx) != nil {
                return true
            }
            next = index.all[link.id]?.parent
        }
        return false
    }
}
