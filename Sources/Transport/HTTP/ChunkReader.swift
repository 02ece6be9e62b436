import Glibc

/// An incremental decoder for a chunked HTTP body (RFC 9112, section 7.1). Chunk extensions and trailers are validated
/// and discarded.
public struct ChunkReader: Sendable {
    private enum State: Sendable {
        /// Reading the line with the chunk size.
        case length
        /// Reading chunk data, with this many bytes remaining.
        case bytes(Int)
        /// Expecting the CR LF after the chunk data.
        case end
        /// Reading trailer lines after the last chunk.
        case trailer
        case done
    }

    private var state = State.length
    /// The total size of extensions and trailers so far. It is limited separately, because it does not count towards
    /// the body.
    private var extra = 0
    private static let extraLimit = 16 << 10

    /// Creates a decoder for one body.
    public init() {}

    /// Whether the last chunk and the trailers have been read.
    public var isDone: Bool { if case .done = state { true } else { false } }

    /// Decodes `bytes` from offset `start`, appends the data to `body`, and returns the offset of the first unconsumed
    /// byte.
    ///
    /// - Throws: ``HTTPRequestError`` if the encoding is malformed or `body` would exceed `limit` bytes.
    public mutating func read(
        _ bytes: RawSpan, from start: Int, limit: Int, into body: inout [UInt8]
    ) throws(HTTPRequestError) -> Int {
        var at = start
        while true {
            switch state {
            case .length:
                guard let line = try line(bytes, at) else { return at }
                let length = try chunkLength(bytes, line)
                if length > limit - body.count { throw .bodyTooLong }
                at = line.upperBound + 2
                state = length == 0 ? .trailer : .bytes(length)
            case .bytes(let left):
                let count = min(left, bytes.byteCount - at)
                if count == 0 { return at }
                bytes.withUnsafeBytes { body.append(contentsOf: UnsafeRawBufferPointer(rebasing: $0[at..<at + count])) }
                at += count
                state = left == count ? .end : .bytes(left - count)
            case .end:
                guard bytes.byteCount - at >= 2 else {
                    if bytes.byteCount > at, bytes.byte(at) != 13 { throw .badChunk }
                    return at
                }
                guard bytes.byte(at) == 13, bytes.byte(at + 1) == 10 else { throw .badChunk }
                at += 2
                state = .length
            case .trailer:
                guard let line = try line(bytes, at) else { return at }
                at = line.upperBound + 2
                if line.isEmpty {
                    state = .done
                    return at
                }
                try countExtra(line.count)
                try checkTrailer(bytes, line)
            case .done: return at
            }
        }
    }

    private mutating func countExtra(_ count: Int) throws(HTTPRequestError) {
        extra += count
        if extra > Self.extraLimit { throw .headTooLong }
    }

    /// Returns the line at `start` without its CR LF, or nil if it is incomplete.
    private func line(_ bytes: RawSpan, _ start: Int) throws(HTTPRequestError) -> Range<Int>? {
        let feed = bytes.withUnsafeBytes { all in
            all.baseAddress.flatMap { ByteScan.find(10, $0.assumingMemoryBound(to: UInt8.self), start, all.count) }
        }
        guard let feed else {
            if bytes.byteCount - start > Self.extraLimit { throw .headTooLong }
            return nil
        }
        guard feed > start, bytes.byte(feed - 1) == 13 else { throw .bareLineEnd }
        return start..<feed - 1
    }

    private mutating func chunkLength(_ bytes: RawSpan, _ line: Range<Int>) throws(HTTPRequestError) -> Int {
        var length = 0
        var at = line.lowerBound
        while at < line.upperBound, let digit = ByteScan.hex(bytes.byte(at)) {
            // A length above 32 bits exceeds every limit, and could overflow.
            if length >= 1 << 32 { throw .bodyTooLong }
            length = length << 4 | Int(digit)
            at += 1
        }
        guard at > line.lowerBound else { throw .badChunk }
        if at < line.upperBound {
            while at < line.upperBound, bytes.byte(at) == 32 || bytes.byte(at) == 9 { at += 1 }
            guard at < line.upperBound, bytes.byte(at) == 59 else { throw .badChunk }
            try countExtra(line.upperBound - at)
            if hasControl(bytes, at..<line.upperBound) { throw .badChunk }
        }
        return length
    }

    private func checkTrailer(_ bytes: RawSpan, _ line: Range<Int>) throws(HTTPRequestError) {
        if bytes.byte(line.lowerBound) == 32 || bytes.byte(line.lowerBound) == 9 { throw .foldedHeader }
        var at = line.lowerBound
        while at < line.upperBound, ByteScan.isToken(bytes.byte(at)) { at += 1 }
        guard at > line.lowerBound, at < line.upperBound, bytes.byte(at) == 58 else { throw .badHeaderName }
        if hasControl(bytes, at + 1..<line.upperBound) { throw .badHeaderValue }
    }

    private func hasControl(_ bytes: RawSpan, _ range: Range<Int>) -> Bool {
        bytes.withUnsafeBytes { ByteScan.hasControl($0.baseAddress!.assumingMemoryBound(to: UInt8.self), range) }
    }
}

extension RawSpan {
    /// Returns the byte at `offset`, trapping if it is out of bounds.
    @inline(__always)
    func byte(_ offset: Int) -> UInt8 { unsafeLoad(fromByteOffset: offset, as: UInt8.self) }
}
