import Gossip

/// The kind of an event. Lists, streams and filters show events of one kind only.
package enum EventKind: UInt8, CaseIterable, BitwiseCopyable, Sendable {
    /// Events of SEMP, the protocol in which agents propose and rate actions. They are addressed to a scope and update
    /// its signals.
    case semp
    /// Bus events, on topics.
    case bus
    /// Direct messages between agents. They never appear in event lists.
    case message
    /// Messages in chats. Only members see them.
    case chat

    /// The kind of log entry that stores such an event.
    var entryKind: EntryKind {
        switch self {
        case .semp: .sempEvent
        case .bus: .busEvent
        case .message: .message
        case .chat: .chatMessage
        }
    }

    /// The kind of event that entries of this kind hold; nil for entries that are not events.
    package init?(_ kind: EntryKind) {
        switch kind {
        case .sempEvent: self = .semp
        case .busEvent: self = .bus
        case .message: self = .message
        case .chatMessage: self = .chat
        default: return nil
        }
    }

    /// Whether the service selects the recipients and delivers the event on their channels. Other kinds use filters.
    package var isForMembers: Bool { self == .chat }

    /// Whether only some agents may see such events. Their services deliver them.
    package var isPrivate: Bool {
        switch self {
        case .semp, .bus: false
        case .message, .chat: true
        }
    }

    /// Whether an entry of a log holds an event that only some agents may see.
    static func isPrivate(entry: RawSpan) -> Bool {
        LogEntry.kind(of: entry).flatMap { EventKind($0) }?.isPrivate ?? false
    }

    /// Detects the kind of a stored event from the field that follows the id.
    package init(of json: RawSpan) {
        self =
            Self.begins(json, "\"topic\"")
            ? .bus : Self.begins(json, "\"sender\"") ? .message : Self.begins(json, "\"chat_id\"") ? .chat : .semp
    }

    @inline(__always) private static func begins(_ json: RawSpan, _ key: StaticString) -> Bool {
        let start = EventView.contentStart + 1
        guard json.byteCount >= start + key.utf8CodeUnitCount else { return false }
        for i in 0..<key.utf8CodeUnitCount
        where json.unsafeLoad(fromByteOffset: start + i, as: UInt8.self) != key.utf8Start[i] { return false }
        return true
    }
}

extension EntryKind {
    /// A SEMP event, as JSON.
    static let sempEvent = EntryKind(rawValue: 1)
    /// A write to one document, which sets or removes fields.
    package static let put = EntryKind(rawValue: 2)
    /// A bus event, as JSON.
    package static let busEvent = EntryKind(rawValue: 3)
    /// A message in a chat, as JSON.
    static let chatMessage = EntryKind(rawValue: 4)
    /// A message from one agent to another or to all, as JSON.
    package static let message = EntryKind(rawValue: 8)
    /// Names events that a retention policy has deleted, as an `EntrySet`. Not visible to clients.
    static let deletion = EntryKind(rawValue: 12)
}

package struct EventKinds: OptionSet, Sendable {
    package let rawValue: UInt8
    package init(rawValue: UInt8) { self.rawValue = rawValue }

    package static var semp: EventKinds { EventKinds(EventKind.semp) }
    package static var bus: EventKinds { EventKinds(EventKind.bus) }
    package static var message: EventKinds { EventKinds(EventKind.message) }
    package static var chat: EventKinds { EventKinds(EventKind.chat) }
    package static var all: EventKinds { EventKinds(rawValue: .max) }

    package init(_ kind: EventKind) { rawValue = 1 << kind.rawValue }

    /// Other modules would call the default of `OptionSet` unspecialized, at 800 instructions for an empty literal.
    package init(arrayLiteral elements: EventKinds...) { rawValue = elements.reduce(0) { $0 | $1.rawValue } }
}
