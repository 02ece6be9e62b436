import Access
import CRDT
import Engine
import JSON
import Kit

/// The limits that the owners of workflows, schedules and executions share.
///
/// An execution is charged to its author, even if a schedule, a parent or a worker's call starts it. Work that is
/// running may exceed the share at which new work is refused, so that it can finish.
extension Workflows {
    private static let remedy = "wait until some end, or cancel some"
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

    /// The memory for all executions. Beyond it, the oldest finished ones are evicted.
    static func memoryLimit(_ settings: NodeSettings) -> Int { settings.documentsBytes / 4 }

    /// Refuses a new execution.
    func checkCapacity(toStart terms: ExecutionTerms, _ tx: borrowing Transaction) throws(NodeError) {
        guard terms.parent == nil else {
            // The child of a step is never refused. It waits for `hasCapacity(forChildOf:)`.
            if terms.call != nil { try checkMemory(for: terms.author, isNew: false, tx) }
            return
        }
        let owner = terms.author.owner
        try tx.checkCapacity(Self.runningLimit, for: owner, held: index.running[owner], total: index.runningCount)
        try checkMemory(for: terms.author, isNew: true, tx)
    }

    /// Whether a step may start its child now.
    ///
    /// Parents that fill a limit would wait for each other forever. An owner may therefore always run one execution at
    /// each depth: the deepest one can finish, and then its parent can. This exceeds a limit by at most `maximumDepth`.
    func hasCapacity(forChildOf parent: ExecutionTerms, _ tx: borrowing Transaction) -> Bool {
        let owner = parent.author.owner
        guard index.runningAtDepth[parent.depth + 1]?[owner] ?? 0 > 0 else { return true }
        do throws(NodeError) {
            try checkCapacity(forCalls: 1, of: owner, tx)
            try checkMemory(for: parent.author, isNew: true, tx)
            return true
        } catch {
            return false
        }
    }

    /// The pause before a parent looks for capacity again. It keeps these checks below 1,000 a second.
    var capacityPauseMs: UInt64 { UInt64(max(1_000, index.runningCount)) }

    /// Refuses the data of a new execution, or more data for an unfinished one.
    func checkMemory(for author: Author, isNew: Bool, _ tx: borrowing Transaction) throws(NodeError) {
        let (owner, limit) = (author.owner, Self.memoryLimit(tx.settings))
        // Running work can fill more than the limit. An owner who has little must still be able to start some.
        let isSmall = index.runningBytes[owner] < limit / 16
        let quota = isNew && !isSmall ? Quota(limit) : Quota(2 * limit, share: .granted(limit / 4 * 3))
        guard let refusal = index.runningBytes.refusal(to: owner, under: quota) else { return }
        let problem = Quota(limit).describe(refusal, to: owner, unit: "bytes for running executions")
        throw NodeError(.limitReached, "\(problem); \(Self.remedy)")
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
                name: "running_executions_bytes", used: index.runningBytes.total, limit: Self.memoryLimit(settings),
                remedy: "\(Self.remedy), or start the nodes with a larger --documents-bytes"),
        ]
    }
}
