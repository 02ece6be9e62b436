/// Encoders for the formats that ``ByteCursor`` reads.
extension [UInt8] {
    /// Appends `count` bytes that `fill` writes in place, without an intermediate copy. `count` must be at least 1.
    @inlinable @inline(__always) package mutating func append(
        exactly count: Int, _ fill: (UnsafeMutableRawPointer) -> Void
    ) {
        append(addingCapacity: count) { out in
            out.withUnsafeMutableBufferPointer { buffer, used in
                fill(UnsafeMutableRawPointer(buffer.baseAddress.unsafelyUnwrapped + used))
                used += count
            }
        }
    }

    /// Appends a fixed-width integer in little-endian byte order.
    @inlinable public mutating func append<T: FixedWidthInteger & BitwiseCopyable>(littleEndian value: T) {
        append(exactly: MemoryLayout<T>.size) { $0.storeBytes(of: value.littleEndian, as: T.self) }
    }

    /// Appends an unsigned LEB128 varint, which takes 1 to 10 bytes.
    @inlinable public mutating func append(varint value: UInt64) {
        append(atMost: (70 - (value | 1).leadingZeroBitCount) / 7) { $0.append(varint: value) }
    }

    /// Appends a replica id as a little-endian 64-bit integer.
    @inlinable public mutating func append(replica: ReplicaID) { append(littleEndian: replica.rawValue) }

    /// Appends the UTF-8 bytes of `text`, preceded by their count as a varint.
    public mutating func append(text: String) {
        append(varint: UInt64(text.utf8.count))
        append(copying: text.utf8.span.bytes)
    }

    @inlinable package mutating func append(copying bytes: RawSpan) {
        bytes.withUnsafeBytes { bytes in
            guard let start = bytes.baseAddress, !bytes.isEmpty else { return }
            append(exactly: bytes.count) { $0.copyMemory(from: start, byteCount: bytes.count) }
        }
    }

    @inlinable package mutating func append(constant: StaticString) {
        guard constant.utf8CodeUnitCount > 0 else { return }
        append(exactly: constant.utf8CodeUnitCount) {
            $0.copyMemory(from: constant.utf8Start, byteCount: constant.utf8CodeUnitCount)
        }
    }
}
