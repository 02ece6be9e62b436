@testable import Engine
import Glibc
import Gossip

@testable import Server

/// An in-memory disk that injects faults: failed, partial and interrupted calls, limited capacity, and power failures.
///
/// Synced bytes survive a power failure. Otherwise, each 512-byte sector may be in any state that it had since the last
/// sync, each file may have any of its lengths, and each change of a name may or may not have happened. A failed sync
/// loses some bytes, and the next sync does not report it (Rebello et al., "Can Applications Recover from fsync
/// Failures?", ATC 2020).
final class FaultyDisk: FileCalls, @unchecked Sendable {
    static let sector = 512

    enum Fault: Equatable {
        case fails(Int32)
        case losesPower
    }

    /// Bytes that were written, or zeros that were cut off.
    private struct Change {
        let offset: Int
        let bytes: [UInt8]
    }

    private final class Inode {
        var cached: [UInt8] = []
        var durable: [UInt8] = []
        /// Since the last sync, in order.
        var changes: [Change] = []
        var lengths: [Int] = []
        var opened = 0
        var linked = 0
    }

    private enum NameChange {
        case made(String, Inode)
        case moved(String, String, Inode)
        case removed(String)
    }

    private var names: [String: Inode] = [:]
    private var durableNames: [String: Inode] = [:]
    private var nameChanges: [NameChange] = []
    private var open: [Int32: Inode] = [:]
    private var nextDescriptor: Int32 = 100
    private var rng: SeededRandom
    private(set) var hasPower = true

    /// How many calls were made. `close` and `freeBytes` do not count, since nothing depends on them.
    private(set) var calls = 0
    /// The faults to inject, keyed by the zero-based number of the call.
    var faults: [Int: Fault] = [:]
    /// On average, one in `nuisance` calls is interrupted or partial; 0 for none.
    var nuisance: UInt64 = 0
    /// The size of the disk in bytes.
    var capacity = Int.max
    /// Whether the file system can reserve space.
    var canReserve = true

    init(seed: UInt64 = 1) { rng = SeededRandom(seed: seed) }

    /// The names of all files.
    var fileNames: [String] { names.keys.sorted() }

    /// The bytes of a file, synced or not; nil if there is none.
    func bytes(of name: String) -> [UInt8]? { names[name]?.cached }

    /// Changes the bytes of a file in the cache and on the disk, like bit rot.
    func rot(_ name: String, _ change: (inout [UInt8]) -> Void) {
        guard let inode = names[name] else { return }
        change(&inode.cached)
        inode.durable = inode.cached
    }

    // MARK: - Calls

    func create(_ name: String) throws(SystemCode) -> Int32 {
        try enter()
        guard names[name] == nil else { throw SystemCode(number: EEXIST) }
        guard used < capacity else { throw SystemCode(number: ENOSPC) }
        let inode = Inode()
        inode.linked = 1
        inode.opened = 1
        names[name] = inode
        nameChanges.append(.made(name, inode))
        nextDescriptor += 1
        open[nextDescriptor] = inode
        return nextDescriptor
    }

    func write(_ file: Int32, _ bytes: RawSpan, at offset: Int) throws(SystemCode) -> Int {
        try enter()
        guard bytes.byteCount > 0, let inode = open[file] else { throw SystemCode(number: EBADF) }
        var count = bytes.byteCount
        if nuisance > 0, rng.below(nuisance) == 0 { count = Int(rng.below(UInt64(count))) + 1 }
        let growth = max(0, offset + count - inode.cached.count)
        let room = min(growth, max(0, capacity - used))
        count -= growth - room
        guard count > 0 else { throw SystemCode(number: ENOSPC) }
        let part = bytes.extracting(first: count).withUnsafeBytes { Array($0) }
        change(inode, at: offset, part)
        return count
    }

    func reserve(_ file: Int32, from offset: Int, count: Int) throws(SystemCode) {
        try enter()
        guard canReserve else { throw SystemCode(number: EOPNOTSUPP) }
        guard let inode = open[file] else { throw SystemCode(number: EBADF) }
        let growth = max(0, offset + count - inode.cached.count)
        let room = min(growth, max(0, capacity - used))
        // Some file systems reserve a part before they fail.
        setLength(inode, inode.cached.count + room)
        if room < growth { throw SystemCode(number: ENOSPC) }
    }

