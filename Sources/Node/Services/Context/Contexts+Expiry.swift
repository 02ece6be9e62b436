import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Keys that expire. Beside a namespace stands a document that says when each such key does, so that nobody has to look through
/// all keys. Every node hides a key from then on; the coordinator of that document removes it.
extension Contexts {
    /// So many keys are removed in one turn, so that none of them is long.
    private static let removalsPerTurn = 256

    /// Notes when a key expires, in milliseconds since the Unix epoch.
    func note(
        _ key: String, in namespace: String, expiresAt untilMs: UInt64, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.putOrCreate(
            DocumentKind.contextExpiry.name(namespace), [.set(field: key, value: Array("\(untilMs)".utf8))])
    }

    /// Removes what has expired in a namespace, if this node decides that, and sets the next timer.
    mutating func expire(_ namespaceKey: [UInt8], _ tx: inout Transaction) {
        let namespace = String(decoding: namespaceKey, as: UTF8.self)
        let name = DocumentKind.contextExpiry.name(namespace)
        let fields = tx.documents.fields(of: name)
        guard !fields.isEmpty else { return expiries.forget(namespaceKey, reaction) }
        tx.meter.charge(steps: 4 * fields.count)
        let nowMs = tx.nowMs
        let decides = tx.cluster.coordinator(of: namespaceKey, preferred: nil) == tx.cluster.me && tx.cluster.canDecide
        let doubtMs = tx.cluster.clockDoubtMs
        var next = UInt64.max
        var due: [DocumentMap.Field] = []
        for field in fields {
            let untilMs = UInt64(String(decoding: field.value, as: UTF8.self)) ?? 0
            if decides, doubtMs == nil, untilMs <= nowMs, due.count < Self.removalsPerTurn {
                due.append(field)
            } else {
                next = min(next, untilMs <= nowMs ? doubtMs ?? untilMs : untilMs)
            }
        }
        expiries.follow(namespaceKey, isLive: true, dueMs: next == .max ? nil : next, tx)
        guard !due.isEmpty else { return }
        tx.beginRequest()
        defer { tx.endRequest() }
        do throws(NodeError) {
            var removed: [DocumentMap.Change] = []
            let slice = tx.meter.slice()
            for field in due where !tx.meter.isOver(slice) {
                // It may have been written again since, and not expire any more.
                try remove(expired: field.name, in: namespace, nowMs: nowMs, &tx)
                removed.append(.expire(field: field.name, written: field.stamp))
            }
            // After this write the namespace is checked again, which finds the keys that were left.
            try tx.put(name, removed)
        } catch {
            tx.log(.warning, "expired keys of namespace \(namespace.shown): \(error.message)")
            expiries.forget(namespaceKey, reaction)
        }
    }
}

extension DocumentKind {
    /// When the keys of a namespace of shared context expire.
    static let contextExpiry = DocumentKind(rawValue: "context-expiry")
}
