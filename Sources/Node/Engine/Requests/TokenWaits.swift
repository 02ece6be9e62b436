import CRDT
import Gossip

/// Requests that wait until this node has caught up with their causal tokens.
///
/// All have the same timeout, so they expire in arrival order. Their number and total size are limited; at a limit, a
/// request is refused. When the log changes, only the lowest awaited entry of each log is checked (`marks`). The
/// waiters themselves are scanned only after one of those entries has arrived.
package struct TokenWaits: Sendable {
    static let maximumRequests = 4_096
    /// The limit on the total size of their bodies and tokens.
    static let maximumBytes = 32 << 20

    struct Waiter: Sendable {
        let id: RequestID
        let owner: Owner
        let traits: RequestTraits
        /// The size of its body, which the caller keeps meanwhile.
        let bodyBytes: Int
        /// The entries that were missing at the last check.
        var token: CompactVector
        /// The entries that were already known to be lost when the request arrived.
        let lost: CompactVector
        let since: Instant
        let deadline: Instant

        var heldBytes: Int {
            bodyBytes + (token.entries.count + lost.entries.count) * MemoryLayout<CompactVector.Entry>.stride
        }
    }

    var lostLogs = LostLogs()
    /// Oldest first.
    private var waiting: [Waiter] = []
    /// The waiters whose entries have arrived or that have timed out, in order.
    private var due: [Waiter] = []
    /// How many waiters at the front of `due` have already been returned by `next`.
    private var taken = 0
    private(set) var pool = RequestPool(count: maximumRequests, bytes: maximumBytes)
    /// The lowest awaited entry of each log, considering only the first entry of each token. No waiter can be ready
    /// until one of these arrives.
    private var marks: [CompactVector.Entry] = []
    /// The hash of this node's version vector at the last call of `look`, to skip the check while it is unchanged.
    private var checked: UInt64?

    /// The number of requests that are waiting or due.
    var count: Int { waiting.count + due.count - taken }
    var heldBytes: Int { pool.bytes }
    var isEmpty: Bool { waiting.isEmpty && due.isEmpty }

    /// The time of the next required check.
    func wake(_ now: Instant) -> Instant? { due.isEmpty ? waiting.first?.deadline : now }

    mutating func add(_ waiter: Waiter) {
        charge(waiter, 1)
        mark(waiter)
        waiting.append(waiter)
    }

    private mutating func charge(_ waiter: Waiter, _ sign: Int) {
        pool.add(sign, bytes: sign * waiter.heldBytes, to: waiter.owner)
    }

    /// Forgets a request whose client is gone.
    mutating func remove(_ id: RequestID) {
        if let at = waiting.firstIndex(where: { $0.id == id }) {
            charge(waiting.remove(at: at), -1)
        } else if let at = due[taken...].firstIndex(where: { $0.id == id }) {
            charge(due.remove(at: at), -1)
            clearTaken()
        }
    }

    /// Whether the logs have changed since the last call of `look`.
    func hasChanged(_ vectorHash: UInt64) -> Bool { checked != vectorHash }

    /// Moves the waiters whose tokens `vector` covers to `due`.
    mutating func look(at vector: VersionVector, hash: UInt64) {
        checked = hash
        guard marks.contains(where: { $0.isRead(in: vector) }) else { return }
        marks.removeAll(keepingCapacity: true)
        var still: [Waiter] = []
        still.reserveCapacity(waiting.count)
        for var waiter in waiting {
            if let first = waiter.token.entries.first, first.isRead(in: vector) {
                let missing = waiter.token.missing(from: vector)
                charge(waiter, -1)
                waiter.token = missing
                charge(waiter, 1)
            }
            if waiter.token.isEmpty {
                due.append(waiter)
            } else {
                mark(waiter)
                still.append(waiter)
            }
        }
        waiting = still
    }

    /// Marks the waiters whose deadline has passed as due, or all waiters if `now` is nil.
    mutating func expire(_ now: Instant?) {
        let late = now.map { now in waiting.firstIndex { $0.deadline > now } ?? waiting.count } ?? waiting.count
        guard late > 0 else { return }
        due += waiting[..<late]
        waiting.removeFirst(late)
    }

    /// Removes and returns the next due waiter.
    mutating func next() -> Waiter? {
        guard taken < due.count else { return nil }
        let waiter = due[taken]
        taken += 1
        charge(waiter, -1)
        clearTaken()
        return waiter
    }

    private mutating func clearTaken() {
        guard taken == due.count else { return }
        due.removeAll(keepingCapacity: due.capacity <= 64)
        taken = 0
        if waiting.isEmpty {
            marks.removeAll(keepingCapacity: true)
            checked = nil
        }
    }

    private mutating func mark(_ waiter: Waiter) {
        guard let first = waiter.token.entries.first else { return }
        let at = marks.firstIndex { $0.prefix == first.prefix && $0.prefixBytes == first.prefixBytes }
        if let at {
            if first.sequence < marks[at].sequence { marks[at] = first }
        } else {
            marks.append(first)
        }
    }
}
