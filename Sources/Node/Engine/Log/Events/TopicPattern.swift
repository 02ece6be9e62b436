import CRDT
import Gossip
import JSON

/// A pattern of retention topics.
///
/// The retention topic of a bus event is its topic. Other events have their address after a prefix, such as
/// `hypha.chats.`. A pattern that starts with a wildcard does not match system topics, so that a policy or purge for `>`
/// cannot delete the audit log by accident.
package struct TopicPattern: Equatable, Sendable {
    package let pattern: AddressPattern
    /// For each `EventKind`, the pattern of its addresses; nil if no event of that kind matches.
    private let addresses: [AddressPattern?]
    private let startsWithWildcard: Bool

    /// Whether a topic starts with `hypha.`. It runs for every bus event, so it compares "hyph" and "a." as integers.
    @inline(__always) static func isSystem(_ topic: RawSpan) -> Bool {
        topic.byteCount >= 6 && topic.unsafeLoadUnaligned(as: UInt32.self) == UInt32(0x6879_7068).bigEndian
            && topic.unsafeLoadUnaligned(fromByteOffset: 4, as: UInt16.self) == UInt16(0x612e).bigEndian
    }

    /// Whether all matching topics start with `hypha.`.
    package var isSystem: Bool { pattern.segments.count > 1 && pattern.segments[0] == .text(Array("hypha".utf8)) }

    /// Nil if the name is not a pattern.
    package init?(_ name: Name) {
        guard let pattern = AddressPattern(name.canonical) else { return nil }
        let segments = pattern.segments
        func rest(after prefix: String) -> AddressPattern? {
            guard segments.count > 1, segments[0] == .text(Array("hypha".utf8)) else { return nil }
            if segments[1] == .tail { return AddressPattern([.tail]) }
            guard segments.count > 2, segments[1] == .any || segments[1] == .text(Array(prefix.utf8)) else {
                return nil
            }
            return AddressPattern(Array(segments[2...]))
        }
        self.pattern = pattern
        startsWithWildcard = segments[0] == .any || segments[0] == .tail
        addresses = EventKind.allCases.map { kind in
            switch kind {
            case .bus: pattern
            case .semp: rest(after: "scopes")
            case .message: rest(after: "direct_messages")
            case .chat: rest(after: "chats")
            }
        }
    }

    package func matches(_ kind: EventKind, _ address: RawSpan) -> Bool {
        guard addresses[Int(kind.rawValue)]?.matches(address) == true else { return false }
        return !startsWithWildcard || !Self.isSystem(address)
    }

    /// Whether this pattern matches every event that another one matches. A leading wildcard excludes system topics.
    func covers(_ other: TopicPattern) -> Bool { pattern.covers(other.pattern) && isSystem == other.isSystem }

    /// Whether some event of this kind can match.
    package func applies(to kind: EventKind) -> Bool { addresses[Int(kind.rawValue)] != nil }

    /// Orders patterns segment by segment: a literal before `*`, and that before `>`.
    func isMoreSpecific(than other: TopicPattern) -> Bool {
        func ranks(_ pattern: AddressPattern) -> [Int] { pattern.segments.map { $0 == .tail ? 2 : $0 == .any ? 1 : 0 } }
        let (mine, theirs) = (ranks(pattern), ranks(other.pattern))
        return mine == theirs
            ? pattern.text.lexicographicallyPrecedes(other.pattern.text) : mine.lexicographicallyPrecedes(theirs)
    }
}
