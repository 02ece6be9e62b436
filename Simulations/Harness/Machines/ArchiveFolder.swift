import Engine
import Gossip

/// The folder `history` of a virtual disk.
///
/// A write is atomic, and syncs the folder. A removal is not synced, so a power loss may undo it until the next write.
/// The folder has its own random generator, so that an archive does not change the behaviour of the other files.
struct ArchiveFolder: Sendable {
    private(set) var segments: [UInt64: [UInt8]] = [:]
    /// Removed segments whose removal is not synced yet.
    private var removed: [UInt64: [UInt8]] = [:]
    /// The segments in which bits were flipped, including those that were removed since.
    var flipped: Set<UInt64> = []
    /// The percentage of reads and writes that fail.
    var failurePercent: UInt64 = 0
    /// The space for the next file.
    var freeBytes = Int.max
    var rng: SeededRandom

    init(rng: SeededRandom) { self.rng = rng }

    var usedBytes: Int { segments.values.reduce(0) { $0 + $1.count } }

    var hasFlippedBits: Bool { flipped.contains { segments[$0] != nil } }

    /// Makes all removals permanent.
    mutating func sync() { removed = [:] }

    mutating func losePower() {
        for number in removed.keys.sorted() where rng.below(2) == 0 { segments[number] = removed[number] }
        removed = [:]
    }

    /// Replaces all files.
    mutating func replace(with files: [UInt64: [UInt8]]) { (segments, removed) = (files, [:]) }

    /// Flips a bit at an offset in the concatenation of all segments, and returns a description of the place.
    @discardableResult
    mutating func flip(at offset: Int, bit: UInt8) -> String {
        var at = offset
        for number in segments.keys.sorted() {
            let size = segments[number]!.count
            if at < size {
                segments[number]![at] ^= 1 << bit
                flipped.insert(number)
                return "bit \(bit) of byte \(at) of \(size) in history/\(Archive.fileName(number))"
            }
            at -= size
        }
        preconditionFailure("the offset \(offset) is beyond the last segment")
    }

    /// Flips random bits, unless the folder is empty.
    mutating func flipBits(_ count: Int) {
        let total = UInt64(usedBytes)
        for _ in 0..<(total > 0 ? count : 0) {
            let (at, bit) = (Int(rng.below(total)), UInt8(rng.below(8)))
            flip(at: at, bit: bit)
        }
    }

    /// Deletes a random segment, unless the folder is empty.
    mutating func loseFile() {
        let numbers = segments.keys.sorted()
        guard !numbers.isEmpty else { return }
        let number = numbers[Int(rng.below(UInt64(numbers.count)))]
        segments[number] = nil
    }

    private mutating func failAtRandom() throws(StoreError) {
        guard failurePercent > 0, rng.below(100) < failurePercent else { return }
        throw StoreError(.unreadable, "Input/output error (EIO)")
    }
}

extension ArchiveFolder: ArchiveFiles {
    mutating func list() throws(StoreError) -> [(number: UInt64, size: Int)] {
        try failAtRandom()
        return segments.sorted { $0.key < $1.key }.map { (number: $0.key, size: $0.value.count) }
    }

    mutating func read(_ number: UInt64, from offset: Int, count: Int) throws(StoreError) -> [UInt8] {
        try failAtRandom()
        return Array((segments[number] ?? []).dropFirst(offset).prefix(count))
    }

    mutating func write(_ number: UInt64, _ bytes: [UInt8]) throws(StoreError) {
        guard bytes.count <= freeBytes else { throw StoreError(.unreadable, "No space left on device (ENOSPC)") }
        try failAtRandom()
        segments[number] = bytes
        flipped.remove(number)
        // The sync of the folder can fail after the file has got its name.
        try failAtRandom()
        sync()
    }

    mutating func remove(_ number: UInt64) {
        if let bytes = segments.removeValue(forKey: number) { removed[number] = bytes }
    }

    mutating func quarantine(_ number: UInt64) { segments[number] = nil }
}
