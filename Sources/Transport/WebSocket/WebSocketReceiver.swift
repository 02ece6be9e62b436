import Glibc

/// An incremental parser that validates WebSocket frames and reassembles them into messages (RFC 6455, section 5).
///
/// It performs no I/O and supports no extensions. The caller owns the input buffer and calls ``read(_:at:)`` until it
/// returns ``Step/needMore``. Payloads are unmasked in place, and only fragmented messages are copied.
public struct WebSocketReceiver: Sendable {
    /// The side of the connection that a receiver is on, which determines whether frames must be masked.
    public enum Role: Sendable {
        /// Receives masked frames from a client.
        case server
        /// Receives unmasked frames from a server.
        case client
    }

    /// The result of ``WebSocketReceiver/read(_:at:)``. Ranges refer to the input buffer.
    public enum Step: Equatable, Sendable {
        /// The next frame is incomplete. Keep the bytes from the offset on, and read again when more have arrived.
        case needMore
        /// An unfragmented message with its payload.
        case message(WebSocketMessage, Range<Int>)
        /// A fragmented message is complete. Its payload is in ``WebSocketReceiver/assembly`` until the next read.
        case assembled(WebSocketMessage)
        /// A ping. Reply with a pong that has the same payload.
        case ping(Range<Int>)
        /// A pong, which needs no reply.
        case pong(Range<Int>)
        /// A close frame, with its status code if it has one.
        case close(code: UInt16?, reason: Range<Int>)
        /// The peer violated the protocol. Send a close frame with this code and close the connection.
        case failed(code: UInt16, reason: String)
    }

    private let role: Role
    private let limit: Int
    /// The payload of the current fragmented message.
    public private(set) var assembly: [UInt8] = []
    private var fragmented: WebSocketMessage?
    private var isAssembled = false
    private var utf8 = UTF8Validator()

    /// Creates a receiver that fails with close code 1009 if a message exceeds `limit` bytes.
    public init(_ role: Role, limit: Int = 1 << 20) {
        self.role = role
        self.limit = limit
    }

    /// Parses frames from `offset` until it has a message or a control frame, and advances `offset` past the consumed
    /// bytes.
    public mutating func read(_ bytes: inout MutableRawSpan, at offset: inout Int) -> Step {
        if isAssembled {
            isAssembled = false
            assembly = []
        }
        return bytes.withUnsafeMutableBytes { all in
            while let frame = next(all, at: &offset) {
                switch frame {
                case .some(let step): return step
                case .none: continue
                }
            }
            return .needMore
        }
    }

    /// Parses one frame. Returns nil if it is incomplete, and `.some(nil)` if it is a non-final fragment.
    private mutating func next(_ all: UnsafeMutableRawBufferPointer, at offset: inout Int) -> Step?? {
        let available = all.count - offset
        guard available >= 2 else { return nil }
        let first = all[offset]
        let second = all[offset + 1]
        let header: Header
        switch check(first, second) {
        case .failure(let failure): return .some(.failed(code: 1002, reason: failure.reason))
        case .success(let good): header = good
        }
        var size = 2
        var length = Int(second & 0x7f)
        if length == 126 {
            guard available >= 4 else { return nil }
            length = Int(all[offset + 2]) << 8 | Int(all[offset + 3])
            if length < 126 { return .some(.failed(code: 1002, reason: "the length is not minimally encoded")) }
            size = 4
        } else if length == 127 {
            guard available >= 10 else { return nil }
            let wide = UInt64(bigEndian: (all.baseAddress! + offset + 2).loadUnaligned(as: UInt64.self))
            if wide >> 63 != 0 { return .some(.failed(code: 1002, reason: "a length has its highest bit set")) }
            if wide < 65_536 { return .some(.failed(code: 1002, reason: "the length is not minimally encoded")) }
            length = Int(wide)
            size = 10
        }
        if !header.opcode.isControl, length > limit - assembly.count {
            return .some(
                .failed(code: 1009, reason: "a message may have at most \(limit) bytes; split it into several"))
        }
        let maskSize = role == .server ? 4 : 0
        guard available - size - maskSize >= length else { return nil }
        let start = offset + size + maskSize
        let payload = UnsafeMutableRawBufferPointer(rebasing: all[start..<start + length])
        let isASCII =
            role == .server && Masking.apply((all.baseAddress! + start - 4).loadUnaligned(as: UInt32.self), payload)
        offset = start + length
        return .some(take(header, UnsafeRawBufferPointer(payload), start..<start + length, isASCII: isASCII))
    }

