/// The identifying fields of an event that a node has delivered or listed.
struct ObservedEvent: Equatable, Sendable {
    var key: PostedID
    /// The log that contains this copy of the event.
    var replica: UInt64
    var sequence: UInt64
    /// The time part of the event's hybrid timestamp: milliseconds in the high 48 bits, and a logical counter in the
    /// low 16.
    var stamp: UInt64

    init(key: PostedID, replica: UInt64, sequence: UInt64, stamp: UInt64) {
        self.key = key
        self.replica = replica
        self.sequence = sequence
        self.stamp = stamp
    }

    /// Parses the event at `range`; returns nil if it is malformed or lacks a field.
    init?(_ bytes: [UInt8], _ range: Range<Int>) {
        var reader = JSONReader(bytes, range)
        guard let observed = try? ObservedEvent.read(&reader) else { return nil }
        self = observed
    }

    static func read(_ reader: inout JSONReader) throws(MalformedJSON) -> ObservedEvent? {
        var key: PostedID?
        var replica: UInt64?
        var sequence: UInt64?
        var stamp: UInt64?
        try reader.members { (name, reader) throws(MalformedJSON) in
            if reader.matches(name, "id") {
                key = PostedID(reader.bytes, try reader.rawText())
            } else if reader.matches(name, "replica") {
                replica = hexadecimal(reader.bytes, try reader.rawText())
            } else if reader.matches(name, "seq") {
                sequence = UInt64(String(decoding: reader.bytes[try reader.rawNumber()], as: UTF8.self))
            } else if reader.matches(name, "stamp") {
                let text = try reader.rawText()
                stamp = text.count == 33 ? hexadecimal(reader.bytes, text.lowerBound..<text.lowerBound + 16) : nil
            } else {
                try reader.skip()
            }
        }
        guard let key, let replica, let sequence, let stamp else { return nil }
        return ObservedEvent(key: key, replica: replica, sequence: sequence, stamp: stamp)
    }
}