    func truncate(_ file: Int32, to count: Int) throws(SystemCode) {
        try enter()
        guard let inode = open[file] else { throw SystemCode(number: EBADF) }
        setLength(inode, count)
    }

    func sync(_ file: Int32) throws(SystemCode) {
        guard let inode = open[file] else { throw SystemCode(number: EBADF) }
        do throws(SystemCode) {
            try enter()
        } catch {
            if hasPower, error.number != EINTR { forgetSome(inode) }
            throw error
        }
        settle(inode) { _, count in count }
        inode.durable = Self.resized(inode.durable, inode.cached.count)
        inode.lengths = []
    }

    func syncDirectory() throws(SystemCode) {
        try enter()
        durableNames = names
        nameChanges = []
    }

    func rename(_ old: String, to new: String) throws(SystemCode) {
        try enter()
        guard let inode = names.removeValue(forKey: old) else { throw SystemCode(number: ENOENT) }
        names[new]?.linked -= 1
        names[new] = inode
        nameChanges.append(.moved(old, new, inode))
    }

    func remove(_ name: String) throws(SystemCode) {
        try enter()
        guard let inode = names.removeValue(forKey: name) else { throw SystemCode(number: ENOENT) }
        inode.linked -= 1
        nameChanges.append(.removed(name))
    }

    func resync(_ name: String) throws(SystemCode) {
        guard let inode = names[name] else { throw SystemCode(number: ENOENT) }
        nextDescriptor += 1
        let file = nextDescriptor
        open[file] = inode
        defer { close(file) }
        try sync(file)
        inode.cached = inode.durable
    }

    func close(_ file: Int32) { open.removeValue(forKey: file)?.opened -= 1 }

    func freeBytes() throws(SystemCode) -> Int { max(0, capacity - used) }

    func usedBytes() -> Int? { used }

    /// Counts a call, and makes it fail if a test wants that.
    private func enter() throws(SystemCode) {
        guard hasPower else { throw SystemCode(number: EIO) }
        defer { calls += 1 }
        switch faults[calls] {
        case .fails(let number): throw SystemCode(number: number)
        case .losesPower:
            hasPower = false
            throw SystemCode(number: EIO)
        case nil: if nuisance > 0, rng.below(nuisance) == 0 { throw SystemCode(number: EINTR) }
        }
    }

    // MARK: - Power

    /// The power fails and comes back: all files are closed, and some of the unsynced changes are lost.
    func restart() {
        // All changes, none, or some of them survive, with equal probability for the extremes.
        let mood = rng.below(4)
        func survives() -> Bool { mood == 0 ? false : mood == 1 ? true : rng.below(2) == 0 }
        for change in nameChanges where survives() {
            switch change {
            case .made(let name, let inode): durableNames[name] = inode
            case .moved(let old, let new, let inode):
                if durableNames[old] === inode { durableNames[old] = nil }
                durableNames[new] = inode
            case .removed(let name): durableNames[name] = nil
            }
        }
        nameChanges = []
        for inode in durableNames.values {
            let length =
                inode.lengths.isEmpty || !survives()
                ? inode.durable.count : inode.lengths[Int(rng.below(UInt64(inode.lengths.count)))]
            settle(inode) { _, count in mood == 0 ? 0 : mood == 1 ? count : Int(rng.below(UInt64(count + 1))) }
            inode.durable = Self.resized(inode.durable, length)
            inode.lengths = []
            inode.cached = inode.durable
            inode.opened = 0
            inode.linked = 1
        }
        names = durableNames
        open = [:]
        faults = [:]
        hasPower = true
    }

    /// Simulates a failed sync: only some sectors reach the disk, but the kernel marks all of them clean.
    private func forgetSome(_ inode: Inode) {
        let length = inode.durable.count
        settle(inode) { _, count in Int(rng.below(UInt64(count + 1))) }
        inode.durable = Self.resized(inode.durable, rng.below(2) == 0 ? length : inode.cached.count)
    }

