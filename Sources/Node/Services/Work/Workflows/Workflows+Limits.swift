import Access
import CRDT
import Engine
import JSON
import ServiceKit
import Tasks

/// The limits that the owners of workflows, schedules and executions share.
///
/// An execution is charged to its author, even if a schedule, a parent or a worker's call starts it. Work that is
/// running may exceed the share at which new work is refused, so that it can finish.
extension Workflows {
    private static let remedy = "wait until some end, or cancel some"
    private static let memoryName = "running_executions_bytes"
    private static let finishedName = "finished_executions_bytes"
    private static let finishedRemedy =
        "delete some with `hypha execution delete --before TIME` or DELETE /api/executions?end_at=TIME, bring back "
        + "any member that is away, or start the nodes with a shorter --keep-finished or a larger --documents-bytes"
    /// How long a tree may be without a claimed step before another one may exceed the share instead.
    private static let finishingMs: UInt64 = 2_000
    static let runningLimit = CountLimit("running_executions", 100_000, remedy: remedy)
    static let limits = [
        CountLimit("workflows", 10_000, of: [.workflow], remedy: "delete some with DELETE /api/workflows/{name}") {
            Ownership.isTaken($0, $1)
        },
        CountLimit("schedules", 10_000, of: [.schedule], remedy: "delete some with DELETE /api/schedules/{name}") {
            Ownership.isTaken($0, $1)
        },
        runningLimit,
    ]

    /// The memory for running executions. Finished ones have the same amount again.
    static func memoryLimit(_ settings: NodeSettings) -> Int { settings.documentsBytes / 4 }

    /// Refuses a new execution.
    mutating func checkCapacity(toStart terms: ExecutionTerms, _ tx: borrowing Transaction) throws(NodeError) {
        guard terms.parent == nil else {
            // The child of a step is never refused. It waits for `hasCapacity(forChildOf:)`.
            if terms.call != nil, let caller = ExecutionIndex.ParentLink(terms)?.id,
                let error = refusal(toKeepMoreOf: terms.author.owner, for: .growth, tx)
                    ?? refusal(toGrow: caller, of: terms.author.owner, tx)
            {
                throw error
            }
            return
        }
        let owner = terms.author.owner
        try tx.checkCapacity(Self.runningLimit, for: owner, held: index.running[owner], total: index.runningCount)
        if let error = refusal(to: owner, for: .start, tx) { throw error }
        if let error = refusal(toKeepMoreOf: owner, for: .start, tx) { throw error }
        try tx.checkCapacity(forDetailsOf: owner)
    }

    /// Whether a step may start its child now.
    ///
    /// Parents that fill a limit would wait for each other forever. An owner may therefore always run one execution at
    /// each depth: the deepest one can finish, and then its parent can. This exceeds a limit by at most `maximumDepth`.
    /// The exception ends while the results of children cannot be copied, because those children stay in memory.
    func hasCapacity(forChildOf parent: ExecutionTerms, _ tx: borrowing Transaction) -> Bool {
        let owner = parent.author.owner
        guard refusal(toKeepMoreOf: owner, for: .growth, tx) == nil else { return false }
        guard index.runningAtDepth[parent.depth + 1]?[owner] ?? 0 > 0 else {
            return index.awaitingMemory[owner] == nil || refusal(to: owner, for: .finish, tx) == nil
        }
        do throws(NodeError) {
            try checkCapacity(forCalls: 1, of: owner, tx)
            return refusal(to: owner, for: .start, tx) == nil
        } catch {
            return false
        }
    }

    /// The pause before a step looks for capacity again. It keeps these checks below 1,000 a second.
    var capacityPauseMs: UInt64 { UInt64(max(1_000, index.runningCount)) }

    /// The purposes of memory. Each has room beyond the quota of the one before it.
    private enum MemoryUse { case start, growth, finish }

    private func refusal(to owner: Owner, for use: MemoryUse, _ tx: borrowing Transaction) -> NodeError? {
        let (limit, held, total) = (Self.memoryLimit(tx.settings), index.runningBytes[owner], index.runningBytes.total)
        let quota: Quota
        switch use {
        // Running work can fill more than the limit. An owner who has little must still be able to run some.
        case _ where held < limit / 16: quota = Quota(limit / 4 * 11, share: .granted(limit))
        case .start: quota = Quota(limit)
        case .growth: quota = Quota(2 * limit, share: .granted(limit / 4 * 3))
        case .finish: quota = Quota(limit / 2 * 5, share: .granted(limit / 2 * 3))
        }
        guard let reason = tx.refusal(to: owner, held: held, total: total, under: quota, level: Self.memoryName)
        else { return nil }
        let problem = Quota(limit).describe(reason, to: owner, unit: "bytes for running executions")
        return NodeError(.limitReached, "\(problem); \(Self.remedy)")
    }

