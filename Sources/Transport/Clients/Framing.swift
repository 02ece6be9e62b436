/// How messages look on the wire.
enum Framing: UInt8 {
    /// Frames of WebSocket (RFC 6455, section 5.2).
    case frames
    /// Chunks of an endless answer (RFC 9112, section 7.1).
    case chunks
    /// Without framing, for clients of HTTP/1.0. The stream ends with the connection.
    case bare

    /// How many bytes a message takes with its frame.
    func size(ofMessage length: Int) -> Int {
        switch self {
        case .frames: length + (length < 126 ? 2 : length < 65_536 ? 4 : 10)
        case .chunks: length + FrameHeader(chunk: length).count + 2
        case .bare: length
        }
    }

    /// Whether connections with that framing may join a channel with this one. The caller knows event streams, not
    /// versions of HTTP.
    var isStream: Bool { self != .frames }
}

extension ByteBuffer {
    /// Appends one chunk. An empty chunk would end the stream, so it is left out.
    mutating func append(chunk bytes: borrowing RawSpan) {
        guard bytes.byteCount > 0 else { return }
        FrameHeader(chunk: bytes.byteCount).withBytes { append($0) }
        append(bytes)
        append("\r\n")
    }
}
