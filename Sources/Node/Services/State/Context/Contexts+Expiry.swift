import CRDT
import Engine
import JSON
import ServiceKit

/// Key expiry. A companion document of each namespace holds the expiry times, which avoids scanning all keys. Every
/// node hides a key once it has expired, and the companion document's coordinator removes it.
extension Contexts {
    /// Limits the removals per loop iteration, to keep iterations short.
    private static let removalsPerTurn = 256

    /// Records a key's expiry time, in milliseconds since the Unix epoch.
    static func note(_ key: Key, expiresAt untilMs: UInt64, _ tx: inout Transaction) throws(NodeError) {
        try tx.set(Stored(.contextExpiry, key.name.text, .count), in: key.namespace, to: untilMs)
    }

    /// An upper bound on the keys that have expired and are not removed yet.
    static func expiredCount(in namespace: Name, _ tx: borrowing Transaction) -> Int {
        let (name, nowMs) = (Array(DocumentKind.contextExpiry.name(namespace).utf8), Double(tx.nowMs))
        var count = 0
        tx.documents.readFields(of: name.span.bytes, inOrder: false) { _, time, _ in
            if time.isEmpty || JSONText.double(time, 0..<time.byteCount) ?? 0 <= nowMs { count += 1 }
        }
        return count
    }

    /// Removes the expired keys of a namespace if this node is its coordinator.
    func expire(_ namespace: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let name = DocumentKind.contextExpiry.name(namespace)
        let fields = tx.documents.fields(of: name)
        guard !fields.isEmpty else { return .onChange }
        tx.meter.charge(steps: 4 * fields.count)
        let (nowMs, doubtMs) = (tx.nowMs, tx.cluster.clockDoubtMs)
        let decides = tx.cluster.coordinator(of: namespace.text, preferred: nil) == tx.cluster.me
        var next = UInt64.max
        var due: [DocumentMap.Field] = []
        for field in fields {
            guard let untilMs = UInt64(Name(bytes: field.value).text) else {
                throw .unreadable(name, "it is not a time")
            }
            if decides, doubtMs == nil, untilMs <= nowMs, due.count < Self.removalsPerTurn {
                due.append(field)
            } else {
                next = min(next, untilMs <= nowMs ? doubtMs ?? untilMs : untilMs)
            }
        }
        if !due.isEmpty {
            try tx.atomically { tx in
                var (removed, expired) = ([DocumentMap.Change](), [Name]())
                let slice = tx.meter.slice()
                for field in due where !tx.meter.isOver(slice) {
                    if try remove(expired: Key(namespace, Name(field.name)), &tx) { expired.append(Name(field.name)) }
                    removed.append(.expire(field: field.name, written: field.stamp))
                }
                try ContextChange.publishRemoval(.expire, of: expired, in: namespace, by: nil, &tx)
                // This write triggers another check of the namespace, which finds the remaining keys.
                try tx.put(name, removed, for: Owner(tx.documents.owner(of: name)))
            }
        }
        return NextCheck(atMs: next == .max ? nil : next, isLive: true)
    }

    /// Removes a key, unless it was written again and has not expired. Returns whether it did.
    private func remove(expired key: Key, _ tx: inout Transaction) throws(NodeError) -> Bool {
        guard let entry = try key.field.value(of: key.namespace, tx), entry.untilMs ?? .max <= tx.nowMs,
            let written = key.stamp(tx)
        else { return false }
        try tx.put(key.document, [.expire(field: key.field.name, written: written)])
        return true
    }
}

extension DocumentKind {
    /// The expiry times of the keys in one context namespace.
    static let contextExpiry = DocumentKind(rawValue: "context-expiry")
}
