import CRDT
import JSON
import Gossip

/// A client's subscription to signal changes. While the client has unread output, changes to a signal are coalesced and
/// sent with the value at the time of sending. A slow reader sees fewer updates, but always ends with the current
/// value.
package struct SignalWatch: Sendable {
    /// One signal, by the canonical texts of its scope and pattern.
    package struct Key: Hashable, Comparable, Sendable {
        package let scope: [UInt8]
        package let pattern: [UInt8]

        init(_ scope: RawSpan, _ pattern: RawSpan) {
            self.scope = scope.withUnsafeBytes { Array($0) }
            self.pattern = pattern.withUnsafeBytes { Array($0) }
        }

        package static func < (a: Key, b: Key) -> Bool {
            if a.scope != b.scope { return a.scope.lexicographicallyPrecedes(b.scope) }
            return a.pattern.lexicographicallyPrecedes(b.pattern)
        }
    }

    /// The maximum number of pending signals per client. Beyond that, it is disconnected as too slow.
    static let maximumPending = 65_536

    /// The scopes to watch; empty means all scopes.
    package var scopes: Set<AddressPattern>
    /// Signals whose changes have not been sent yet.
    var pending = UniqueQueue<Key>()
    /// Whether the client has yet to drain the last batch.
    var isWaiting = false

    /// Queues a changed signal if it is in one of the scopes.
    package mutating func note(_ key: Key) {
        guard scopes.isEmpty || scopes.contains(where: { $0.matches(key.scope.span.bytes) }) else { return }
        pending.append(key)
    }
}

/// Distributes signal changes to the sessions that watch them. The work grows with changes times watchers, so it is
/// done in batches across several event loop iterations.
struct SignalFeed: Sendable {
    /// The maximum number of signals that are queued for a watcher, or sent to it, at once.
    static let batchSize = 1_024

    /// Changed signals that are in no batch yet.
    var changed = UniqueQueue<SignalWatch.Key>()
    /// The batch in progress, and the watchers that have not queued it yet, in reverse order.
    var batch: [SignalWatch.Key] = []
    var watchers: [SessionID] = []
    /// Watchers that have drained their output.
    var drained = UniqueQueue<SessionID>()
    /// The last event loop iteration in which watchers were served, and the budget that they have left in it.
    var share: (turn: Instant?, slice: Meter.Slice) = (nil, .empty)

    var hasWork: Bool { !changed.isEmpty || !watchers.isEmpty || !drained.isEmpty }
}

/// Delivery for `{"type":"subscribe","signals":true}`.
extension Engine {

    /// Sends changed signals to the watchers that are ready for them, within the budget of this event loop iteration.
    mutating func sendSignals(_ reaction: inout Reaction) {
        if signalFeed.share.turn != reaction.now { signalFeed.share = (reaction.now, meter.slice()) }
        while signalFeed.hasWork {
            guard !meter.isOver(signalFeed.share.slice) else {
                return fanOut.wake = reaction.now.advanced(milliseconds: 1)
            }
            if let session = signalFeed.drained.popFirst() {
                update(watcher: session, hasDrained: true, changes: [], &reaction)
            } else if let session = signalFeed.watchers.popLast() {
                update(watcher: session, hasDrained: false, changes: signalFeed.batch, &reaction)
            } else {
                signalFeed.batch = signalFeed.changed.popFirst(SignalFeed.batchSize)
                signalFeed.watchers = sessions.watchers.sorted(by: >)
                meter.charge(steps: signalFeed.batch.count + signalFeed.watchers.count)
            }
        }
    }

    private mutating func update(
        watcher session: SessionID, hasDrained: Bool, changes: [SignalWatch.Key], _ reaction: inout Reaction
    ) {
        // Move the watch out, so that mutating its queue does not trigger copy-on-write.
        guard var watch = sessions.takeSignals(session) else { return }
        let reader = caller(of: session)
        meter.charge(steps: 4 + changes.count * (4 + watch.scopes.count / 2))
        for key in changes where reader.may(.read, .scope, key.scope.span.bytes) { watch.note(key) }
        guard watch.pending.count <= SignalWatch.maximumPending else { return overran(session, mark: nil, &reaction) }
        if hasDrained { watch.isWaiting = false }
        if !watch.isWaiting, !watch.pending.isEmpty {
            let (atMs, start) = (cluster.stampMs(reaction.now), reaction.bytes.count)
            let keys = watch.pending.popFirst(SignalFeed.batchSize).sorted()
            // The client's grants may have changed while it was not reading.
            for key in keys where reader.may(.read, .scope, key.scope.span.bytes) {
                let reading = signals.reading(scope: key.scope.span.bytes, pattern: key.pattern.span.bytes, atMs: atMs)
                send("signal", to: session, ref: nil, &reaction) { out in
                    out.append(key: "data")
                    append(signal: key.pattern, in: key.scope, reading, atMs: atMs, into: &out)
                }
            }
            meter.charge(steps: 20 * keys.count, bytes: 2 * (reaction.bytes.count - start))
            watch.isWaiting = true
            reaction.effects.append(.notify(session))
        }
        sessions.setSignals(session, watch)
    }
}