    /// The reason why an owner's finished executions leave no room for another one; nil if they do. None is deleted to
    /// make room, because its id could then run again.
    private func refusal(toKeepMoreOf owner: Owner, for use: MemoryUse, _ tx: borrowing Transaction) -> NodeError? {
        let (limit, held, total) = (Self.memoryLimit(tx.settings), index.endedBytes[owner], index.endedBytes.total)
        let quota: Quota
        switch use {
        case _ where held < limit / 16: quota = Quota(limit / 4 * 7, share: .granted(limit))
        case .start: quota = Quota(limit)
        case .growth, .finish: quota = Quota(limit / 2 * 3, share: .granted(limit))
        }
        guard let reason = tx.refusal(to: owner, held: held, total: total, under: quota, level: Self.finishedName)
        else { return nil }
        let problem = Quota(limit).describe(reason, to: owner, unit: "bytes for finished executions")
        return NodeError(.limitReached, "\(problem); \(Self.finishedRemedy)")
    }

    /// The reason why an unfinished execution may not store more data now; nil if it may.
    ///
    /// Executions that fill a share would wait for each other forever. One tree at a time may therefore exceed it, until
    /// it ends or no agent works on it. The next one that has data to store then takes its place.
    mutating func refusal(toGrow id: Name, of owner: Owner, _ tx: borrowing Transaction) -> NodeError? {
        guard let error = refusal(to: owner, for: .growth, tx) else { return nil }
        guard refusal(to: owner, for: .finish, tx) == nil else { return error }
        let root = index.root(of: id)
        var chosen = root
        if let current = index.finishing[owner], current.root != root {
            guard current.untilMs <= tx.nowMs else { return error }
            if hasClaimedStep(inTree: current.root, tx) { chosen = current.root }
        }
        index.finishing[owner] = (chosen, tx.nowMs + Self.finishingMs)
        return chosen == root ? nil : error
    }

    private mutating func hasClaimedStep(inTree root: Name, _ tx: borrowing Transaction) -> Bool {
        let slice = tx.meter.slice()
        for id in index.family(of: root).filter({ index.all[$0]?.status == .running }).sorted() {
            guard !tx.meter.isOver(slice) else { break }
            guard let member = try? execution(id, for: .node, tx) else { continue }
            tx.meter.charge(steps: member.openParts.count)
            if member.openParts.keys.contains(where: { member.task($0)?.claimed != nil }) { return true }
        }
        return false
    }

    /// Whether a part may store its event or the output of its child now. If not, the part is noted as waiting.
    mutating func admitResult(of part: String, _ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        let owner = execution.terms.author.owner
        let error: NodeError?
        if case .workflow = execution.part(part).map(execution.work) {
            // The copy allows the child to leave the memory, so it does not wait for another tree.
            error = refusal(to: owner, for: .finish, tx)
        } else {
            error = refusal(toGrow: execution.id, of: owner, tx)
        }
        guard error == nil else {
            index.awaitingMemory[owner, default: [:]][execution.id, default: []].insert(part)
            return false
        }
        index.endWait(of: part, in: execution.id, of: owner)
        return true
    }

    /// Whether a part's result would be refused again. This saves reading a large event at every check.
    mutating func awaitsMemory(_ part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        guard !part.isDraining,
            index.awaitingMemory[execution.terms.author.owner]?[execution.id]?.contains(part.name) == true
        else { return false }
        return !admitResult(of: part.name, execution, tx)
    }

    /// Refuses calls of a running execution, each of which is an execution too.
    func checkCapacity(forCalls count: Int, of owner: Owner, _ tx: borrowing Transaction) throws(NodeError) {
        let limit = Self.runningLimit.value(tx.settings)
        let quota = Quota(limit, share: .granted(limit / 4 * 3))
        let held = index.running[owner] + count - 1
        guard count > 0,
            let refusal = quota.refusal(of: count, to: owner, held: held, total: index.runningCount)
        else { return }
        let problem = quota.describe(refusal, to: owner, unit: "running executions")
        throw NodeError(.limitReached, "\(problem); \(Self.remedy)")
    }

    package func levels(_ settings: NodeSettings) -> [Level] {
        [
            Self.runningLimit.level(used: index.runningCount, settings),
            Level(
                name: Self.memoryName, used: index.runningBytes.total, limit: Self.memoryLimit(settings),
                remedy: "\(Self.remedy), or start the nodes with a larger --documents-bytes"),
            Level(
                name: Self.finishedName, used: index.endedBytes.total, limit: Self.memoryLimit(settings),
                remedy: Self.finishedRemedy),
        ]
    }
}
