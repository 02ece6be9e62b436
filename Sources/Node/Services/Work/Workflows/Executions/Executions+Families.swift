import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

extension Executions {
    /// Nil for a task that was deleted or cannot be read.
    mutating func callingTask(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> CallingTask? {
        guard let (id, part) = task.executionAndPart else {
            do throws(NodeError) { return try posted(task, tx).map { CallingTask(posted: $0) } } catch {
                switch error.category {
                case .absent, .other: return nil
                case .notReady: throw error
                }
            }
        }
        return try find(id, for: .node, tx).map { CallingTask(part: part, of: $0) }
    }

    /// Like `callingTask`, but nil for one whose details have moved, which has ended.
    mutating func callingTaskUnlessMoved(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> CallingTask? {
        WorkID(holding: task).isMoved(tx) ? nil : try callingTask(task, tx)
    }

    mutating func recheckRunningChildren(of id: Name) {
        let children = [index.children[id], index.calls[id]].flatMap { ($0 ?? [:]).keys }
        for child in children.sorted() where index.all[child]?.status.isFinal == false { documents.recheck(child) }
    }

    /// Includes deleted children, so that nothing waits for them forever. An orphan that is needed again will continue.
    func endedChildren(among children: [Name], _ tx: borrowing Transaction) -> Set<Name> {
        let (all, isUnneeded) = (index.all, index.isUnneeded)
        let ended = children.filter { child in
            guard let entry = all[child] else { return !tx.documents.exists(DocumentKind.execution.name(child)) }
            return entry.status.isFinal && !(entry.isOrphan && entry.status != .completed && isUnneeded[child] == false)
        }
        return Set(ended)
    }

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

    /// A member of a tree that has not ended or holds a permit. It does not look at the status of a posted task.
    func memberInUse(of root: WorkID, _ tx: borrowing Transaction) -> WorkID? {
        let members = index.family(of: root.treeKey).sorted().map { $0 == root.treeKey ? root : .execution($0) }
        return members.first { index.all[$0.treeKey]?.isInUse == true || $0.hasPermit(tx) }
    }

    /// Whether an execution had ended before it was imported. Its outcome is final, whatever this cluster's events and other
    /// executions are. Only a client's retry continues it.
    static func isImportedHistory(_ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        guard let end = execution.end, end.atMs < tx.wallMs(of: execution.created) else { return false }
        return OriginalTimes.exist(in: DocumentKind.execution.name(execution.id), tx.documents)
    }

    /// Whether a caller no longer needs a child. A remembered answer may be stale, so it never changes `isOrphan`.
    mutating func isUnneeded(
        _ child: Name, _ call: CallLink, of task: Name, isOrphan: Bool, _ tx: borrowing Transaction
    ) throws(NodeError) -> Bool {
        if index.isUnneeded[child] == isOrphan { return isOrphan }
        let isUnneeded: Bool
        if !call.isDetached,
            !tx.documents.exists(WorkID(holding: task).document) || WorkID(holding: task).isMoved(tx)
        {
            isUnneeded = true
        } else {
            do throws(NodeError) {
                isUnneeded = try callingTask(task, tx).map { !$0.needs(child, call) } ?? isOrphan
            } catch {
                guard error == .blobIsSlow else { return isOrphan }
                throw error
            }
        }
        index.isUnneeded[child] = isUnneeded
        return isUnneeded
    }
}
