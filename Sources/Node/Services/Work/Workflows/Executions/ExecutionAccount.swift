import Engine
import JSON

/// The account that an execution counts for in the limits on executions.
///
/// Each starter has an account. The calls that a worker makes, with their descendants, have a separate account for each
/// pair of a worker and a starter. A worker therefore cannot fill the share of a starter, and a starter cannot fill the
/// share of a worker that also serves others. More partners give neither of them much more room (`AccountQuota.ownerLimit`).
struct ExecutionAccount: Hashable, JSONRecord {
    /// The `Owner.key` of each.
    private var starterKey: Name = ""
    private var workerKey: Name?

    static let fields: [JSONField<Self>] = [
        .field("starter", \.starterKey, .anyName).omitting(json: "\"\""), .ifSet("worker", \.workerKey, .anyName),
    ]

    init() {}

    init(starter: Owner) { starterKey = starter.key }

    /// The caller who has started the first execution of the tree, or has posted the task.
    var starter: Owner { Owner(key: starterKey) }
    /// Nil for a starter's own account.
    var worker: Owner? { workerKey.map { Owner(key: $0) } }
    var owners: [Owner] { worker.map { [$0, starter] } ?? [starter] }

    /// The account for a call from work in this account. An operator has no share, so its calls stay in this account.
    func forCall(by worker: Owner) -> ExecutionAccount {
        guard !worker.isOperator else { return self }
        var account = self
        account.workerKey = worker == starter ? nil : worker.key
        return account
    }
}

/// The limits of an `AccountPool` for one purpose.
struct AccountQuota {
    /// For all accounts together.
    let total: Int
    /// For a starter's own account, and for an account of calls.
    let own: Quota.Share, calls: Quota.Share
    /// Calls are refused while the accounts of their worker, or those of their starter, hold this much together.
    let ownerLimit: Int
}

/// The amounts of a limit on executions that the accounts hold.
struct AccountPool: Sendable {
    private var held: [ExecutionAccount: Int] = [:]
    /// For each owner, the sum of the accounts in which it is the starter or the worker.
    private var byOwner = SharedPool()
    private(set) var total = 0

    subscript(account: ExecutionAccount) -> Int { held[account] ?? 0 }

    /// A negative amount is released.
    mutating func add(_ amount: Int, to account: ExecutionAccount) {
        let sum = self[account] + amount
        held[account] = sum == 0 ? nil : sum
        for owner in account.owners { byOwner.add(amount, to: owner) }
        total += amount
    }

    /// The first half of an error message if an account may not take `amount` more; nil if it may.
    ///
    /// - Parameters:
    ///   - level: The limit and its current use. Its name is for metrics.
    ///   - unit: A plural, such as "running executions".
    func problem(
        taking amount: Int = 1, for account: ExecutionAccount, under quota: AccountQuota,
        level: (name: String, used: Int, limit: Int), unit: String, _ tx: borrowing Transaction
    ) -> String? {
        let (owner, share) = account.worker.map { ($0, quota.calls) } ?? (account.starter, quota.own)
        let refusal = tx.refusal(
            of: amount, to: owner, held: self[account] + amount - 1, total: level.used,
            under: Quota(quota.total, share: share), level: level.name)
        if let refusal {
            let problem = Quota(level.limit).describe(refusal, to: owner, unit: unit)
            guard account.worker != nil, refusal != .limitReached else { return problem }
            return "\(problem) with calls for \(account.starter.name.shown)"
        }
        guard account.worker != nil,
            let full = account.owners.first(where: { !$0.isOperator && byOwner[$0] + amount > quota.ownerLimit })
        else { return nil }
        return Quota(level.limit).describe(.shareUsed(quota.ownerLimit), to: full, unit: unit)
    }
}
