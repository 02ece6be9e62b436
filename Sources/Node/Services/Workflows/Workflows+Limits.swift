import Access
import CRDT
import Engine
import JSON
import Kit

/// The limits that the owners of workflows, schedules and executions share.
///
/// An execution is charged to its author, also if a schedule, a parent or a worker's call starts it. Work that is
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

    /// Refuses a new execution, or more data for an unfinished one.
    func checkCapacity(for author: Author, isNew: Bool, _ tx: borrowing Transaction) throws(NodeError) {
        let (owner, limit) = (author.owner, Self.memoryLimit(tx.settings))
        if isNew {
            try tx.checkCapacity(Self.runningLimit, for: owner, held: index.running[owner], total: index.runningCount)
        }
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
