import Engine

/// The bytes that each user takes from a shared limit. A user may take an equal share, or all that the others leave,
/// so the largest one reaches its allowance first. Unlike a `Quota`, it lets a lone user fill the limit: a backlog is
/// measured after its events were accepted, and a newcomer gets its share even if the others cannot shrink.
struct FairShares<User: Hashable & Sendable>: Equatable, Sendable {
    private var bytes: [User: Int] = [:]
    private(set) var total = 0

    subscript(user: User) -> Int { bytes[user] ?? 0 }

    mutating func add(_ count: Int, to user: User) {
        bytes[user, default: 0] += count
        total += count
    }

    func allowance(of user: User, limit: Int) -> Int {
        max(limit / (bytes.count + (bytes[user] == nil ? 1 : 0)), limit - (total - self[user]))
    }
}

/// Shares a limit among owners, and each owner's part among its consumers. An owner gains nothing from many consumers.
struct BacklogShares: Equatable, Sendable {
    private var owners = FairShares<Owner>()
    private var consumers: [Owner: FairShares<Consumer>] = [:]

    var total: Int { owners.total }

    func total(of owner: Owner) -> Int { owners[owner] }

    subscript(consumer: Consumer) -> Int { consumers[consumer.owner]?[consumer] ?? 0 }

    mutating func add(_ count: Int, to consumer: Consumer) {
        owners.add(count, to: consumer.owner)
        consumers[consumer.owner, default: FairShares()].add(count, to: consumer)
    }

    func allowance(of consumer: Consumer, limit: Int) -> Int {
        let part = owners.allowance(of: consumer.owner, limit: limit)
        return consumers[consumer.owner]?.allowance(of: consumer, limit: part) ?? part
    }
}
