/// Reserved memory at the end of an array of bytes. Appending to an array checks its owner and its capacity each time; appending
/// here costs one comparison. Writing more than was reserved stops the process.
public struct ByteAppender: ~Copyable {
    /// Where the array begins.
    @usableFromInline let base: UnsafeMutableRawPointer
    @usableFromInline let limit: Int
    @usableFromInline var end: Int

    @inlinable init(base: UnsafeMutableRawPointer, end: Int, limit: Int) {
        self.base = base
        self.end = end
        self.limit = limit
    }

    /// The length of the array, with what was appended here.
    @inlinable public var count: Int { end }

    /// Appends `count` bytes, which `fill` writes to the address it is given.
    @inlinable @inline(__always) public mutating func append(
        exactly count: Int, _ fill: (UnsafeMutableRawPointer) -> Void
    ) {
        precondition(UInt(bitPattern: count) <= UInt(bitPattern: limit &- end), "more bytes than were reserved")
        fill(base + end)
        end &+= count
    }

    /// Appends one byte.
    @inlinable @inline(__always) public mutating func append(_ byte: UInt8) { append(littleEndian: byte) }

    /// Appends a fixed-width integer, little-endian.
    @inlinable @inline(__always) public mutating func append<T: FixedWidthInteger & BitwiseCopyable>(
        littleEndian value: T
    ) {
        append(exactly: MemoryLayout<T>.size) { $0.storeBytes(of: value.littleEndian, as: T.self) }
    }

    /// Appends a LEB128 integer: at most 10 bytes.
    @inlinable @inline(__always) public mutating func append(varint value: UInt64) {
        var rest = value
        while rest >= 0x80 {
            append(UInt8(truncatingIfNeeded: rest) | 0x80)
            rest >>= 7
        }
        append(UInt8(truncatingIfNeeded: rest))
    }

    /// Appends a copy of the bytes of a span.
    @inlinable @inline(__always) public mutating func append(copying bytes: RawSpan) {
        bytes.withUnsafeBytes { bytes in
            guard let start = bytes.baseAddress else { return }
            append(exactly: bytes.count) { $0.copyMemory(from: start, byteCount: bytes.count) }
        }
    }

    /// Appends the constant's UTF-8 bytes.
    @inlinable @inline(__always) public mutating func append(constant: StaticString) {
        append(exactly: constant.utf8CodeUnitCount) {
            $0.copyMemory(from: constant.utf8Start, byteCount: constant.utf8CodeUnitCount)
        }
    }
}

extension [UInt8] {
    /// Reserves room for `limit` bytes, at least one, and appends what `fill` writes there.
    @inlinable @inline(__always) public mutating func append(atMost limit: Int, _ fill: (inout ByteAppender) -> Void) {
        let start = count
        append(addingCapacity: limit) { out in
            out.withUnsafeMutableBufferPointer { free, used in
                let next = UnsafeMutableRawPointer(free.baseAddress.unsafelyUnwrapped + used)
                var buffer = ByteAppender(base: next - start, end: start, limit: start &+ limit)
                fill(&buffer)
                used &+= buffer.count &- start
            }
        }
    }
}
