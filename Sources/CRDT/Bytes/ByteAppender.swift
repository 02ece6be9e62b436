/// Appends to capacity that was reserved at the end of a byte array by `append(atMost:_:)`.
///
/// `Array.append` checks uniqueness and capacity on every call. This type checks only the reserved limit, which makes
/// it faster for encoders that write many small pieces. Exceeding the limit traps.
@usableFromInline package struct ByteAppender: ~Copyable {
    /// The address of the array's first byte.
    @usableFromInline let base: UnsafeMutableRawPointer
    @usableFromInline let limit: Int
    @usableFromInline var end: Int

    @inlinable init(base: UnsafeMutableRawPointer, end: Int, limit: Int) {
        self.base = base
        self.end = end
        self.limit = limit
    }

    /// The length of the array, including the bytes appended so far.
    @inlinable package var count: Int { end }

    /// Appends `count` bytes. `fill` must write all of them to the address that it receives.
    @inlinable @inline(__always) package mutating func append(
        exactly count: Int, _ fill: (UnsafeMutableRawPointer) -> Void
    ) {
        precondition(UInt(bitPattern: count) <= UInt(bitPattern: limit &- end), "more bytes than were reserved")
        fill(base + end)
        end &+= count
    }

    @inlinable @inline(__always) package mutating func append(_ byte: UInt8) { append(littleEndian: byte) }

    /// Appends a fixed-width integer, little-endian.
    @inlinable @inline(__always) package mutating func append<T: FixedWidthInteger & BitwiseCopyable>(
        littleEndian value: T
    ) {
        append(exactly: MemoryLayout<T>.size) { $0.storeBytes(of: value.littleEndian, as: T.self) }
    }

    /// Appends a LEB128 integer: at most 10 bytes.
    @inlinable @inline(__always) package mutating func append(varint value: UInt64) {
        var rest = value
        while rest >= 0x80 {
            append(UInt8(truncatingIfNeeded: rest) | 0x80)
            rest >>= 7
        }
        append(UInt8(truncatingIfNeeded: rest))
    }

    @inlinable @inline(__always) package mutating func append(copying bytes: RawSpan) {
        bytes.withUnsafeBytes { bytes in
            guard let start = bytes.baseAddress else { return }
            append(exactly: bytes.count) { $0.copyMemory(from: start, byteCount: bytes.count) }
        }
    }

    @inlinable @inline(__always) package mutating func append(constant: StaticString) {
        append(exactly: constant.utf8CodeUnitCount) {
            $0.copyMemory(from: constant.utf8Start, byteCount: constant.utf8CodeUnitCount)
        }
    }
}

extension [UInt8] {
    /// Reserves `limit` bytes and lets `fill` append up to that many. `limit` must be at least 1.
    @inlinable @inline(__always) package mutating func append(atMost limit: Int, _ fill: (inout ByteAppender) -> Void) {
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
