import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// The events that executions wait for, and the searches for those that have already arrived.
package struct Waits: ~Copyable, Sendable {
    var heldEvents = HeldEvents()

    private(set) var listeners = Listeners()

    /// The executions with an open step that sends a request event.
    private var requesters: Set<Name> = []

    private var expiredWaits = ExpiredWaits()

    var awaited = AwaitedEvents()

    var archivedWaits = ArchivedWaits()

    /// Checks the waits and the open requests of an execution again.
    func recheckWaits(of key: Name, _ executions: inout Executions) {
        executions.agendas[key]?.isStale = true
        executions.documents.recheck(key)
        if requesters.contains(key) { executions.changedSteps.executions.append(key) }
    }

    func eventFinder(for execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> EventFinder
    {
        guard let link = execution.parent, link.call != nil,
            let caller = try executions.callingTaskUnlessMoved(link.task, tx)
        else {
            return EventFinder(for: execution, skipping: nil)
        }
        return EventFinder(for: execution, skipping: ReceivedEvents(by: caller, task: link.task, child: execution.id))
    }

    /// Opens the waits of a call again if another call has delivered their events to the same function.
    func returnEvents(_ decider: ExecutionDecider, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError)
        -> [ExecutionDecider.Effect]
    {
        let (execution, marks) = (decider.execution, decider.execution.eventMarks)
        guard !marks.isEmpty, let link = execution.parent, let call = link.call,
            let caller = try executions.callingTaskUnlessMoved(link.task, tx), caller.awaits(execution.id, call)
        else { return [] }
        return marks.filter { $0.mark.id.map(caller.line.consumed.contains) == true }.map { decider.waitAgain($0.part) }
    }

    // MARK: - Following executions

    var followsEvents: Bool { !listeners.isEmpty || !requesters.isEmpty || !expiredWaits.isEmpty }

    /// Reserves the events that an execution has consumed, for as long as it runs or its caller awaits it.
    mutating func holdEvents(of execution: Execution, isAwaited: Bool) {
        heldEvents.release(execution.id)
        guard execution.end == nil || isAwaited else { return }
        for (_, mark) in execution.eventMarks { heldEvents.add(mark, to: execution) }
    }

    /// Forgets the open parts of an execution, before all of them are passed to `open` again.
    mutating func closeParts(of execution: Execution) {
        expiredWaits.note(execution.id, execution.expiredWaits)
        listeners.remove(execution.id)
        requesters.remove(execution.id)
        if execution.awaitsLateAnswers { requesters.insert(execution.id) }
    }

    mutating func open(_ part: Execution.Part, of execution: Execution) {
        switch execution.work(part) {
        case .event: listeners.add(execution.id, on: part.target ?? "")
        case .request: requesters.insert(execution.id)
        default: break
        }
    }

    mutating func noteEnd(of execution: Execution) {
        if execution.expiredWaits.isEmpty, !execution.awaitsLateAnswers { archivedWaits.forget(execution.id) }
    }

    /// Has the waits of an execution collected again.
    mutating func reread(_ key: Name) { awaited.note(.document(.execution, key: key)) }

    mutating func forget(_ key: Name) {
        expiredWaits.note(key, [])
        archivedWaits.forget(key)
        awaited.forget(key)
        heldEvents.release(key)
        listeners.remove(key)
        requesters.remove(key)
    }

    mutating func forgetAll() {
        (expiredWaits, heldEvents) = (ExpiredWaits(), HeldEvents())
        archivedWaits.restart()
    }

    // MARK: - Following the log

    mutating func note(_ change: Change) { awaited.note(change) }

    /// Queues the executions that an event may concern.
    func wakeListeners(for event: AppliedEvent, _ executions: inout Executions, _ tx: borrowing Transaction) {
        func name(at range: Range<Int>) -> Name? {
            tx.events.read(at: event.position, for: .node) { Name(canonical: $0.extracting(range)) }
        }
        guard let topic = name(at: event.view.address) else { return }
        if !expiredWaits.isEmpty {
            let atMs = tx.wallMs(of: tx.events.stamp(at: event.position))
            for key in expiredWaits.executions(on: topic, atMs: atMs) { executions.documents.recheck(key) }
        }
        for key in listeners.executions(on: topic) {
            executions.agendas[key]?.isStale = true
            executions.documents.recheck(key)
        }
        // An answer names its task, followed by the number of the attempt.
        if topic == Executions.answerTopic, let (id, rest) = name(at: event.view.correlation)?.executionAndPart,
            requesters.contains(id)
        {
            executions.changedSteps.tasks.append("\(id):\(rest.prefix { $0 != ":" })")
        }
    }

    mutating func notice(_ occurrence: Occurrence, _ executions: inout Executions, _ tx: borrowing Transaction) {
        switch occurrence {
        case .historyCopied, .peerArchivesChanged:
            for key in archivedWaits.restart() { recheckWaits(of: key, &executions) }
        case .archiveSearched(let page, let ticket):
            if let key = archivedWaits.receive(page, ticket: ticket, now: tx.now) { recheckWaits(of: key, &executions) }
        default: break
        }
    }
}
