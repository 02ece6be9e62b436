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
    package static let maximumPending = 65_536

    /// Scopes; empty for all.
    package var scopes: Set<AddressPattern>
    /// What changed and was not told.
    package var pending: Set<Key> = []
    /// It was told something and has not taken it yet.
    package var isWaiting = false

    /// Notes that a signal has changed.
    package mutating func note(_ key: Key) {
        guard scopes.isEmpty || scopes.contains(where: { $0.matches(key.scope.span.bytes) }) else { return }
        pending.insert(key)
    }
}

/// `{"type":"subscribe","signals":true}`.
extension Engine {
    /// A client wants to hear of signals, of these scopes.
    package mutating func watchSignals(_ session: SessionID, _ filters: [Filter]) throws(NodeError) {
        var watch = sessions[session]?.signals ?? SignalWatch(scopes: [])
        guard filters.allSatisfy({ $0.kind == .semp && $0.types == nil && $0.agents == nil }) else {
            throw .invalid(field: "filter", "signals are told by scope alone; leave topic, types and agents out")
        }
        let scopes = filters.compactMap(\.address)
        watch.scopes = scopes.count < filters.count ? [] : watch.scopes.union(scopes)
        guard watch.scopes.count <= Sessions.maximumFilters else {
            throw .invalid(field: "filter", "more than \(Sessions.maximumFilters) scopes; use wider patterns")
        }
        sessions.setSignals(session, watch)
    }

    /// Tells those who can take it what has changed.
    package mutating func sendSignals(_ reaction: inout Reaction) {
        guard !changedSignals.isEmpty else { return }
        let changed = changedSignals.sorted()
        changedSignals.removeAll(keepingCapacity: true)
        for session in sessions.watchers.sorted() {
            guard let state = sessions[session], var watch = state.signals else { continue }
            for key in changed where state.caller.may(.read, .scope, key.scope.span.bytes) {
                watch.note(key)
            }
            sessions.setSignals(session, watch)
            sendSignals(session, &reaction)
        }
    }

    /// The client has taken what it was told.
    package mutating func signalsTaken(_ session: SessionID, _ reaction: inout Reaction) {
        guard var watch = sessions[session]?.signals else { return }
        watch.isWaiting = false
        sessions.setSignals(session, watch)
        sendSignals(session, &reaction)
    }

    private mutating func sendSignals(_ session: SessionID, _ reaction: inout Reaction) {
        guard var watch = sessions[session]?.signals, !watch.pending.isEmpty else { return }
        guard watch.pending.count <= SignalWatch.maximumPending else {
            return overran(session, mark: nil, &reaction)
        }
        guard !watch.isWaiting else { return }
        let atMs = cluster.nowMs(reaction.now)
        // The client's grants may have changed while it was not reading.
        let reader = caller(of: session)
        for key in watch.pending.sorted() where reader.may(.read, .scope, key.scope.span.bytes) {
            let reading = signals.reading(scope: key.scope.span.bytes, pattern: key.pattern.span.bytes, atMs: atMs)
            send("signal", to: session, ref: nil, &reaction) { out in
                out.append(key: "data")
                append(signal: key.pattern, in: key.scope, reading, atMs: atMs, into: &out)
            }
        }
        watch.pending.removeAll(keepingCapacity: true)
        watch.isWaiting = true
        sessions.setSignals(session, watch)
        reaction.effects.append(.notify(session))
    }
}
