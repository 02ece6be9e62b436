import CRDT
import Engine
import Gossip
import JSON

/// Which messages a client wants to take.
struct WantedMessages: Hashable, Sendable {
    /// The agent's name as canonical JSON text.
    let agent: [UInt8]
    /// Nil for all types.
    let type: MessageType?
    let most: Int
}

/// What nodes send each other about mailboxes.
///
/// | frame | bytes |
/// |---|---|
/// | 0 ask | number, agent, type as text or empty, how many at most, two vectors: the entries that the coordinator needs, and those that the sender has dropped |
/// | 1 reserved | number, agent, a count and for each entry 8 of replica and its number |
/// | 2 refuse | number: this node is not the coordinator, or has not read that far; ask again |
/// | 3 release | number, agent: nothing of what was reserved was taken |
///
/// Numbers and counts are varints, texts have their length before them.
enum MailboxFrame {
    case ask(UInt64, WantedMessages, read: VersionVector, dropped: VersionVector)
    case reserved(UInt64, agent: [UInt8], [EntryName])
    case refuse(UInt64)
    case release(UInt64, agent: [UInt8])

    static let type = Frame.FrameType(rawValue: 18)

    func encode(into out: inout [UInt8]) {
        func append(_ bytes: [UInt8]) {
            out.append(varint: UInt64(bytes.count))
            out += bytes
        }
        switch self {
        case .ask(let number, let wanted, let read, let dropped):
            out.append(0)
            out.append(varint: number)
            append(wanted.agent)
            append(wanted.type.map { Array("\($0.word)".utf8) } ?? [])
            out.append(varint: UInt64(wanted.most))
            read.encode(into: &out)
            dropped.encode(into: &out)
        case .reserved(let number, let agent, let entries):
            out.append(1)
            out.append(varint: number)
            append(agent)
            out.append(varint: UInt64(entries.count))
            for entry in entries {
                out.append(replica: entry.log)
                out.append(varint: entry.sequence)
            }
        case .refuse(let number):
            out.append(2)
            out.append(varint: number)
        case .release(let number, let agent):
            out.append(3)
            out.append(varint: number)
            append(agent)
        }
    }

    /// Nil for a frame of a later version.
    init?(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let kind = try cursor.u8(bytes)
        guard kind <= 3 else { return nil }
        let number = try cursor.varint(bytes)
        func agent() throws(DecodeError) -> [UInt8] {
            Array(try cursor.text(bytes, limit: Name.maximumBytes).utf8)
        }
        switch kind {
        case 0:
            let name = try agent()
            let word = try cursor.text(bytes, limit: 64)
            let type = MessageType(word)
            guard word.isEmpty || type != nil else { throw .badValue(field: "type") }
            let most = try cursor.count(bytes, limit: NodeSettings.mailboxSizes.upperBound)
            self = .ask(
                number, WantedMessages(agent: name, type: type, most: most), read: try VersionVector(&cursor, bytes),
                dropped: try VersionVector(&cursor, bytes))
        case 1:
            let name = try agent()
            var entries: [EntryName] = []
            for _ in 0..<(try cursor.count(bytes, limit: NodeSettings.mailboxSizes.upperBound)) {
                entries.append(EntryName(log: try cursor.replica(bytes), sequence: try cursor.varint(bytes)))
            }
            self = .reserved(number, agent: name, entries)
        case 2: self = .refuse(number)
        default: self = .release(number, agent: try agent())
        }
    }
}
