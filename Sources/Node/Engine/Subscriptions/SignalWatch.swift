import CRDT
import JSON
import Gossip

/// A client that wants to hear of signals as they change. What changes while it has not taken the last ones is told once,
/// with its value then: a slow reader sees fewer steps, and never an old value last.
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

    /// The most signals that one client is owed; beyond that it reads too slowly.
    static let maximumPending = 65_536

    /// Scopes; empty for all.
    package var scopes: Set<AddressPattern>
    /// What changed and was not told.
    var pending = UniqueQueue<Key>()
    /// It was told something and has not taken it yet.
    var isWaiting = false

    /// Notes that a signal has changed.
    package mutating func note(_ key: Key) {
        guard scopes.isEmpty || scopes.contains(where: { $0.matches(key.scope.span.bytes) }) else { return }
        pending.append(key)
    }
}

/// Brings changes of signals to their watchers. The work is the product of both, so it is done in batches, and
/// continues in later turns.
struct SignalFeed: Sendable {
    /// The most signals that one watcher notes, or is sent, at once.
    static let batchSize = 1_024

    /// Changed signals that are in no batch yet.
    var changed = UniqueQueue<SignalWatch.Key>()
    /// The batch in progress, and the watchers that have not noted it, the next one last.
    var batch: [SignalWatch.Key] = []
    var watchers: [SessionID] = []
    /// Watchers that have taken all that they were sent.
    var drained = UniqueQueue<SessionID>()
    /// The last turn in which watchers were served, and the steps of the meter that they may still use in it.
    var share: (turn: Instant?, slice: Meter.Slice) = (nil, .empty)

    var hasWork: Bool { !changed.isEmpty || !watchers.isEmpty || !drained.isEmpty }
}

/// `{"type":"subscribe","signals":true}`.
extension Engine {

    /// Sends changed signals to the watchers that can take them, as far as the steps of this turn allow.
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
        // Taken out, so that changing it does not copy its queue.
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