    /// Applies some of the unsynced changes to each sector on the disk. `choose` gets the sector and the number of its
    /// changes.
    private func settle(_ inode: Inode, _ choose: (_ sector: Int, _ count: Int) -> Int) {
        var counts: [Int: Int] = [:]
        for change in inode.changes { for sector in Self.sectors(change) { counts[sector, default: 0] += 1 } }
        var left: [Int: Int] = [:]
        for sector in counts.keys.sorted() { left[sector] = choose(sector, counts[sector]!) }
        let longest = inode.changes.map { $0.offset + $0.bytes.count }.max() ?? 0
        if inode.durable.count < longest { inode.durable = Self.resized(inode.durable, longest) }
        for change in inode.changes {
            if change.bytes.count > 0, Self.sectors(change).allSatisfy({ (left[$0] ?? 0) > 0 }) {
                for sector in Self.sectors(change) { left[sector]! -= 1 }
                inode.durable.replaceSubrange(
                    change.offset..<(change.offset + change.bytes.count), with: change.bytes)
                continue
            }
            for sector in Self.sectors(change) where left[sector]! > 0 {
                left[sector]! -= 1
                let from = max(change.offset, sector * Self.sector)
                let to = min(change.offset + change.bytes.count, (sector + 1) * Self.sector)
                let part = change.bytes[(from - change.offset)..<(to - change.offset)]
                inode.durable.replaceSubrange(from..<to, with: part)
            }
        }
        inode.changes = []
    }

    private static func sectors(_ change: Change) -> ClosedRange<Int> {
        change.offset / sector...(change.offset + change.bytes.count - 1) / sector
    }

    // MARK: - Bytes

    private var used: Int {
        var seen: Set<ObjectIdentifier> = []
        var sum = 0
        for inode in Array(names.values) + Array(open.values) where seen.insert(ObjectIdentifier(inode)).inserted {
            sum += inode.cached.count
        }
        return sum
    }

    private func change(_ inode: Inode, at offset: Int, _ bytes: [UInt8]) {
        if inode.cached.count < offset + bytes.count { setLength(inode, offset + bytes.count) }
        inode.cached.replaceSubrange(offset..<(offset + bytes.count), with: bytes)
        inode.changes.append(Change(offset: offset, bytes: bytes))
    }

    private func setLength(_ inode: Inode, _ length: Int) {
        let before = inode.cached.count
        guard length != before else { return }
        if length < before {
            // Bytes that were cut off read as zeros if the file grows again.
            let zeros = [UInt8](repeating: 0, count: before - length)
            inode.changes.append(Change(offset: length, bytes: zeros))
        }
        inode.cached = Self.resized(inode.cached, length)
        inode.lengths.append(length)
    }

    private static func resized(_ bytes: [UInt8], _ count: Int) -> [UInt8] {
        bytes.count >= count ? Array(bytes[..<count]) : bytes + [UInt8](repeating: 0, count: count - bytes.count)
    }
}

/// The files of a faulty disk, for a starting node.
struct FaultyDirectory: DataDirectory {
    let disk: FaultyDisk
    private(set) var quarantined: [DataFile] = []

    init(_ disk: FaultyDisk) { self.disk = disk }

    func files() -> [DataFile] { disk.fileNames.compactMap { DataFile(name: $0) }.sorted() }

    func size(of file: DataFile) throws(StoreError) -> UInt64 { UInt64(try bytes(of: file).count) }

    func read(_ file: DataFile, from offset: UInt64, count: Int) throws(StoreError) -> [UInt8] {
        let bytes = try bytes(of: file)
        guard offset < bytes.count else { return [] }
        return Array(bytes[Int(offset)..<min(bytes.count, Int(offset) + count)])
    }

    mutating func quarantine(_ file: DataFile) { if !quarantined.contains(file) { quarantined.append(file) } }

    private func bytes(of file: DataFile) throws(StoreError) -> [UInt8] {
        guard let bytes = disk.bytes(of: file.name) else { throw StoreError(.unreadable, "\(file) is missing") }
        return bytes
    }
}
