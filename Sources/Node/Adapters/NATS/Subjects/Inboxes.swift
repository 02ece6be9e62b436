import CRDT
import Engine
import JSON

/// The owners of all inboxes that have a subscription at any node.
///
/// A NATS client receives its replies on subjects below `_INBOX.NAME`. The name is not secret, because every responder
/// sees it in the reply subject of a request. An inbox therefore belongs to its first subscriber until its last
/// subscription ends. Owners are callers, not connections, so a client keeps its inbox when it reconnects to another
/// node. If the two sides of a partition assign one inbox to different callers, neither owns it after the partition
/// heals.
struct InboxOwners: Sendable {
    private static let prefix = Array("_INBOX.".utf8)

    /// For each inbox: the number of subscriptions of each owner.
    private var inboxes = ByteMap<[[UInt8]: Int]>()

    /// The position of the inbox's name in a subject or pattern; nil if it names no inbox.
    static func name(in subject: RawSpan) -> Range<Int>? {
        let start = prefix.count
        guard subject.byteCount > start, subject.extracting(0..<start).isEqual(to: prefix) else { return nil }
        let name = start..<AddressPattern.segmentEnd(subject, from: start)
        return AddressPattern.isAddress(subject.extracting(name)) ? name : nil
    }

    /// The key that identifies a caller as an inbox owner. All operators share the empty key.
    static func owner(_ caller: Caller) -> [UInt8] {
        guard !caller.isOperator else { return [] }
        let kind: UInt8 = caller.isAuthenticated ? 2 : 1
        return [kind] + Array(caller.rights.subject.utf8.prefix(1_024))
    }

    /// Counts a subscription that begins (1) or ends (-1). Ignores patterns that name no inbox.
    mutating func count(_ interest: Interest, by change: Int) {
        let pattern = interest.pattern
        guard let name = Self.name(in: pattern.span.bytes) else { return }
        let at = inboxes.index(of: pattern.span.bytes.extracting(name), default: [:])
        let total = (inboxes.values[at][interest.owner] ?? 0) + change
        inboxes.values[at][interest.owner] = total > 0 ? total : nil
        if inboxes.values[at].isEmpty { inboxes.remove(at: at) }
    }

    /// Whether a subject is in an inbox that only this owner has subscribed to; nil if the inbox has no subscription.
    func belongs(_ subject: RawSpan, to owner: [UInt8]) -> Bool? {
        guard let name = Self.name(in: subject), let at = inboxes.index(of: subject.extracting(name)) else {
            return nil
        }
        return inboxes.values[at].count == 1 && inboxes.values[at][owner] != nil
    }
}

/// The reply subjects of the latest requests that one client has received. The client may publish to these without a
/// grant.
struct ReceivedRequests: Sendable {
    /// At least this many subjects are kept, and at most twice as many.
    private static let generation = 2_048
    private static let maximumBytes = 256

    private var current = ByteMap<Bool>()
    private var previous = ByteMap<Bool>()

    mutating func insert(_ reply: RawSpan) {
        guard reply.byteCount <= Self.maximumBytes else { return }
        if current.count >= Self.generation {
            previous = current
            current = ByteMap()
        }
        _ = current.index(of: reply, default: true)
    }

    func contains(_ reply: RawSpan) -> Bool {
        if current.index(of: reply) != nil { return true }
        return previous.index(of: reply) != nil
    }
}
