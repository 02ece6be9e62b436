import CRDT

/// A bounded set of the logs that causal tokens have named.
struct RecentLogs: Sendable {
    /// Clients can invent logs, so the oldest are forgotten beyond this number.
    private static let maximumCount = 256

    private var logs: [CompactVector.Entry] = []

    var isEmpty: Bool { logs.isEmpty }

    func contains(_ entry: CompactVector.Entry) -> Bool {
        logs.contains { $0.prefix == entry.prefix && $0.prefixBytes == entry.prefixBytes }
    }

    mutating func insert(_ token: CompactVector) {
        for entry in token.entries.prefix(Self.maximumCount) where !contains(entry) { logs.append(entry) }
        logs.removeFirst(max(0, logs.count - Self.maximumCount))
    }
}
