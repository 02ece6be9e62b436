import CRDT
import JSON

/// A NATS client's subscribed subjects. They show whether the client may receive an event that it publishes.
///
/// A pattern is recorded as the hash of its leading literal segments, so a lookup takes a few probes however many
/// subscriptions there are. It can therefore report a match that does not exist, which only ends a batch early.
struct SubscribedSubjects {
    private static let maximumCount = 12_000, maximumEnding = 1_024, maximumSegments = 8
    /// The key of a pattern that begins with a wildcard.
    private static let everything: UInt64 = 0

    private var keys: [UInt32: UInt64] = [:]
    private var counts: [UInt64: Int] = [:]
    /// The subscriptions that end after some more messages, oldest first. Only the core counts those.
    private var ending: [UInt32] = []

    /// Calls `body` with the hashes of the first 1, 2, 3 … segments, up to the first wildcard.
    private static func forEachPrefix(of subject: RawSpan, _ body: (UInt64) -> Void) {
        var start = 0
        for _ in 0..<maximumSegments where start < subject.byteCount {
            let end = AddressPattern.segmentEnd(subject, from: start)
            let first = subject.unsafeLoad(fromByteOffset: start, as: UInt8.self)
            if end == start + 1, first == UInt8(ascii: "*") || first == UInt8(ascii: ">") { return }
            body(XXH64.hash(subject.extracting(0..<end)))
            start = end + 1
        }
    }

    mutating func insert(_ pattern: [UInt8], as number: UInt32) {
        remove(number)
        guard keys.count < Self.maximumCount else { return }
        var key = Self.everything
        Self.forEachPrefix(of: pattern.span.bytes) { key = $0 }
        keys[number] = key
        counts[key, default: 0] += 1
    }

    mutating func remove(_ number: UInt32) {
        guard let key = keys.removeValue(forKey: number) else { return }
        counts[key] = counts[key].flatMap { $0 > 1 ? $0 - 1 : nil }
    }

    mutating func removeLater(_ number: UInt32) {
        ending.append(number)
        if ending.count > Self.maximumEnding { remove(ending.removeFirst()) }
    }

    func mayMatch(_ subject: RawSpan) -> Bool {
        guard !counts.isEmpty else { return false }
        var isFound = counts[Self.everything] != nil
        Self.forEachPrefix(of: subject) { isFound = isFound || counts[$0] != nil }
        return isFound
    }
}
