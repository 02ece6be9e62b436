import Glibc

/// The type of a WebSocket data message (RFC 6455, section 5.6).
public enum WebSocketMessage: UInt8, Sendable {
    /// A message whose payload is valid UTF-8.
    case text = 1
    /// A message with an arbitrary payload.
    case binary = 2
}

/// Encodes WebSocket frames (RFC 6455, section 5.2). Use ``WebSocketReceiver`` to decode them.
public enum WebSocketFrame {
    /// The type of a frame.
    public enum Opcode: UInt8, Sendable {
        /// A further fragment of a message.
        case continuation = 0
        /// A text message, or its first fragment.
        case text = 1
        /// A binary message, or its first fragment.
        case binary = 2
        /// Starts or confirms the closing handshake.
        case close = 8
        /// Requests a pong with the same payload.
        case ping = 9
        /// The reply to a ping.
        case pong = 10
    }

    /// Appends an unfragmented, masked frame, as a client must send it. Use a new unpredictable `mask` for each frame,
    /// such as bits of ``Entropy/next()``.
    public static func appendFromClient(
        _ opcode: Opcode, _ payload: RawSpan, mask: UInt32, into out: inout [UInt8]
    ) {
        var header = FrameHeader(opcode.rawValue, payload.byteCount)
        header.setMasked()
        header.withBytes { out.append(contentsOf: $0) }
        let start = out.count + 4
        withUnsafeBytes(of: mask) { out.append(contentsOf: $0) }
        payload.withUnsafeBytes { out.append(contentsOf: $0) }
        out.withUnsafeMutableBytes { _ = Masking.apply(mask, UnsafeMutableRawBufferPointer(rebasing: $0[start...])) }
    }

    /// Appends an unfragmented, unmasked frame, as a server must send it.
    public static func appendFromServer(_ opcode: Opcode, _ payload: RawSpan, into out: inout [UInt8]) {
        FrameHeader(opcode.rawValue, payload.byteCount).withBytes { out.append(contentsOf: $0) }
        payload.withUnsafeBytes { out.append(contentsOf: $0) }
    }

    /// Returns the payload of a close frame, with `reason` truncated to 123 bytes.
    public static func closePayload(_ code: UInt16, _ reason: String) -> [UInt8] {
        // A control frame's payload has at most 125 bytes. Truncate at a character boundary to keep the reason valid
        // UTF-8.
        var text = ""
        for character in reason {
            if text.utf8.count + character.utf8.count > 123 { break }
            text.append(character)
        }
        return [UInt8(code >> 8), UInt8(code & 255)] + Array(text.utf8)
    }

    /// Whether a peer may send this code in a close frame (RFC 6455, section 7.4, and the IANA registry).
    public static func isValidCloseCode(_ code: UInt16) -> Bool {
        switch code {
        case 1000...1003, 1007...1014, 3000...4999: true
        default: false
        }
    }
}

/// The header of a final, unmasked frame, or of a chunk: at most ten bytes, on the stack.
struct FrameHeader {
    private var low: UInt64 = 0
    private var high: UInt16 = 0
    private(set) var count: Int

    @inline(__always) init(_ opcode: UInt8, _ length: Int) {
        // Written as little-endian integers, so that the first byte in memory is the first on the wire.
        let first = UInt64(0x80 | opcode)
        if length < 126 {
            count = 2
            low = first | UInt64(length) << 8
        } else if length < 65_536 {
            count = 4
            low = first | 126 << 8 | UInt64(UInt16(length).byteSwapped) << 16
        } else {
            count = 10
            let swapped = UInt64(length).byteSwapped
            low = first | 127 << 8 | swapped << 16
            high = UInt16(truncatingIfNeeded: swapped >> 48)
        }
    }

    /// Creates the size line of an HTTP chunk (RFC 9112, section 7.1).
    init(chunk length: Int) {
        precondition(length >= 0 && length >> 32 == 0, "a chunk is below 4 GiB")
        count = 0
        var shift = length == 0 ? 0 : (63 - length.leadingZeroBitCount) & ~3
        while shift >= 0 {
            let digit = UInt8(length >> shift & 15)
            put(digit < 10 ? 48 + digit : 87 + digit)
            shift -= 4
        }
        put(13)
        put(10)
    }

    private mutating func put(_ byte: UInt8) {
        if count < 8 { low |= UInt64(byte) << (8 * count) } else { high |= UInt16(byte) << (8 * (count - 8)) }
        count += 1
    }

    mutating func setMasked() { low |= 0x8000 }

    /// The space that `write` needs in addition to that of the payload.
    static var maximumBytes: Int { 10 }

    /// Writes the header and then the payload. It may overwrite bytes after them, within `maximumBytes` of the start.
    @inline(__always) func write(before payload: UnsafeRawBufferPointer, to space: UnsafeMutableRawPointer) {
        space.storeBytes(of: low.littleEndian, as: UInt64.self)
        space.storeBytes(of: high.littleEndian, toByteOffset: 8, as: UInt16.self)
        if let source = payload.baseAddress { memcpy(space + count, source, payload.count) }
    }

    @inline(__always)
    func withBytes<Result>(_ body: (UnsafeRawBufferPointer) -> Result) -> Result {
        var bytes = (low.littleEndian, high.littleEndian)
        return withUnsafeBytes(of: &bytes) { body(UnsafeRawBufferPointer(rebasing: $0[..<count])) }
    }
}

/// Masking of client frames (RFC 6455, section 5.3).
enum Masking {
    /// XORs `bytes` with the mask, whose byte order in memory is its order on the wire. Returns whether the result is
    /// ASCII, which spares most text another pass to validate it.
    @discardableResult static func apply(_ mask: UInt32, _ bytes: UnsafeMutableRawBufferPointer) -> Bool {
        guard let base = bytes.baseAddress else { return true }
        let (count, wide) = (bytes.count, UInt64(mask) << 32 | UInt64(mask))
        let lanes = SIMD2<UInt64>(wide, wide)
        @inline(__always) func unmaskBlock(at offset: Int) -> SIMD2<UInt64> {
            let block = base.loadUnaligned(fromByteOffset: offset, as: SIMD2<UInt64>.self) ^ lanes
            base.storeBytes(of: block, toByteOffset: offset, as: SIMD2<UInt64>.self)
            return block
        }
        var (at, blocks) = (0, SIMD2<UInt64>(0, 0))
        while at &+ 32 <= count {
            blocks |= unmaskBlock(at: at) | unmaskBlock(at: at &+ 16)
            at &+= 32
        }
        var seen = blocks.x | blocks.y
        while at &+ 8 <= count {
            let word = base.loadUnaligned(fromByteOffset: at, as: UInt64.self) ^ wide
            base.storeBytes(of: word, toByteOffset: at, as: UInt64.self)
            seen |= word
            at &+= 8
        }
        var rest = wide
        while at < count {
            bytes[at] ^= UInt8(truncatingIfNeeded: rest)
            seen |= UInt64(bytes[at])
            rest >>= 8
            at &+= 1
        }
        return seen & 0x8080_8080_8080_8080 == 0
    }
}
