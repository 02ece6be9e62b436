/// The cryptographic primitives for `DatagramSeal` and `Keyset`. The server implements them with OpenSSL, and simulations use an
/// insecure substitute.
package protocol DatagramCipher: Sendable {
    /// Cryptographically secure random bytes.
    func random(_ count: Int) -> [UInt8]
    /// Derives the encryption key of one sender from a cluster key's secret and the sender's salt.
    func senderKey(_ secret: [UInt8], salt: DatagramSalt) -> any SenderKey
    /// A 16-byte message authentication code.
    func mac(_ secret: [UInt8], _ message: [UInt8]) -> [UInt8]
    /// Derives the 36-byte secret of a certificate authority from a cluster key.
    func authority(of key: ClusterKey) -> [UInt8]
}

/// Encrypts or decrypts the datagrams of one sender.
package protocol SenderKey: Sendable {
    /// Encrypts the bytes after the header at `start` in place, and appends a 16-byte tag that also authenticates the
    /// header. `counter` is the nonce and must never repeat.
    func seal(_ bytes: inout [UInt8], from start: Int, counter: UInt64)
    /// Decrypts a whole datagram; nil if authentication fails.
    func open(_ datagram: RawSpan, counter: UInt64) -> [UInt8]?
}

/// Twelve random bytes that a node generates at every start. They ensure that no two starts encrypt under the same
/// derived key, even if they run from copies of one data directory.
package struct DatagramSalt: Hashable, Comparable, Sendable {
    /// The first eight bytes, little-endian.
    package let first: UInt64
    /// The last four bytes, little-endian.
    package let last: UInt32

    package init(first: UInt64, last: UInt32) { (self.first, self.last) = (first, last) }

    package static func < (a: Self, b: Self) -> Bool { (a.first, a.last) < (b.first, b.last) }
}

/// Detects replayed and delayed datagrams from one sender. A counter is the sender's monotonic time in microseconds, so
/// it reveals both duplicates and transit time.
///
/// The two clocks have different origins, so the smallest difference seen between arrival time and counter is taken as
/// zero delay. If the sender's clock falls behind, its datagrams appear late until it has responded to a challenge.
struct ReplayWindow: Sendable {
    /// The 16 highest counters seen. A datagram that is older than all of them is rejected.
    private var highest: InlineArray<16, UInt64>
    private var minimumLag: Int64

    /// Accepts counters above `counter`, which is the sender's current value.
    init(after counter: UInt64, now: Instant) {
        (highest, minimumLag) = (InlineArray(repeating: counter), Self.lag(counter, now))
    }

    /// Resynchronizes after a challenge: rejects all counters up to `counter`, and takes its transit time as the new
    /// baseline.
    mutating func restart(after counter: UInt64, now: Instant) {
        for at in highest.indices { highest[at] = max(highest[at], counter) }
        minimumLag = Self.lag(counter, now)
    }

    /// Whether a datagram with this counter is certain not to have been seen.
    func isNew(_ counter: UInt64) -> Bool {
        counter > highest[lowest] && !highest.indices.contains { highest[$0] == counter }
    }

    /// The datagram's transit time in excess of the fastest one seen, in milliseconds.
    func delayMs(of counter: UInt64, now: Instant) -> UInt64 {
        UInt64(max(0, Self.lag(counter, now) &- minimumLag)) / 1_000
    }

    /// Records a counter as seen. Call it only if `isNew` returned true.
    mutating func note(_ counter: UInt64, now: Instant) {
        let at = lowest
        highest[at] = counter
        minimumLag = min(minimumLag, Self.lag(counter, now))
    }

    private var lowest: Int { highest.indices.min { highest[$0] < highest[$1] } ?? 0 }

    private static func lag(_ counter: UInt64, _ now: Instant) -> Int64 {
        Int64(truncatingIfNeeded: now.microseconds &- counter)
    }
}
