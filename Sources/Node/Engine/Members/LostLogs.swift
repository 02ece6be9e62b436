import CRDT

/// The logs whose missing entries this node has reported as lost.
///
/// A client may keep sending such a clock, for example after a restore. Only its first request should wait for it.
struct LostLogs: Sendable {
    /// Clients can invent logs, so the oldest are forgotten beyond this number.
    private static let maximumCount = 256

    private var logs: [CompactVector.Entry] = []

    var isEmpty: Bool { logs.isEmpty }

    func contains(_ entry: CompactVector.Entry) -> Bool {
        logs.contains { $0.prefix == entry.prefix && $0.prefixBytes == entry.prefixBytes }
    }

    mutating func insert(_ lost: CompactVector) {
        for entry in lost.entries.prefix(Self.maximumCount) where !contains(entry) { logs.append(entry) }
        logs.removeFirst(max(0, logs.count - Self.maximumCount))
    }
}
