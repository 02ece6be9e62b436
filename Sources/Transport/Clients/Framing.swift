/// How messages are delimited on the wire.
enum Framing: UInt8 {
    /// WebSocket frames (RFC 6455, section 5.2).
    case frames
    /// HTTP chunks (RFC 9112, section 7.1).
    case chunks
    /// No framing, for line protocols and for event streams over HTTP/1.0.
    case bare

    /// Returns the size of a message including its framing.
    @inline(__always) func size(ofMessage length: Int) -> Int {
        switch self {
        case .frames: length + (length < 126 ? 2 : length < 65_536 ? 4 : 10)
        case .chunks: length + FrameHeader(chunk: length).count + 2
        case .bare: length
        }
    }

    /// Whether the output is a plain byte stream, with or without HTTP chunks, as opposed to WebSocket frames. Both
    /// kinds of stream can subscribe to the same broadcast channel.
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
