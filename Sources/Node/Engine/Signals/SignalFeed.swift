import CRDT
import Gossip
import JSON

/// The clients that watch signals (`{"type":"subscribe","signals":true}`), and the changes that they have yet to receive.
///
/// The feed queues the names of changed signals, not their values. While a client has unread output, changes to a signal
/// are coalesced, and the signal is read when it is sent. A slow reader therefore sees fewer updates, but always ends
/// with the current value. The work grows with changes times their watchers, so it is done in batches across several event loop
/// iterations.
struct SignalFeed: Sendable {
    /// One signal, by the canonical texts of its scope and pattern.
    struct Key: Hashable, Comparable, Sendable {
        let scope: [UInt8]
        let pattern: [UInt8]

        static func < (a: Key, b: Key) -> Bool {
            if a.scope != b.scope { return a.scope.lexicographicallyPrecedes(b.scope) }
            return a.pattern.lexicographicallyPrecedes(b.pattern)
        }
    }

    enum Step: Equatable {
        /// Send the current values of these signals, and call `drained` once the client has read them.
        case send([Key], to: SessionID)
        /// Disconnect this client as too slow. Its watch has ended.
        case overran(SessionID)
    }

    private struct Watch: Sendable {
        /// Empty means all scopes.
        var scopes: Set<AddressPattern> = []
        /// Signals whose changes have not been sent yet.
        var pending = UniqueQueue<Key>()
        /// Whether the client has yet to drain the last batch.
        var isWaiting = false

        var filters: [Filter] { scopes.isEmpty ? [.everySEMPEvent] : scopes.map { Filter(address: $0) } }
    }

    /// The maximum number of signals that are queued for a watcher, or sent to it, at once.
    static let batchSize = 1_024
    /// A batch ends once its changes have this many watchers together.
    private static let deliveriesPerBatch = 65_536
    /// The maximum number of pending signals per client.
    static let maximumPending = 65_536

    private var watches: [SessionID: Watch] = [:]
    private var watchers = FilterIndex<SessionID>()
    /// Changed signals that are in no batch yet.
    private var changed = UniqueQueue<Key>()
    /// The changes of the current batch for each watcher that has not queued them yet, in reverse order.
    private var unserved: [(key: SessionID, value: [Key])] = []
    /// Watchers that have drained their output.
    private var ready = UniqueQueue<SessionID>()
    /// The last event loop iteration in which watchers were served, and the budget that they have left in it.
    private var share: (turn: Instant?, slice: Meter.Slice) = (nil, .empty)

    var hasWork: Bool { !changed.isEmpty || !unserved.isEmpty || !ready.isEmpty }

    func checkInvariants(_ sessions: borrowing Sessions) {
        // As in `Sessions`, a walk after every input would make a run with thousands of clients quadratic.
        guard watches.count <= 256 else { return }
        for session in watches.keys {
            precondition(sessions[session] != nil, "\(session) has ended, and watches signals")
        }
    }

    // MARK: - Watching

    /// Adds the scopes of some filters to a session's watch. A filter without a scope widens the watch to all scopes.
    mutating func watch(_ filters: [Filter], by session: SessionID) throws(NodeError) {
        guard filters.allSatisfy({ $0.kind == .semp && $0.types == nil && $0.agents == nil }) else {
            throw .invalid(field: "filter", "signals can be filtered only by scope; leave topic, types and agents out")
        }
        var watch = watches[session] ?? Watch()
        let scopes = filters.compactMap(\.address)
        watch.scopes = scopes.count < filters.count ? [] : watch.scopes.union(scopes)
        guard watch.scopes.count <= Sessions.maximumFilters else {
            throw .invalid(field: "filter", "more than \(Sessions.maximumFilters) scopes; use wider patterns")
        }
        endWatch(of: session)
        watches[session] = watch
        for filter in watch.filters { watchers.insert(filter, session) }
    }

    mutating func endWatch(of session: SessionID) {
        for filter in watches.removeValue(forKey: session)?.filters ?? [] { watchers.remove(filter, session) }
    }

    func isWatching(_ session: SessionID) -> Bool { watches[session] != nil }

    mutating func noteChange(scope: RawSpan, pattern: RawSpan) {
        if !watches.isEmpty { changed.append(Key(scope: scope.array, pattern: pattern.array)) }
    }

    /// Notes that all earlier output for a session has left this process.
    mutating func drained(_ session: SessionID) {
        if watches[session] != nil { ready.append(session) }
    }

    // MARK: - Sending

    /// Distributes changes until a watcher needs attention. Returns nil if no work is left, or if the budget of the event
    /// loop iteration at `now` is used up; `hasWork` tells which. `sessions` supplies the watchers' current grants.
    mutating func next(_ sessions: borrowing Sessions, now: Instant, _ meter: Meter) -> Step? {
        if share.turn != now { share = (now, meter.slice()) }
        while hasWork, !meter.isOver(share.slice) {
            if let session = ready.popFirst() {
                watches[session]?.isWaiting = false
                if let step = offer([], to: session, sessions, meter) { return step }
            } else if let (session, changes) = unserved.popLast() {
                if let step = offer(changes, to: session, sessions, meter) { return step }
            } else {
                beginBatch(meter)
            }
        }
        return nil
    }

    private mutating func beginBatch(_ meter: Meter) {
        var changes: [SessionID: [Key]] = [:]
        var (keys, deliveries) = (0, 0)
        while keys < Self.batchSize, deliveries < Self.deliveriesPerBatch, let key = changed.popFirst() {
            var found: [SessionID] = []
            meter.charge(steps: 1 + watchers.match(.semp, address: key.scope.span.bytes, into: &found))
            for session in found { changes[session, default: []].append(key) }
            (keys, deliveries) = (keys + 1, deliveries + found.count)
        }
        unserved = changes.sorted { $0.key > $1.key }
    }

    /// Queues changes for a watcher, and takes its next batch if it has read the previous one.
    private mutating func offer(
        _ changes: [Key], to session: SessionID, _ sessions: borrowing Sessions, _ meter: Meter
    ) -> Step? {
        // Move the watch out, so that mutating its queue does not trigger copy-on-write.
        guard var watch = watches.removeValue(forKey: session) else { return nil }
        let reader = sessions[session]?.caller ?? .nobody
        func isReadable(_ key: Key) -> Bool { reader.may(.read, .scope, key.scope.span.bytes) }
        meter.charge(steps: 4 + 4 * changes.count)
        for key in changes where isReadable(key) { watch.pending.append(key) }
        guard watch.pending.count <= Self.maximumPending else {
            for filter in watch.filters { watchers.remove(filter, session) }
            return .overran(session)
        }
        defer { watches[session] = watch }
        guard !watch.isWaiting, !watch.pending.isEmpty else { return nil }
        watch.isWaiting = true
        let keys = watch.pending.popFirst(Self.batchSize).sorted()
        meter.charge(steps: 20 * keys.count)
        // The client's grants may have changed while it was not reading.
        return .send(keys.filter(isReadable), to: session)
    }
}
