/// The positions of bus events by the hash of their `trace_id`.
///
/// The record of a bus event in `EventIndex` has room for its correlation id only. Few events have a trace id as well, so
/// they are listed here instead of making every record larger.
struct TraceIndex: Sendable {
    /// In ascending order.
    private var positions: [UInt32: [Int]] = [:]
    private var hashes: [Int: UInt32] = [:]

    var isEmpty: Bool { hashes.isEmpty }

    subscript(hash: UInt32) -> [Int] { positions[hash] ?? [] }

    mutating func append(_ position: Int, hash: UInt32) {
        positions[hash, default: []].append(position)
        hashes[position] = hash
    }

    /// Positions that are not listed are ignored.
    mutating func remove(_ gone: some Sequence<Int>) {
        for hash in Set(gone.compactMap { hashes.removeValue(forKey: $0) }) {
            let left = self[hash].filter { hashes[$0] != nil }
            positions[hash] = left.isEmpty ? nil : left
        }
    }
}
