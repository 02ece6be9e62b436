/// The caller to whom a connection and its buffers are charged. The server only compares the names.
///
/// It is an immutable class, because every message copies its account and compares it with that of the previous one.
package final class ClientAccount: Hashable, Sendable {
    package enum Kind: Sendable {
        /// All clients whose credential has not been accepted. Each of their connections holds only a few KiB.
        case unverified
        case caller
        /// Keeps a sixteenth of each limit, even if all other accounts hold less.
        case `operator`
    }

    package let kind: Kind
    package let tenant: String
    package let name: String

    package static let unverified = ClientAccount(.unverified, name: "")

    package init(_ kind: Kind, tenant: String = "", name: String) {
        (self.kind, self.tenant, self.name) = (kind, tenant, name)
    }

    package static func == (a: ClientAccount, b: ClientAccount) -> Bool {
        a === b || a.kind == b.kind && a.tenant == b.tenant && a.name == b.name
    }

    package func hash(into hasher: inout Hasher) {
        hasher.combine(kind)
        hasher.combine(tenant)
        hasher.combine(name)
    }
}

/// Counts the connections and buffers of each account, and selects the account that must give way at a limit.
///
/// A response cannot be refused before its size is known, nor a connection before its caller is. The server therefore
/// lets any client use free capacity, and at a limit takes it back from the largest user: first the largest tenant, then
/// the largest account in it. This is the policy "longest queue drop" of Suter et al., "Design considerations for
/// supporting TCP with per-flow queueing" (INFOCOM 1998).
final class ClientUsage {
    enum Resource: Int, CaseIterable {
        case connections
        /// The bytes allocated for unfinished requests and messages.
        case input
        /// The bytes allocated for unsent responses and broadcasts.
        case output
    }

    struct Amounts: Equatable {
        private var values = SIMD4<Int>.zero

        subscript(resource: Resource) -> Int {
            get { values[resource.rawValue] }
            set { values[resource.rawValue] = newValue }
        }
    }

    /// The amounts held by one connection or broadcast channel. They must be set to zero when it closes.
    final class Holding {
        fileprivate(set) var account = ClientAccount.unverified
        fileprivate(set) var amounts = Amounts()
    }

    private(set) var total = Amounts()
    /// Has no entry for an account that holds nothing.
    private(set) var accounts: [ClientAccount: Amounts] = [:]

    func set(_ resource: Resource, of holding: Holding, to amount: Int) {
        let change = amount - holding.amounts[resource]
        holding.amounts[resource] = amount
        add(change, resource, to: holding.account)
    }

    func move(_ holding: Holding, to account: ClientAccount) {
        guard holding.account != account else { return }
        for resource in Resource.allCases {
            add(-holding.amounts[resource], resource, to: holding.account)
            add(holding.amounts[resource], resource, to: account)
        }
        holding.account = account
    }

    private func add(_ change: Int, _ resource: Resource, to account: ClientAccount) {
        guard change != 0 else { return }
        var amounts = accounts[account] ?? Amounts()
        amounts[resource] += change
        accounts[account] = amounts == Amounts() ? nil : amounts
        total[resource] += change
    }

    /// The largest account of the largest tenant. `newcomer` is selected if it is as large as that, so that equal
    /// users do not displace each other.
    func largestUser(of resource: Resource, limit: Int, newcomer: ClientAccount? = nil) -> ClientAccount? {
        // Unverified clients belong to no tenant, so they must not make one look larger.
        func tenant(_ account: ClientAccount) -> String? { account.kind == .unverified ? nil : account.tenant }
        var tenants: [String?: (sum: Int, largest: ClientAccount, weight: Int)] = [:]
        for (account, amounts) in accounts where amounts[resource] > 0 {
            let reserve = account.kind == .operator ? max(1, limit / 16) : 0
            let weight = 2 * max(0, amounts[resource] - reserve) + (account == newcomer ? 1 : 0)
            var entry = tenants[tenant(account)] ?? (0, account, weight)
            entry.sum += weight
            if weight > entry.weight { (entry.largest, entry.weight) = (account, weight) }
            tenants[tenant(account)] = entry
        }
        return tenants.values.max { $0.sum < $1.sum }?.largest
    }

    /// Evicts holders of the largest users until an eighth of `limit` is free. The margin keeps this search rare.
    ///
    /// - Parameter holders: The candidates. Those of one account are evicted in this order.
    func shed<Holder>(
        _ resource: Resource, limit: Int, among holders: [Holder], account: (Holder) -> ClientAccount,
        evict: (Holder) -> Void
    ) {
        var queues = Dictionary(grouping: holders.reversed(), by: account)
        while total[resource] > limit - limit / 8, let largest = largestUser(of: resource, limit: limit),
            let holder = queues[largest]?.popLast()
        {
            evict(holder)
        }
    }
}
