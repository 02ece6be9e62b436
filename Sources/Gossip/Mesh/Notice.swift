import CRDT

/// The body of a `notice` frame. Only release 0.3.0 sends it, and it also accepts the enclosed frames on their own.
///
/// | field | bytes | |
/// |---|---|---|
/// | origin | 8 | the node that it is about |
/// | epoch, nonce | varint, 8 | skipped |
/// | type | 1 | the `Frame.FrameType` of the enclosed frames |
/// | number, flags | varint, 1 | skipped |
/// | bodies | varint length and bytes, to the end | the enclosed frames |
struct Notice {
    let origin: ReplicaID
    let type: Frame.FrameType
    /// Ranges in the decoded bytes.
    private(set) var bodies: [Range<Int>] = []

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        origin = try cursor.replica(bytes)
        _ = (try cursor.varint(bytes), try cursor.u64(bytes))
        guard let type = Frame.FrameType(rawValue: try cursor.u8(bytes)), type == .presence || type == .subjects else {
            throw .badValue(field: "type")
        }
        self.type = type
        _ = (try cursor.varint(bytes), try cursor.u8(bytes))
        while cursor.remaining > 0 { bodies.append(try cursor.block(bytes, limit: Frame.maximumBytes)) }
    }
}
