import CRDT
import JSON

/// A NATS client's subscribed subjects. They show whether the client may receive an event that it publishes.
///
/// A pattern is recorded as the hash of its leading literal segments, so a lookup takes a few probes however many
/// subscriptions there are. It can therefore report a match that does not exist, which only ends a batch early.
struct SubscribedSubjects {
    private static let maximumCount = 12_000, maximumEnding = 1_024, maximumSegments = 8

    private var keys: [UInt32: UInt64] = [:]
    private var counts: [UInt64: Int] = [:]
    /// The subscriptions that end after some more messages, oldest first. Only the core counts those.
    private var ending: [UInt32] = []

    /// The hashes of the first 0, 1, 2 … segments, up to the first wildcard.
    private static func prefixes(of subject: [UInt8]) -> [UInt64] {
        let segments = subject.split(separator: UInt8(ascii: "."), maxSplits: maximumSegments).prefix(maximumSegments)
        let literal = segments.prefix { !$0.elementsEqual("*".utf8) && !$0.elementsEqual(">".utf8) }
        return [0] + literal.map { XXH64.hash(Array(subject[..<$0.endIndex]).span.bytes) }
    }

    mutating func insert(_ pattern: [UInt8], as number: UInt32) {
        remove(number)
        guard keys.count < Self.maximumCount, let key = Self.prefixes(of: pattern).last else { return }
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
        !counts.isEmpty && Self.prefixes(of: subject.array).contains { counts[$0] != nil }
    }
}
