import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Follows the changes that a merge makes outside an execution's own document: in its parent, in its children, and in
/// the events that it has stopped waiting for.
extension Workflows {
    /// Writes that a child has become an orphan, or is needed again. Returns whether it wrote anything.
    mutating func markOrphan(
        _ key: Name, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let isUnneeded = try executions.isUnneeded(key, execution, tx)
        guard isUnneeded != execution.isOrphan else { return false }
        // The parent's retry continues it, with a new deadline and under the parent's concurrency key.
        if !isUnneeded, execution.status != .completed, let link = execution.parent,
            try executions.findUnlessMoved(link.id, tx)?.awaitsRetry(of: link) == true
        {
            return false
        }
        try ExecutionField.orphan.put(JSONValue.bool(isUnneeded).encoded(), of: execution.id, &tx)
        return true
    }

    /// Corrects the parts whose outcome came from outside and no longer holds. Returns whether it wrote anything.
    mutating func revise(
        _ names: ArraySlice<String>, _ decider: ExecutionDecider, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let execution = decider.execution
        guard !Executions.isImportedHistory(execution, tx) else { return false }
        var effects = try waits.returnEvents(decider, &executions, tx)
        for name in names {
            guard let part = try partWithChangedChild(name, execution, tx) else { continue }
            let changed = try outcome(ofChildFor: part, execution, tx)
            // A child that was undone because its parent was ending is abandoned, and does not fail its step.
            let isEnding = execution.reversal != nil || execution.cancellation != nil || execution.isOrphan
            let wasUndone = !part.isUndo && execution.result(part.name) != nil && changed?.isSuccess != true
            effects += decider.revise(part, to: isEnding && wasUndone ? nil : changed)
        }
        // After its parent has stopped waiting, a child may fail an undo, or turn out to have completed on another side.
        for part in names.compactMap(execution.abandonedPart) {
            guard case .child(let child) = try outcome(ofChildFor: part, execution, tx) else { continue }
            if child.end.status == .completed, execution.workflow.steps[part.step].undo != nil {
                effects += decider.revise(part, to: .child(child))
            } else if let error = child.undoError, execution.decision(part.name)?.undoError == nil {
                effects.append(decider.abandon(part, undoError: error))
            }
        }
        guard !effects.isEmpty || !execution.expiredWaits.isEmpty,
            let mandate = try? executions.mandate(of: execution.terms, tx)
        else { return false }
        var events = try waits.eventFinder(for: execution, &executions, tx)
        for (part, untilMs) in execution.expiredWaits {
            let event = events.take(
                for: part, of: execution, untilMs: untilMs, mandate, &waits.archivedWaits, &waits.heldEvents, tx)
            if let event { effects += decider.revise(part, to: event) }
        }
        return try carryOut(effects, of: decider, &tx)
    }

    /// The part, if its child's ending has changed since it was copied.
    private mutating func partWithChangedChild(
        _ name: String, _ execution: Execution, _ tx: borrowing Transaction
    ) throws(NodeError) -> Execution.Part? {
        guard let copied = execution.copiedEnding(name), let part = execution.part(name) else { return nil }
        let id = Executions.child(for: part, execution)
        // The index may be stale. A child without any ending was forgotten and started again, which changes nothing.
        guard let entry = executions.index.all[id], entry.parent?.id == execution.id, entry.ending != copied,
            let child = try executions.find(id, for: .node, tx), child.hasEverEnded, child.ending != copied
        else { return nil }
        // An orphan that is needed again may get its old ending back.
        return child.isOrphan && execution.needsChild(for: name, basis: execution.basis(part)) ? nil : part
    }
}
