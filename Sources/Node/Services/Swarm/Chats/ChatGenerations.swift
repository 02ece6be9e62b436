import CRDT
import Engine
import JSON

/// Tells the messages of an imported chat from those of other chats with the same id.
///
/// A deleted chat's messages stay until they are erased, and a new chat hides those from before its creation. An imported chat
/// keeps its original time of creation, however, and other chats may have used the id between that time and the import.
/// So each message names its chat's *generation*, which is the chat's time of creation on the hybrid logical clock.
/// The tag of the chat's `ChatKey` follows it, unless that is zero.
struct ChatGenerations: Equatable, Sendable {
    /// The generation of a stored message that names none. Its time alone decides to which chat it belongs.
    static let unknown: UInt64 = 0

    private static let opening = Array(#"","chat_generation":""#.utf8), digits = 16

    /// The generations of this chat. It has several if it was created on both sides of a partition.
    var own: Set<UInt64> = []
    /// When this cluster created or imported the chat, on the hybrid logical clock.
    var since: UInt64 = 0

    func includes(_ generation: UInt64) -> Bool { generation == Self.unknown || own.contains(generation) }

    /// Whether a message was sent to another chat before this one was imported.
    func isForeign(_ entry: ChatTimeline.Entry) -> Bool { entry.time < since && !includes(entry.generation) }

    /// Writes the field of a message. It must follow `chat_id`, where `read` finds it without parsing.
    static func write(_ generation: UInt64, tag: UInt64, into out: inout [UInt8]) {
        guard generation != unknown else { return }
        out.append(copying: opening.span.bytes.extracting(droppingFirst: 1))
        out.append(hex: generation, digits: digits)
        if tag != 0 { out.append(hex: tag, digits: digits) }
        out.append(UInt8(ascii: "\""))
    }

    /// The generation of a stored message.
    static func read(_ json: RawSpan, _ view: EventView) -> UInt64 { number(at: 0, json, view) ?? unknown }

    /// The key of the creation to which a stored message was sent.
    static func key(_ json: RawSpan, _ view: EventView) -> ChatKey {
        ChatKey(Name(canonical: json.extracting(view.address)) ?? "", tag: number(at: digits, json, view) ?? 0)
    }

    private static func number(at offset: Int, _ json: RawSpan, _ view: EventView) -> UInt64? {
        let value = view.address.upperBound + opening.count
        let range = value + offset..<value + offset + digits
        guard range.upperBound <= json.byteCount,
            json.extracting(view.address.upperBound..<value).isEqual(to: opening)
        else { return nil }
        return ChatKey.number(hex: json.extracting(range))
    }
}
