import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension Executions {
    static let remedy = "wait until some end, or cancel some"

    private static let runningName = "running_executions"

    static let memoryName = "running_executions_bytes"

    static let finishedName = "finished_executions_bytes"

    static let finishedRemedy =
        "delete some with `hypha execution delete --before TIME` or DELETE /api/executions?end_at=TIME, bring back "
        + "any member that is away, or start the nodes with a shorter --keep-finished or a larger --documents-bytes"

    /// How long a tree may be without a claimed step before another one may exceed the share instead.
    private static let finishingMs: UInt64 = 2_000

    static let runningLimit = CountLimit(runningName, 100_000, remedy: remedy)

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
                let error = refusal(toKeepMoreOf: terms.account, for: .growth, tx)
                    ?? refusal(toGrow: caller, of: terms.account, tx)
            {
                throw error
            }
            return
        }
        let account = terms.account
        try tx.checkCapacity(
            Self.runningLimit, for: account.starter, held: index.running[account], total: index.runningCount)
        if let error = refusal(to: account, for: .start, tx) { throw error }
        if let error = refusal(toKeepMoreOf: account, for: .start, tx) { throw error }
        try tx.checkCapacity(forDetailsOf: account.starter)
    }

    /// Whether a step may start its child now.
    ///
    /// Parents that fill a limit would wait for each other forever. An account may therefore always run one execution at
    /// each depth: the deepest one can finish, and then its parent can. This exceeds a limit by at most `maximumDepth`.
    /// The exception ends while the results of children cannot be copied, because those children stay in memory.
    func hasCapacity(forChildOf parent: ExecutionTerms, _ tx: borrowing Transaction) -> Bool {
        let account = parent.account
        guard refusal(toKeepMoreOf: account, for: .growth, tx) == nil else { return false }
        guard index.runningAtDepth[parent.depth + 1]?[account] ?? 0 > 0 else {
            return index.awaitingMemory[account] == nil || refusal(to: account, for: .finish, tx) == nil
        }
        do throws(NodeError) {
            try checkCapacity(forCalls: 1, of: account, tx)
            return refusal(to: account, for: .start, tx) == nil
        } catch {
            return false
        }
    }

    /// The pause before a step looks for capacity again. It keeps these checks below 1,000 a second.
    var capacityPauseMs: UInt64 { UInt64(max(1_000, index.runningCount)) }

    /// The purposes of memory. Each has room beyond the quota of the one before it.
    private enum MemoryUse { case start, growth, finish }

    private func refusal(to account: ExecutionAccount, for use: MemoryUse, _ tx: borrowing Transaction) -> NodeError? {
        let (limit, pool) = (Self.memoryLimit(tx.settings), index.runningBytes)
        let quota: AccountQuota
        switch use {
        // Running work can fill more than the limit. An account that has little must still be able to run some.
        case _ where pool[account] < limit / 16:
            quota = AccountQuota(
                total: limit / 4 * 11, own: .granted(limit), calls: .granted(limit), ownerLimit: 2 * limit)
        case .start:
            quota = AccountQuota(total: limit, own: .part(of: 2), calls: .part(of: 4), ownerLimit: limit / 4 * 3)
        case .growth:
            quota = AccountQuota(
                total: 2 * limit, own: .granted(limit / 4 * 3), calls: .granted(limit / 8 * 3), ownerLimit: limit)
        case .finish:
            quota = AccountQuota(
                total: limit / 2 * 5, own: .granted(limit / 2 * 3), calls: .granted(limit / 4 * 3),
                ownerLimit: limit / 4 * 7)
        }
        let problem = pool.problem(
            for: account, under: quota, level: (Self.memoryName, pool.total, limit),
            unit: "bytes for running executions", tx)
        return problem.map { NodeError(.limitReached, "\($0); \(Self.remedy(for: account))") }
    }

    /// The reason why an account's finished executions leave no room for another one; nil if they do. None is deleted to
    /// make room, because its id could then run again.
    private func refusal(toKeepMoreOf account: ExecutionAccount, for use: MemoryUse, _ tx: borrowing Transaction)
        -> NodeError?
    {
        let (limit, pool) = (Self.memoryLimit(tx.settings), index.endedBytes)
        let calls = Quota.Share.granted(limit / 4 * 3)
        let quota: AccountQuota
        switch use {
        case _ where pool[account] < limit / 16:
            quota = AccountQuota(total: limit / 4 * 7, own: .granted(limit), calls: calls, ownerLimit: limit / 2 * 3)
        case .start: quota = AccountQuota(total: limit, own: .part(of: 2), calls: calls, ownerLimit: limit)
        case .growth, .finish:
            quota = AccountQuota(total: limit / 2 * 3, own: .granted(limit), calls: calls, ownerLimit: limit / 4 * 5)
        }
        let problem = pool.problem(
            for: account, under: quota, level: (Self.finishedName, pool.total, limit),
            unit: "bytes for finished executions", tx)
        return problem.map { NodeError(.limitReached, "\($0); \(Self.finishedRemedy)") }
    }

    private static func remedy(for account: ExecutionAccount) -> String {
        account.worker == nil ? remedy : "wait until some calls end, abandon some, or cancel their executions"
    }

    /// The reason why an unfinished execution may not store more data now; nil if it may.
    ///
    /// Executions that fill a share would wait for each other forever. One tree at a time may therefore exceed it, until
    /// it ends or no agent works on it. The next one that has data to store then takes its place.
    mutating func refusal(toGrow id: Name, of account: ExecutionAccount, _ tx: borrowing Transaction) -> NodeError? {
        guard let error = refusal(to: account, for: .growth, tx) else { return nil }
        guard refusal(to: account, for: .finish, tx) == nil else { return error }
        let root = index.root(of: id)
        var chosen = root
        if let current = index.finishing[account], current.root != root {
            guard current.untilMs <= tx.nowMs else { return error }
            if hasClaimedStep(inTree: current.root, tx) { chosen = current.root }
        }
        index.finishing[account] = (chosen, tx.nowMs + Self.finishingMs)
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
        let account = execution.terms.account
        let error: NodeError?
        if case .workflow = execution.part(part).map(execution.work) {
            // The copy allows the child to leave the memory, so it does not wait for another tree.
            error = refusal(to: account, for: .finish, tx)
        } else {
            error = refusal(toGrow: execution.id, of: account, tx)
        }
        guard error == nil else {
            index.awaitingMemory[account, default: [:]][execution.id, default: []].insert(part)
            return false
        }
        index.endWait(of: part, in: execution.id, of: account)
        return true
    }

    /// Whether a part's result would be refused again. This saves reading a large event at every check.
    mutating func awaitsMemory(_ part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        guard !part.isDraining,
            index.awaitingMemory[execution.terms.account]?[execution.id]?.contains(part.name) == true
        else { return false }
        return !admitResult(of: part.name, execution, tx)
    }

    /// Refuses calls of a running execution, each of which is an execution too.
    func checkCapacity(forCalls count: Int, of account: ExecutionAccount, _ tx: borrowing Transaction) throws(NodeError)
    {
        let limit = Self.runningLimit.value(tx.settings)
        let quota = AccountQuota(
            total: limit, own: .granted(limit / 4 * 3), calls: .granted(limit / 8 * 3), ownerLimit: limit / 8 * 7)
        guard count > 0,
            let problem = index.running.problem(
                taking: count, for: account, under: quota, level: (Self.runningName, index.runningCount, limit),
                unit: "running executions", tx)
        else { return }
        throw NodeError(.limitReached, "\(problem); \(Self.remedy(for: account))")
    }

    /// Whether a limit keeps the child of a part from starting.
    func awaitsCapacity(_ part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        if hasCapacity(forChildOf: execution.terms, tx) { return false }
        let child = Self.child(for: part, execution)
        return !tx.documents.exists(DocumentKind.execution.name(child))
            || execution.round(ofPart: part.name) > 0 && hasEnded(child)
    }

    /// The most bytes of a result, and of the other changes in the same put. Together they fit into an entry.
    static let maximumValueBytes = 1_152 << 10

    static let oversizedOutput = WorkFailure(
        .limit, "its output has more than \(maximumValueBytes) bytes; pass it as a blob instead")

    static let maximumQuestionBytes = 1 << 20
}
