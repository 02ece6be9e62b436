import CRDT
import JSON
import Gossip

/// Writes that are in the local log and whose responses wait until enough nodes have them.
///
/// Those without blobs have the same timeout, so they expire in arrival order. Their number and total size are limited; at a limit, a
/// write is refused before it is written. The last admitted response may exceed the byte limit, because its size is
/// only known after the write.
package struct AckWaits: Sendable {
    static let maximumWaiters = 4_096
    /// Beyond this count, the server stops reading from a stream that adds a waiter (`NodeCore.Progress.congested`).
    package static let congestedCount = 512
    /// The limit on the total size of the responses that wait for acknowledgements.
    package static let maximumBytes = 32 << 20

    /// An ack level, resolved against the membership at the time of the write.
    package struct Goal: Equatable, Sendable {
        /// The level that the client requested.
        package let level: AckLevel
        /// Whether only copies on the disks of durable nodes count.
        let countsDisks: Bool
        /// The required number of nodes, including this one.
        package let needed: Int

        /// The level that corresponds to this number of nodes.
        package func reached(_ nodes: Int) -> AckLevel {
            nodes == 0 ? .local : (countsDisks ? .disks(nodes) : .memory(nodes))
        }
    }

    /// The recipient of the response.
    package enum Client: Sendable {
        /// An HTTP request, and the reply to send once enough nodes have its write. `bytes` are the reply's causal
        /// tokens, followed by its body.
        case request(RequestID, Reply, bytes: [UInt8])
        /// A `publish` on `/ws`: its `ref` as JSON, if it had one, and the event's id.
        case session(SessionID, ref: [UInt8]?, event: UUID)
        /// Any other message that confirms the writes of a connection.
        case confirmation(SessionID, Confirmation)

        var session: SessionID? {
            switch self {
            case .request: nil
            case .session(let session, _, _), .confirmation(let session, _): session
            }
        }
    }

    package struct Confirmation: Sendable {
        /// How the client learns that its writes have too few copies.
        package enum Failure: Sendable {
            /// An error on `/ws`, with the `ref` of the command.
            case error(ref: [UInt8]?)
            /// This line and the end of the connection, in a protocol that cannot fail a single message.
            case disconnection(line: String)
        }

        let message: [UInt8]
        let failure: Failure
    }

    /// An immutable class, because waiters are moved several times and have many fields to retain.
    package final class Waiter: Sendable {
        package let client: Client
        let owner: Owner
        /// The entries that peers must confirm.
        package let entries: VersionVector
        let events: RequiredEvents
        package let goal: Goal
        package let since: Instant
        package let deadline: Instant
        /// The position of the write in the local log; nil if the waiter needs several logs, or its entry is gone.
        let position: Int?
        /// The commit with which everything that the response reveals is on this node's disk.
        let commit: CommitBarrier.Commit
        /// For a write that refers to blobs: the request for their copies.
        let blobs: BlobTicket?

        init(
            client: Client, owner: Owner, entries: VersionVector, events: RequiredEvents, goal: Goal, since: Instant,
            deadline: Instant, position: Int?, commit: CommitBarrier.Commit, blobs: BlobTicket?
        ) {
            (self.client, self.owner, self.entries, self.events, self.goal) = (client, owner, entries, events, goal)
            (self.since, self.deadline, self.position) = (since, deadline, position)
            (self.commit, self.blobs) = (commit, blobs)
        }

        var heldBytes: Int {
            let responseBytes = if case .request(_, _, let bytes) = client { bytes.count } else { 0 }
            return responseBytes + entries.entries.count * MemoryLayout<VersionVector.Entry>.stride
        }

        func isIn(_ block: Range<Int>) -> Bool { position.map { block.contains($0) } ?? false }
    }

    /// Waiters that reach their goal in arrival order, because they share a goal and wait for ascending entries of one
    /// log. Checking a peer's report can therefore stop at the first waiter that is not satisfied, unless a node has
    /// skipped its event.
    private struct Lane: Sendable {
        /// The log whose entries these waiters wait for. Nil if the waiters are in no particular order, so that all of
        /// them must be checked.
        let log: ReplicaID?
        let goal: Goal
        var waiters: [Waiter] = []
        /// The number of waiters already removed from the front.
        var taken = 0

        var first: Waiter? { taken < waiters.count ? waiters[taken] : nil }

        /// Whether a waiter can be appended to this queue without breaking its order: it has the same goal, and waits
        /// for one entry of the same log that is not before the last waiter's.
        func isNext(_ waiter: Waiter) -> Bool {
            guard goal == waiter.goal, waiter.entries.entries.count == 1, let entry = waiter.entries.entries.first,
                entry.replica == log, let last = waiters.last?.entries.entries.first
            else { return false }
            return entry.sequence >= last.sequence
        }

        mutating func removeFirst() -> Waiter {
            defer {
                taken += 1
                if taken >= 64, taken * 2 >= waiters.count { close() }
            }
            return waiters[taken]
        }

        /// Removes the matching waiters from any position.
        mutating func remove(where isWanted: (Waiter) -> Bool) {
            close()
            waiters.removeAll(where: isWanted)
        }

        private mutating func close() {
            waiters.removeFirst(taken)
            taken = 0
        }
    }

    private var lanes: [Lane] = []
    /// Also counts the bytes of `PipelinedReplies`.
    var pool = RequestPool(count: maximumWaiters, bytes: maximumBytes)
    /// The count of replication reports and membership changes at the last call of `hasChanged`.
    private var looked: UInt64?
    /// Nil until a write needs it, and after the roster of a tenant's hosts has changed.
    var tally: CopyTally?

    package var isEmpty: Bool { count == 0 }
    package var count: Int { pool.count }
    /// The earliest deadline.
    package var wake: Instant? {
        var due: Instant?
        for lane in lanes {
            if let deadline = lane.first?.deadline { due = min(due ?? deadline, deadline) }
        }
        return due
    }

    package mutating func add(_ waiter: Waiter) {
        pool.add(1, bytes: waiter.heldBytes, to: waiter.owner)
        // A write with blobs has a lane of its own, because it takes its own time.
        guard waiter.blobs == nil else { return lanes.append(Lane(log: nil, goal: waiter.goal, waiters: [waiter])) }
        let isPlain = waiter.entries.entries.count == 1
        let lane = lanes.firstIndex {
            $0.isNext(waiter) || (!isPlain && $0.log == nil && $0.goal == waiter.goal && $0.first?.blobs == nil)
        }
        if let lane {
            lanes[lane].waiters.append(waiter)
        } else {
            let log = isPlain ? waiter.entries.entries.first?.replica : nil
            lanes.append(Lane(log: log, goal: waiter.goal, waiters: [waiter]))
        }
    }

    /// Forgets a request whose client is gone.
    package mutating func remove(_ id: RequestID) {
        remove { if case .request(id, _, _) = $0.client { true } else { false } }
    }

    /// Forgets the writes of a session that is gone.
    package mutating func remove(_ session: SessionID) {
        remove { $0.client.session == session }
    }

    /// Whether a write in a block of the log is waiting.
    func hasWaiter(in block: Range<Int>) -> Bool {
        lanes.contains { lane in lane.waiters[lane.taken...].contains { $0.isIn(block) } }
    }

    /// Removes and returns the waiters whose writes are in a block of the log.
    mutating func takeWaiters(in block: Range<Int>) -> [Waiter] {
        remove { $0.isIn(block) }
    }

    /// Whether the report count has changed since the last call.
    package mutating func hasChanged(_ reportCount: UInt64) -> Bool {
        defer { looked = reportCount }
        return looked != reportCount
    }

    /// Removes and returns the waiters that have reached their goal. `holders` returns the nodes that have a write's blobs.
    ///
    /// A node that may have skipped a write does not count for it, but can still count for later ones.
    mutating func takeReached(
        by tally: CopyTally, in replication: Replication, holders: (BlobTicket) -> Set<ReplicaID>
    ) -> [(waiter: Waiter, nodes: Int)] {
        func count(_ waiter: Waiter) -> (nodes: Int, maySkip: Bool) {
            tally.count(waiter.entries, waiter.events, waiter.goal, among: waiter.blobs.map(holders), in: replication)
        }
        var reached: [(waiter: Waiter, nodes: Int)] = []
        for i in lanes.indices {
            var isOrdered = lanes[i].log != nil
            while isOrdered, let first = lanes[i].first {
                let found = count(first)
                guard found.nodes >= first.goal.needed else {
                    isOrdered = !found.maySkip
                    break
                }
                reached.append((lanes[i].removeFirst(), found.nodes))
            }
            if isOrdered { continue }
            // The order holds again from the first waiter that no node has skipped.
            let hasLog = lanes[i].log != nil
            lanes[i].remove { waiter in
                guard !isOrdered else { return false }
                let found = count(waiter)
                guard found.nodes >= waiter.goal.needed else {
                    isOrdered = hasLog && !found.maySkip
                    return false
                }
                reached.append((waiter, found.nodes))
                return true
            }
        }
        forget(reached.lazy.map { $0.waiter })
        return reached
    }

    /// Removes and returns the waiters that have timed out.
    mutating func takeLate(_ now: Instant) -> [Waiter] {
        var late: [Waiter] = []
        for i in lanes.indices {
            while let first = lanes[i].first, first.deadline <= now { late.append(lanes[i].removeFirst()) }
        }
        forget(late)
        return late
    }

    /// Removes and returns the waiters of all sessions.
    mutating func takeSessions() -> [Waiter] {
        remove { $0.client.session != nil }
    }

    /// Removes and returns the waiters for a peer whose write this node has in full.
    mutating func takeWaitersForPeer(holdsBlobs: (BlobTicket) -> Bool) -> [Waiter] {
        remove { $0.goal.level == .peer && $0.blobs.map(holdsBlobs) ?? true }
    }

    package mutating func takeAll() -> [Waiter] {
        remove { _ in true }
    }

    @discardableResult
    private mutating func remove(_ isGone: (Waiter) -> Bool) -> [Waiter] {
        var gone: [Waiter] = []
        for i in lanes.indices {
            lanes[i].remove { waiter in
                guard isGone(waiter) else { return false }
                gone.append(waiter)
                return true
            }
        }
        forget(gone)
        return gone
    }

    /// Subtracts removed waiters from the count and the total size.
    private mutating func forget(_ waiters: some Collection<Waiter>) {
        guard !waiters.isEmpty else { return }
        for waiter in waiters { pool.add(-1, bytes: -waiter.heldBytes, to: waiter.owner) }
        lanes.removeAll { $0.first == nil }
    }
}
