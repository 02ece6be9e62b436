import CRDT
import JSON

/// A number that increases with every grant. A client that presents a lower token is refused, even if it still believes
/// that it is the only holder.
///
/// The term increases whenever another node starts to decide, so in a partition the side that took over always has the
/// higher tokens. Two nodes that take over at once may issue the same token; then the higher node id wins.
///
/// Kleppmann, "How to do distributed locking" (2016); terms as in Ongaro, Ousterhout, "In Search of an Understandable
/// Consensus Algorithm" (2014), section 5.1.
package struct FencingToken: Hashable, Comparable, BitwiseCopyable, Sendable {
    /// The counter takes the low 32 bits. The whole token stays below 2^53, so JSON parsers that use doubles do not
    /// round it.
    private static let counterBits = 32
    private static let maximum = 1 << 53 - 1

    /// The number that clients see.
    package let rawValue: Int

    /// Nil if the number is not a valid token.
    package init?(rawValue: Int) {
        guard (1...Self.maximum).contains(rawValue) else { return nil }
        self.rawValue = rawValue
    }

    /// The next token that `me` issues, given the highest known token and the node that issued it.
    package static func next(after highest: (token: FencingToken, node: ReplicaID)?, by me: ReplicaID) -> FencingToken {
        let first = FencingToken(clamping: 1 << counterBits | 1)
        guard let (token, node) = highest else { return first }
        if node == me, token.counter < 1 << counterBits - 1 { return FencingToken(clamping: token.rawValue + 1) }
        return token.firstOfNextTerm
    }

    package var firstOfNextTerm: FencingToken { FencingToken(clamping: (term + 1) << Self.counterBits | 1) }

    /// A token with a pseudo-random term and counter, far above the usual first one. Both have room to rise.
    init(firstOfSeries hash: UInt64) {
        let (term, counter) = (1 << 16 + Int(hash >> 44), 1 + Int(hash & 0x7fff_ffff))
        self.init(clamping: term << Self.counterBits | counter)
    }

    private init(clamping value: Int) { rawValue = min(value, Self.maximum) }

    /// Increases whenever another node starts to decide.
    package var term: Int { rawValue >> Self.counterBits }
    /// The number of grants in this term.
    package var counter: Int { rawValue & (1 << Self.counterBits - 1) }

    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

extension FencingToken: JSONRepresentable {
    /// A placeholder for records whose token has not been decoded yet.
    package static let lowest = FencingToken(clamping: 1)

    package static let jsonType = JSONType<Int>.integer(1...maximum)
        .converting(read: { FencingToken(clamping: $0) }, write: { $0.rawValue })
}

/// The expiry time of a grant. The deciding node measures it on its monotonic clock (`LeaseTimers`); all other nodes,
/// including a successor, use this value.
package struct Lease: Equatable, BitwiseCopyable, Sendable {
    /// In milliseconds since the Unix epoch.
    package let untilMs: UInt64

    package init(untilMs: UInt64) { self.untilMs = untilMs }

    package func runs(at nowMs: UInt64) -> Bool { nowMs < untilMs }

    package var text: String { ISOTime.text(milliseconds: untilMs) }
}

extension NodeError {
    /// The error for a token that a later grant or decision has superseded. `whose` describes the current state.
    package static func staleToken(
        _ token: FencingToken, _ highest: FencingToken, _ what: String, whose: String
    ) -> NodeError {
        .conflict(
            "stale token \(token.rawValue): \(what) has a newer decision with token \(highest.rawValue): \(whose)")
    }
}
