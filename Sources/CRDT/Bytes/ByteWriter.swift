/// Writes what `ByteCursor` reads.
extension [UInt8] {
    /// Appends `count` bytes, at least one, which `fill` writes to the address it is given: nothing is copied twice.
    @inlinable @inline(__always) public mutating func append(
        exactly count: Int, _ fill: (UnsafeMutableRawPointer) -> Void
    ) {
        append(addingCapacity: count) { out in
            out.withUnsafeMutableBufferPointer { buffer, used in
                fill(UnsafeMutableRawPointer(buffer.baseAddress.unsafelyUnwrapped + used))
                used += count
            }
        }
    }

    /// Appends a fixed-width integer, little-endian.
    @inlinable public mutating func append<T: FixedWidthInteger & BitwiseCopyable>(littleEndian value: T) {
        append(exactly: MemoryLayout<T>.size) { $0.storeBytes(of: value.littleEndian, as: T.self) }
    }

    /// Appends a LEB128 integer.
    @inlinable public mutating func append(varint value: UInt64) {
        append(atMost: (70 - (value | 1).leadingZeroBitCount) / 7) { $0.append(varint: value) }
    }

    /// Appends a replica id: eight bytes.
    @inlinable public mutating func append(replica: ReplicaID) { append(littleEndian: replica.rawValue) }

    /// Appends a text with its length in bytes before it.
    public mutating func append(text: String) {
        append(varint: UInt64(text.utf8.count))
        append(contentsOf: text.utf8)
    }

    /// Appends a copy of the bytes of a span.
    @inlinable public mutating func append(copying bytes: RawSpan) {
        bytes.withUnsafeBytes { bytes in
            guard let start = bytes.baseAddress, !bytes.isEmpty else { return }
            append(exactly: bytes.count) { $0.copyMemory(from: start, byteCount: bytes.count) }
        }
    }

    /// Appends the constant's UTF-8 bytes.
    @inlinable public mutating func append(constant: StaticString) {
        guard constant.utf8CodeUnitCount > 0 else { return }
        append(exactly: constant.utf8CodeUnitCount) {
            $0.copyMemory(from: constant.utf8Start, byteCount: constant.utf8CodeUnitCount)
        }
    }
}