    private struct Header {
        var opcode: WebSocketFrame.Opcode
        var isFinal: Bool
    }

    private struct Violation: Error { var reason: String }

    /// Checks the first two bytes (RFC 6455, sections 5.1, 5.2, 5.4 and 5.5).
    @inline(__always) private func check(_ first: UInt8, _ second: UInt8) -> Result<Header, Violation> {
        if first & 0x70 != 0 {
            return .failure(Violation(reason: "a reserved bit is set; no extension was negotiated"))
        }
        guard let opcode = WebSocketFrame.Opcode(rawValue: first & 0x0f) else {
            return .failure(Violation(reason: "the opcode is reserved"))
        }
        let isFinal = first & 0x80 != 0
        if (second & 0x80 != 0) != (role == .server) {
            return .failure(
                Violation(
                    reason: role == .server ? "a client must mask its frames" : "a server must not mask its frames"))
        }
        if opcode.isControl {
            if !isFinal { return .failure(Violation(reason: "a control frame is fragmented")) }
            if second & 0x7f > 125 { return .failure(Violation(reason: "a control frame exceeds 125 bytes")) }
        } else if (opcode == .continuation) != (fragmented != nil) {
            return .failure(
                Violation(
                    reason: fragmented == nil
                        ? "unexpected continuation frame" : "a message begins inside a fragmented one"))
        }
        return .success(Header(opcode: opcode, isFinal: isFinal))
    }

    @inline(__always) private mutating func take(
        _ header: Header, _ payload: UnsafeRawBufferPointer, _ range: Range<Int>, isASCII: Bool
    ) -> Step? {
        switch header.opcode {
        case .ping: return .ping(range)
        case .pong: return .pong(range)
        case .close: return close(payload, range)
        case .text, .binary, .continuation: break
        }
        let kind = fragmented ?? (header.opcode == .text ? .text : .binary)
        if kind == .text, !isASCII || !utf8.isAtBoundary {
            guard utf8.accept(payload), !header.isFinal || utf8.isAtBoundary else {
                return .failed(code: 1007, reason: "a text message is not UTF-8")
            }
        }
        if header.isFinal, fragmented == nil { return .message(kind, range) }
        assembly.append(contentsOf: payload)
        fragmented = header.isFinal ? nil : kind
        isAssembled = header.isFinal
        return header.isFinal ? .assembled(kind) : nil
    }

    private func close(_ payload: UnsafeRawBufferPointer, _ range: Range<Int>) -> Step {
        if payload.isEmpty { return .close(code: nil, reason: range) }
        guard payload.count >= 2 else { return .failed(code: 1002, reason: "a close frame has a truncated code") }
        let code = UInt16(payload[0]) << 8 | UInt16(payload[1])
        guard WebSocketFrame.isValidCloseCode(code) else {
            return .failed(code: 1002, reason: "a close frame has an invalid code")
        }
        var text = UTF8Validator()
        guard text.accept(UnsafeRawBufferPointer(rebasing: payload[2...])), text.isAtBoundary else {
            return .failed(code: 1007, reason: "the reason in a close frame is not UTF-8")
        }
        return .close(code: code, reason: range.lowerBound + 2..<range.upperBound)
    }
}

extension WebSocketFrame.Opcode {
    var isControl: Bool { rawValue >= 8 }
}
