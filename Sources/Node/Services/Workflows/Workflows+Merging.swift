import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Follows the changes that a merge makes outside an execution's own document: in its parent, in its children, and in
/// the events that it has stopped waiting for.
extension Workflows {
    /// Whether an execution's parent no longer leads to it. The parent is read once; `reviewChildren` has later changes.
    mutating func isUnneeded(_ key: Name, _ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        guard let link = ExecutionIndex.ParentLink(execution.terms) else { return false }
        if let known = index.isUnneeded[key] { return known }
        guard let parent = try? self.execution(link.id, for: .node, tx) else { return execution.isOrphan }
        let isUnneeded = !parent.needsChild(for: link.part, basis: link.basis)
        index.isUnneeded[key] = isUnneeded
        return isUnneeded
    }

    /// Writes that a child has become an orphan, or is needed again. Returns whether it wrote anything.
    mutating func markOrphan(
        _ key: Name, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let isUnneeded = isUnneeded(key, execution, tx)
        guard isUnneeded != execution.isOrphan else { return false }
        try ExecutionField.orphan.put(JSONValue.bool(isUnneeded).encoded(), of: execution.id, &tx)
        return true
    }

    /// Wakes the children that an execution has stopped or started to need.
    mutating func reviewChildren(of execution: Execution, _ tx: borrowing Transaction) {
        guard let children = index.children[execution.id] else { return }
        tx.meter.charge(steps: 2 * children.count)
        var changed: [Name] = []
        for (key, link) in children {
            let isUnneeded = !execution.needsChild(for: link.part, basis: link.basis)
            if index.isUnneeded.updateValue(isUnneeded, forKey: key) != isUnneeded { changed.append(key) }
        }
        for key in changed.sorted() { documents.recheck(key) }
    }

    /// Corrects the parts whose outcome came from outside and no longer holds. Returns whether it wrote anything.
    mutating func revise(
        _ decider: ExecutionDecider, _ key: Name, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let execution = decider.execution
        var effects: [ExecutionDecider.Effect] = []
        for part in partsWithChangedChildren(execution, tx) {
            effects += decider.revise(part, to: outcome(ofChildFor: part, execution, tx))
        }
        guard !effects.isEmpty || !execution.expiredWaits.isEmpty,
            let mandate = try? mandate(of: execution.terms, tx)
        else { return false }
        var events = EventFinder(for: execution, mandate)
        for (part, untilMs) in execution.expiredWaits {
            let event = events.take(for: part, untilMs: untilMs, tx)
            if let event { effects += decider.revise(part, to: .value(event)) }
        }
        return try carryOut(effects, of: decider, key, mandate, &tx)
    }

    private mutating func partsWithChangedChildren(
        _ execution: Execution, _ tx: borrowing Transaction
    ) -> [Execution.Part] {
        let suspects = (index.children[execution.id] ?? [:]).filter { key, link in
            execution.copiedEnding(link.part).map { $0 != index.all[key]?.ending } ?? false
        }
        return suspects.sorted { $0.key < $1.key }.compactMap { key, link in
            // The index may be behind. A child without any ending was forgotten and started again, which changes nothing.
            guard let part = execution.part(link.part), execution.basis(part) == link.basis,
                let child = try? self.execution(key, for: .node, tx),
                child.hasEverEnded, !child.isOrphan, child.ending != execution.copiedEnding(link.part)
            else { return nil }
            return part
        }
    }
}

/// The waits for events that have timed out. An event that was posted in time may still arrive from another node.
struct ExpiredWaits: Sendable {
    private struct Topic {
        var executions: Set<Name> = []
        /// No deadline of `executions` is later, so a new event takes one comparison.
        var latestMs: UInt64 = 0
    }

    private var topics: [Name: Topic] = [:]
    /// The keys of `topics` that have wildcards.
    private var patterns: [Name: AddressPattern] = [:]
    private var byExecution: [Name: [Name]] = [:]

    var isEmpty: Bool { topics.isEmpty }

    /// Replaces the waits of an execution.
    mutating func note(_ key: Name, _ waits: [(part: Execution.Part, untilMs: UInt64)]) {
        for topic in byExecution.removeValue(forKey: key) ?? [] {
            topics[topic]?.executions.remove(key)
            if topics[topic]?.executions.isEmpty == true { (topics[topic], patterns[topic]) = (nil, nil) }
        }
        for (part, untilMs) in waits {
            let topic = part.target ?? ""
            let latestMs = max(untilMs, topics[topic]?.latestMs ?? 0)
            if topics[topic, default: Topic()].executions.insert(key).inserted {
                byExecution[key, default: []].append(topic)
            }
            topics[topic]?.latestMs = latestMs
            patterns[topic] = topic.wildcardPattern
        }
    }

    /// The executions for which an event of this time may have been in time.
    func executions(on topic: Name, atMs: UInt64) -> Set<Name> {
        ([topic] + patterns.keys(matching: topic)).reduce(into: []) { found, key in
            if let waits = topics[key], atMs <= waits.latestMs { found.formUnion(waits.executions) }
        }
    }
}
