/// A key that consists of one integer, and that sets and dictionaries hash without SipHash.
///
/// `Hasher` takes about 130 instructions for an integer, which is most of a lookup. This hash takes ten. It mixes in the
/// table's seed, so a client cannot choose keys that fall into one bucket.
package protocol IntegerKey: Hashable, Sendable {
    var rawValue: UInt64 { get }
}

extension IntegerKey {
    /// The requirement of `Hashable` that the standard library's tables call.
    @inline(__always) package func _rawHashValue(seed: Int) -> Int {
        Int(truncatingIfNeeded: XXH64.avalanche(rawValue ^ UInt64(truncatingIfNeeded: seed)))
    }
}
