import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Follows the changes that a merge makes outside an execution's own document: in its parent, in its children, and in
/// the events that it has stopped waiting for.
extension Workflows {
    /// Whether the parent of an execution may have yet to copy its outcome.
    ///
    /// - Throws: `blobIsSlow` while the parent's details are being read.
    mutating func isAwaitedByParent(_ key: Name, _ link: ExecutionIndex.ParentLink?, _ tx: borrowing Transaction)
        throws(NodeError) -> Bool
    {
        guard let link else { return false }
        do throws(NodeError) {
            if let call = link.call { return try callingTaskUnlessMoved(link.task, tx)?.awaits(key, call) == true }
            guard let parent = try findUnlessMoved(link.id, tx) else { return false }
            return parent.openParts[link.part].map { parent.basis($0) == link.basis } ?? false
        } catch {
            if hasEnded(link.id) { return false }
            guard error == .blobIsSlow else { return true }
            throw error
        }
    }

    /// Whether an execution is a finished call whose caller may have yet to copy its outcome.
    mutating func isAwaitedCall(_ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        guard execution.end != nil, let link = execution.parent, link.call != nil else { return false }
        do throws(NodeError) { return try isAwaitedByParent(execution.id, link, tx) } catch {
            // The caller's review waits for its details, and wakes this child if the answer was wrong.
            callers.recheck(link.task)
            return true
        }
    }

    /// Whether an execution's parent no longer needs it. The parent is read once; `reviewChildren` tracks changes.
    mutating func isUnneeded(_ key: Name, _ execution: Execution, _ tx: borrowing Transaction) throws(NodeError) -> Bool
    {
        guard let link = execution.parent else { return false }
        // A call that has ended has nothing to cancel.
        if link.call != nil, execution.end != nil, !execution.isOrphan { return false }
        if let call = link.call { return try isUnneeded(key, call, of: link.task, isOrphan: execution.isOrphan, tx) }
        if Self.isImportedHistory(execution, tx), (try? findUnlessMoved(link.id, tx))?.status.isFinal != false {
            return execution.isOrphan
        }
        if let known = index.isUnneeded[key] { return known }
        let parent: Execution
        do throws(NodeError) { parent = try self.execution(link.id, for: .node, tx) } catch {
            guard error == .blobIsSlow else { return execution.isOrphan }
            throw error
        }
        let isUnneeded = !parent.needs(key, link)
        index.isUnneeded[key] = isUnneeded
        return isUnneeded
    }

    /// Writes that a child has become an orphan, or is needed again. Returns whether it wrote anything.
    mutating func markOrphan(
        _ key: Name, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let isUnneeded = try isUnneeded(key, execution, tx)
        guard isUnneeded != execution.isOrphan else { return false }
        // The parent's retry continues it, with a new deadline and under the parent's concurrency key.
        if !isUnneeded, execution.status != .completed, let link = execution.parent,
            try findUnlessMoved(link.id, tx)?.awaitsRetry(of: link) == true
        {
            return false
        }
        try ExecutionField.orphan.put(JSONValue.bool(isUnneeded).encoded(), of: execution.id, &tx)
        return true
    }

    /// Wakes the children that an execution has stopped or started to need.
    mutating func reviewChildren(of execution: Execution, _ tx: borrowing Transaction) {
        let children = index.children[execution.id] ?? [:]
        tx.meter.charge(steps: 2 * children.count)
        var changed: [Name] = []
        for (key, link) in children {
            let isUnneeded = !execution.needs(key, link)
            guard index.isUnneeded.updateValue(isUnneeded, forKey: key) != isUnneeded else { continue }
            changed.append(key)
        }
        for key in changed.sorted() { documents.recheck(key) }
    }

    /// Corrects the parts whose outcome came from outside and no longer holds. Returns whether it wrote anything.
    mutating func revise(
        _ names: ArraySlice<String>, _ decider: ExecutionDecider, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let execution = decider.execution
        guard !Self.isImportedHistory(execution, tx) else { return false }
        var effects = try returnEvents(decider, tx)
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
            let mandate = try? mandate(of: execution.terms, tx)
        else { return false }
        var events = try eventFinder(for: execution, tx)
        for (part, untilMs) in execution.expiredWaits {
            let event = events.take(
                for: part, of: execution, untilMs: untilMs, mandate, &archivedWaits, &heldEvents, tx)
            if let event { effects += decider.revise(part, to: event) }
        }
        return try carryOut(effects, of: decider, &tx)
    }

    /// The part, if its child's ending has changed since it was copied.
    private mutating func partWithChangedChild(
        _ name: String, _ execution: Execution, _ tx: borrowing Transaction
    ) throws(NodeError) -> Execution.Part? {
        guard let copied = execution.copiedEnding(name), let part = execution.part(name) else { return nil }
        let id = Self.child(for: part, execution)
        // The index may be stale. A child without any ending was forgotten and started again, which changes nothing.
        guard let entry = index.all[id], entry.parent?.id == execution.id, entry.ending != copied,
            let child = try find(id, for: .node, tx), child.hasEverEnded, child.ending != copied
        else { return nil }
        // An orphan that is needed again may get its old ending back.
        return child.isOrphan && execution.needsChild(for: name, basis: execution.basis(part)) ? nil : part
    }
}

/// The executions that wait for events, by topic or pattern.
struct Listeners: Sendable {
    private var topics: [Name: Set<Name>] = [:]
    /// The keys of `topics` that have wildcards.
    private var patterns: [Name: AddressPattern] = [:]
    private var byExecution: [Name: [Name]] = [:]

    var isEmpty: Bool { topics.isEmpty }

    func contains(_ key: Name) -> Bool { byExecution[key] != nil }

    mutating func add(_ key: Name, on topic: Name) {
        guard topics[topic, default: []].insert(key).inserted else { return }
        byExecution[key, default: []].append(topic)
        patterns[topic] = topic.wildcardPattern
    }

    mutating func remove(_ key: Name) {
        for topic in byExecution.removeValue(forKey: key) ?? [] {
            topics[topic]?.remove(key)
            if topics[topic]?.isEmpty == true { (topics[topic], patterns[topic]) = (nil, nil) }
        }
    }

    func executions(on topic: Name) -> Set<Name> {
        patterns.keys(matching: topic).reduce(topics[topic] ?? []) { $0.union(topics[$1] ?? []) }
    }
}

/// The waits for events that have timed out. An event that was posted in time may still arrive from another node.
struct ExpiredWaits: Sendable {
    private var listeners = Listeners()
    /// The latest deadline, so that a new event takes one comparison.
    private var latestMs: UInt64 = 0

    var isEmpty: Bool { listeners.isEmpty }

    /// Replaces the waits of an execution.
    mutating func note(_ key: Name, _ waits: [(part: Execution.Part, untilMs: UInt64)]) {
        listeners.remove(key)
        for (part, untilMs) in waits {
            listeners.add(key, on: part.target ?? "")
            latestMs = max(latestMs, untilMs)
        }
    }

    /// The executions for which an event of this time may have been in time.
    func executions(on topic: Name, atMs: UInt64) -> Set<Name> {
        atMs <= latestMs ? listeners.executions(on: topic) : []
    }
}
