/// A Bloom filter of the header names in a request, without regard to case.
///
/// A server looks for some twenty headers, and a request has few of them. The filter rules out most absent ones without
/// a scan. Each name sets two bits: one for its first two letters, and one for its length and last letter. The compiler
/// computes the bits of a constant name.
@usableFromInline struct HeaderNameFilter: Sendable {
    @usableFromInline var bits: UInt64 = 0

    @inline(__always) mutating func insert(_ name: UnsafeBufferPointer<UInt8>) { bits |= Self.bits(of: name) }

    @inlinable @inline(__always) func mayContain(_ name: UnsafeBufferPointer<UInt8>) -> Bool {
        Self.bits(of: name) & ~bits == 0
    }

    @inlinable @inline(__always) func mayContain(prefix: UnsafeBufferPointer<UInt8>) -> Bool {
        Self.bits(of: prefix) & 0xffff_ffff & ~bits == 0
    }

    /// Upper and lower case differ by 32, so they select the same bits.
    @inlinable @inline(__always) static func bits(of name: UnsafeBufferPointer<UInt8>) -> UInt64 {
        guard name.count >= 2 else { return 0 }
        let start = Int(name[0]) &+ Int(name[1])
        let end = name.count &+ Int(name[name.count &- 1])
        return UInt64(1) &<< UInt64(start & 31) | UInt64(1) &<< UInt64(32 | end & 31)
    }
}
