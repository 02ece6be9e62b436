import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Stores a client's messages in the inboxes of an execution's steps.
enum StepMessages {
    /// The work of passing one message to a child, in steps of the `Meter`, besides encoding it.
    private static let stepsPerMessage = 300

    /// Stores a message for a step, which need not be offered yet.
    static func accept(
        _ message: NewMessage, forStep part: String, of id: Name, _ executions: inout Executions,
        _ tx: inout Transaction
    ) throws
        -> Response<NewMessage.Receipt>
    {
        let execution = try executions.execution(id, for: tx.caller, tx)
        try Executions.checkMayControl(execution, tx)
        try StepMessages.checkHasTask(part, execution)
        return try store(message, for: part, of: execution, &executions, &tx)
    }

    static func store(
        _ message: NewMessage, for part: String?, of execution: Execution, _ executions: inout Executions,
        _ tx: inout Transaction
    )
        throws -> Response<NewMessage.Receipt>
    {
        try message.store(in: execution.inbox(of: part), &tx) { value, field, tx in
            try StepMessages.checkCanReceive(in: part, execution)
            try execution.checkCapacity(for: value)
            try executions.reserve(value, field, of: execution, tx)
        }
    }

    /// The execution that stores a message: the named one, or the workflow that it runs. A message does not overtake
    /// those that are still to be forwarded.
    static func recipient(of message: NewMessage, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> Execution
    {
        var recipient = try executions.execution(message.recipient, for: tx.caller, tx)
        try Executions.checkMayControl(recipient, tx)
        while !recipient.messages.hasUnread, let child = try delegate(of: recipient, &executions, tx) {
            recipient = child
        }
        return recipient
    }

    /// The child of `Execution.delegate`; nil unless it has started.
    static func delegate(of parent: Execution, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> Execution?
    {
        guard let part = parent.delegate,
            let child = try executions.find(Executions.child(for: part, parent), for: .node, tx)
        else {
            return nil
        }
        // A child's id is not a cryptographic hash, so it may collide.
        return child.parent?.id == parent.id && child.terms.depth > parent.terms.depth ? child : nil
    }

    /// Moves the messages that were sent before a delegate had started, as many as fit into one turn. Returns whether
    /// anything was written.
    static func forwardMessages(of parent: Execution, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> Bool
    {
        guard parent.messages.hasUnread, parent.end == nil, let child = try delegate(of: parent, &executions, tx) else {
            return false
        }
        let (slice, owner) = (tx.meter.slice(), parent.terms.owner)
        var moved: Set<Name> = []
        for message in parent.messages.unread where moved.isEmpty || !tx.meter.isOver(slice) {
            tx.meter.charge(steps: Self.stepsPerMessage + message.weight)
            if !child.messages.knows(message) {
                let copy = DocumentMap.Change.set(field: child.inboxPrefix + message.key.text, value: message.encoded())
                try tx.put(DocumentKind.execution.name(child.id), [copy], for: owner)
            }
            moved.insert(message.key)
        }
        try parent.inbox(of: nil).delete(moved, &tx)
        return true
    }

    /// Refuses a name that cannot become the name of a part with a task.
    static func checkHasTask(_ name: String, _ execution: Execution) throws(NodeError) {
        if let part = execution.part(name), execution.work(part).isTask { return }
        if let (at, isUndo, index) = execution.parse(name), let index, !isUndo,
            execution.workflow.steps[at].work.isTask,
            execution.workflow.steps[at].forEach != nil, execution.steps[at].items == nil, index >= 0,
            name == "\(execution.workflow.steps[at].id).\(index)"
        {
            return
        }
        throw .notFound("execution \(execution.id.shown) has no agent step \(name.shown)")
    }

    /// Refuses a message that no task could receive.
    static func checkCanReceive(in part: String?, _ execution: Execution) throws(NodeError) {
        guard execution.end == nil else {
            throw .conflict(
                "execution \(execution.id.shown) is \(execution.status.rawValue), and receives no more messages")
        }
        if let part, execution.hasEnded(part: part) {
            throw .conflict(
                "step \(part.shown) of execution \(execution.id.shown) has ended, and receives no more messages")
        }
        guard part != nil || execution.hasTaskStep || execution.delegate != nil else {
            throw .conflict(
                "execution \(execution.id.shown) has no agent step that could receive a message; send it to a child execution, "
                    + "or publish an event for a `wait` step")
        }
    }
}

extension Execution {
    /// The prefix of the fields of its `MessageQueue`. Messages for a lost start or an earlier incarnation have another.
    var inboxPrefix: String { Self.inboxPrefix(of: requestDigest) }

    private static func inboxPrefix(of request: Basis) -> String { "\(ExecutionField.inboxPrefix)\(request.text)/" }

    /// One warning for each recipient that has ended with unread messages. A lost start has ended too.
    var messageWarnings: [WorkWarning] {
        var unread = messages.unread.filter { message in
            end != nil || message.step.map { hasEnded(part: $0.text) } == true
        }
        let lost = lostStarts.map { Self.inboxPrefix(of: $0.terms.requestDigest.adding(incarnation: incarnation)) }
        for prefix in Set(lost).sorted() {
            unread += (otherInboxes[prefix]?.unread ?? []).filter { !messages.knows($0) }
        }
        let byStep: [String: [WorkMessage]] = Dictionary(grouping: unread) { $0.step?.text ?? "" }
        return byStep.keys.sorted().compactMap { step in
            WorkWarning.unread(byStep[step] ?? [], task: step.isEmpty ? nil : Name("\(id):\(step)"))
        }
    }

    func hasEnded(part: String) -> Bool {
        guard let (at, isUndo, _) = parse(part) else { return false }
        return isOver(part) || !isUndo && steps[at].isOver
    }

    func inbox(of part: String?) -> MessageInbox {
        MessageInbox(messages, at: TaskAddress(.execution, id, prefix: inboxPrefix), step: part.map { Name($0) })
    }

    /// Tells `messages` which of them the tasks of these parts have received. Void tasks have received none.
    mutating func followReceivers(_ parts: some Sequence<String>) {
        guard !messages.isEmpty else { return }
        for part in parts {
            // Another step may be waiting for a released message.
            if messages.follow(task(part)?.line ?? JournalLine(), of: Name(part)) { changes.isWide = true }
        }
    }

    fileprivate var hasTaskStep: Bool { workflow.steps.contains { $0.work.isTask } }

    /// The part whose child gets its messages, if it has no agent and only runs another workflow, as a call does.
    var delegate: Part? {
        let children = (0..<workflow.ownStepCount).filter { workflow.steps[$0].work.isChild }
        guard !hasTaskStep, children.count == 1, workflow.steps[children[0]].forEach == nil else { return nil }
        return part(ofStep: children[0], index: nil)
    }
}
