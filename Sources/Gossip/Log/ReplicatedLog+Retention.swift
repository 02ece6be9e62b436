extension ReplicatedLog {
    /// Limits on the entries that are kept. Entries are dropped a whole block (`Slab`) at a time and only between
    /// inputs, so the logs can briefly exceed the limits. The newest block is never dropped.
    package struct Retention: Equatable, Sendable {
        package var bytes: Int
        package var entries: Int
        package var ageMs: UInt64
        /// How long the sequence number and timestamp of an entry are kept, even if retention has dropped its body.
        /// This is the deduplication window for event ids, which the API guarantees to be 10 minutes.
        package var memoryMs: UInt64 = 600_000
        /// The maximum number of dropped entries whose sequence number and timestamp are kept for deduplication.
        package var remembered = 1 << 20

        package init(bytes: Int = 1 << 30, entries: Int = .max, ageMs: UInt64 = .max) {
            self.bytes = bytes
            self.entries = entries
            self.ageMs = ageMs
        }
    }
}
