/// A parsed WebSocket message to a subscriber.
enum Message {
    /// An event. It has a cursor if the client has requested cursors.
    case event(ObservedEvent, cursor: String?)
    case error(String)
    /// The confirmation of a subscription, with a cursor from which it can be resumed.
    case subscribed(cursor: String?)
    /// A cursor update for a client that has received no events for a while.
    case cursor(String)
    /// The first message after a client resumes.
    case resumed(recovered: Bool, gaps: [Client.Gap])
    /// The node is leaving. The client should resume at one of `nodes` with this cursor.
    case drain(cursor: String?, nodes: [String])
    /// The client has read too slowly.
    case overrun(cursor: String?)
    /// A message that the checkers ignore.
    case other

    /// Parses the message at `range`; returns nil if it is malformed or lacks a required field.
    init?(_ bytes: [UInt8], _ range: Range<Int>) {
        var reader = JSONReader(bytes, range)
        var type: Range<Int>?
        var observed: ObservedEvent?
        var cursor: String?
        var rest: [String: JSON] = [:]
        do {
            try reader.members { (name, reader) throws(MalformedJSON) in
                if reader.matches(name, "type") {
                    type = try reader.rawText()
                } else if reader.matches(name, "data"), type.map({ reader.matches($0, "event") }) ?? true {
                    observed = try ObservedEvent.read(&reader)
                } else if reader.matches(name, "cursor") {
                    cursor = String(decoding: bytes[try reader.rawText()], as: UTF8.self)
                } else if type.map({ reader.matches($0, "event") }) ?? true {
                    try reader.skip()
                } else {
                    rest[String(decoding: bytes[name], as: UTF8.self)] = try reader.value()
                }
            }
        } catch { return nil }
        guard let type else { return nil }
        switch String(decoding: bytes[type], as: UTF8.self) {
        case "event":
            guard let observed else { return nil }
            self = .event(observed, cursor: cursor)
        case "error": self = .error(String(decoding: bytes[range], as: UTF8.self))
        case "subscribed": self = .subscribed(cursor: cursor)
        case "cursor":
            guard let cursor else { return nil }
            self = .cursor(cursor)
        case "resumed":
            guard case .bool(let recovered)? = rest["recovered"], let list = rest["gaps"]?.array else { return nil }
            let gaps = list.compactMap(Client.Gap.init)
            guard gaps.count == list.count else { return nil }
            self = .resumed(recovered: recovered, gaps: gaps)
        case "drain":
            guard let nodes = rest["nodes"]?.array else { return nil }
            self = .drain(cursor: cursor, nodes: nodes.compactMap(\.text))
        case "overrun": self = .overrun(cursor: cursor)
        default: self = .other
        }
    }
}

extension Client.Gap {
    /// Parses `{"replica","from","to"}`. The gap of a lost log has no end, and names the log by the prefix that the
    /// client's cursor used. That prefix can be the whole id.
    fileprivate init?(_ json: JSON) {
        guard let digits = json["replica"]?.text, let replica = UInt64(digits, radix: 16), digits.utf8.count <= 16,
            let from = json["from"]?.number.flatMap({ UInt64(exactly: $0) }), let end = json["to"]
        else { return nil }
        let to = end.number.flatMap { UInt64(exactly: $0) }
        guard end == .null || to != nil && digits.utf8.count == 16 else { return nil }
        let unnamed = UInt64(64 - digits.utf8.count * 4)
        self.init(replica: replica << unnamed, unnamedBits: unnamed, from: from, to: to ?? .max)
    }
}
