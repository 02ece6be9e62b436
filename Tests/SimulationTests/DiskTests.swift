import Gossip
import Soak
import Testing

@testable import Engine
@testable import Simulate

/// Issues disk jobs as a node would, and completes them on request.
private final class DiskDriver {
    var disk: Disk

    init(seed: UInt64) { disk = Disk(rng: SeededRandom(seed: seed)) }
    init(like other: DiskDriver) { disk = other.disk }

    /// Completes all queued jobs and returns their results.
    @discardableResult func settle() -> [DiskResult] {
        var responses: [DiskResult] = []
        while disk.isBusy || disk.begin(at: 0) != nil { responses.append(disk.complete()) }
        return responses
    }

    @discardableResult func carryOut(_ jobs: DiskJob...) -> [DiskResult] {
        for job in jobs { disk.take(job) }
        return settle()
    }

    func begin(_ jobs: DiskJob...) {
        for job in jobs { disk.take(job) }
        _ = disk.begin(at: 0)
    }

    func files() throws -> [DataFile] { try disk.files() }
    func size(of file: DataFile) throws -> UInt64 { try disk.size(of: file) }
    func part(_ file: DataFile, from offset: UInt64, count: Int) throws -> [UInt8] {
        try disk.read(file, from: offset, count: count)
    }
    func quarantine(_ file: DataFile) throws { try disk.quarantine(file) }
    func flipBits(_ count: Int) -> Bool { disk.flipBits(count) }
    func loseFile() -> DataFile? { disk.loseFile() }

    /// The content of a file as a starting node would read it; nil if it does not exist.
    func read(_ file: DataFile, count: Int = 1 << 20) -> [UInt8]? {
        guard let files = try? disk.files(), files.contains(file) else { return nil }
        return try? disk.read(file, from: 0, count: count)
    }
}

private func bytes(_ value: UInt8, _ count: Int) -> [UInt8] { [UInt8](repeating: value, count: count) }

extension DiskResult {
    fileprivate var word: String {
        switch self {
        case .committed(true): "committed"
        case .committed(false): "short"
        case .full: "full"
        case .room(let hasCapacity): "room \(hasCapacity)"
        case .snapshotSaved(let number): "saved \(number)"
        case .snapshotLost(let number, _): "lost \(number)"
        case .failed: "failed"
        case .measured, .fileMissing: "\(self)"
        }
    }
}

@Suite("A simulated disk guarantees only synced data")
struct DiskTests {
    @Test("Synced data survives a power loss byte for byte, regardless of pending writes")
    func synced() {
        for seed in 1...200 as ClosedRange<UInt64> {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 100)), .commit(bytes(2, 900)))
            driver.begin(.commit(bytes(3, 3_000)), .remove([.segment(1)]))
            driver.disk.losePower()
            driver.disk.mount()
            let found = driver.read(.segment(1)) ?? []
            #expect(Array(found.prefix(1_000)) == bytes(1, 100) + bytes(2, 900))
        }
    }

    @Test("Any subset of the unsynced sectors may survive: none, all and some all occur")
    func torn() {
        var seen: Set<String> = []
        for seed in 1...300 as ClosedRange<UInt64> {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 100)))
            driver.begin(.commit(bytes(3, 5_000)))
            driver.disk.losePower()
            driver.disk.mount()
            let found = Array(((driver.read(.segment(1)) ?? []) + bytes(0, 6_000)).dropFirst(100).prefix(5_000))
            // Sectors are aligned to the file, not to the commit.
            for start in stride(from: 512, to: 5_100, by: 512) {
                let sector = found[max(0, start - 100)..<min(5_000, start + 412)]
                #expect(Set(sector).count == 1, "a sector survives completely or not at all")
            }
            #expect(found.allSatisfy { $0 == 3 || $0 == 0 })
            let there = found.count { $0 == 3 }
            seen.insert(there == 0 ? "none" : there == 5_000 ? "all" : "some")
            // A hole before surviving data shows that more than a truncation has happened.
            if let first = found.firstIndex(of: 0), found[first...].contains(3) { seen.insert("hole") }
        }
        #expect(seen == ["none", "all", "some", "hole"])
    }

    @Test("After kill -9 any prefix of the running commit survives, and none of the commits queued after it")
    func killed() {
        var lengths: Set<Int> = []
        for seed in 1...300 as ClosedRange<UInt64> {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 100)))
            driver.begin(.commit(bytes(3, 40)), .commit(bytes(4, 40)))
            driver.disk.kill()
            driver.disk.mount()
            let found = driver.read(.segment(1), count: 1_000) ?? []
            #expect(!found.contains(4))
            let there = found.count { $0 == 3 }
            #expect(Array(found[100..<100 + there]) == bytes(3, there))
            lengths.insert(there)
        }
        #expect(lengths.contains(0) && lengths.contains(40) && lengths.count > 30)
    }

    @Test("A killed process's writes are only in the cache, so a power loss before the next start loses them")
    func cache() {
        var survived = 0
        for seed in 1...Soak.share(15, of: 100) as ClosedRange<UInt64> {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 512)))
            driver.begin(.commit(bytes(3, 4_096)))
            driver.disk.kill()
            let mounted = DiskDriver(like: driver)
            mounted.disk.mount()
            let written = mounted.read(.segment(1)) ?? []
            mounted.disk.losePower()
            #expect(
                mounted.read(.segment(1))?.count { $0 == 3 } == written.count { $0 == 3 }, "mounting syncs the cache")
            driver.disk.losePower()
            if driver.read(.segment(1))?.count(where: { $0 == 3 }) == written.count(where: { $0 == 3 }) {
                survived += 1
            }
        }
        #expect(0 < survived && survived < Soak.share(15, of: 100))
    }

    @Test("An unsynced segment may or may not survive, and a snapshot survives entirely or not at all")
    func names() {
        var segments: Set<Bool> = []
        var snapshots: Set<Bool> = []
        for seed in 1...200 as ClosedRange<UInt64> {
            for isPower in [false, true] {
                let driver = DiskDriver(seed: seed)
                driver.carryOut(.segment(1, bytes(1, 100)))
                let other = DiskDriver(like: driver)
                driver.begin(.segment(2, bytes(2, 2_000)))
                other.begin(.snapshot(1, bytes(5, 700)), .snapshot(1, bytes(6, 700)), .finishSnapshot(1))
                if isPower {
                    driver.disk.losePower()
                    other.disk.losePower()
                } else {
                    driver.disk.kill()
                    other.disk.kill()
                }
                segments.insert(driver.read(.segment(2)) != nil)
                let snapshot = other.read(.snapshot(1))
                snapshots.insert(snapshot != nil)
                #expect(snapshot == nil || snapshot == bytes(5, 700) + bytes(6, 700))
                #expect(driver.read(.segment(1))?.first == 1)
            }
        }
        #expect(segments == [false, true] && snapshots == [false, true])
    }

    @Test("A removed file may come back after a power loss, until its directory was synced")
    func removals() {
        func isBack(_ seed: UInt64, synced: Bool) -> Bool {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 100)), .segment(2, bytes(2, 100)), .remove([.segment(1)]))
            #expect(driver.read(.segment(1)) == nil)
            if synced { driver.carryOut(.segment(3, bytes(3, 100))) }
            driver.disk.losePower()
            return driver.read(.segment(1)) != nil
        }
        let seeds = 1...100 as ClosedRange<UInt64>
        #expect(Set(seeds.map { isBack($0, synced: false) }) == [false, true])
        #expect(Set(seeds.map { isBack($0, synced: true) }) == [false])
    }

    @Test("Zeros follow the end of a segment, and files are read in pieces")
    func zeros() throws {
        let driver = DiskDriver(seed: 5)
        driver.carryOut(.segment(7, bytes(7, 10)))
        let size = try driver.size(of: .segment(7))
        #expect(size >= UInt64(10 + driver.disk.reserveBytes))
        #expect(try driver.part(.segment(7), from: 8, count: 4) == [7, 7, 0, 0])
        #expect(try driver.part(.segment(7), from: size - 2, count: 4) == [0, 0])
        #expect(try driver.part(.segment(7), from: size + 9, count: 4) == [])
        #expect(throws: StoreError.self) { try driver.size(of: .segment(8)) }
        #expect(throws: StoreError.self) { try driver.quarantine(.snapshot(7)) }
        try driver.quarantine(.segment(7))
        try driver.quarantine(.segment(7))
        #expect(driver.disk.quarantined == [.segment(7)])
    }

    @Test("A full disk is reported while pending writes still fit, then refuses writes until it has space again")
    func full() {
        for seed in 1...20 as ClosedRange<UInt64> {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 100)))
            driver.disk.capacity = driver.disk.usedBytes
            var words: [String] = []
            var written = 100
            while words.last != "full", words.count < 1_000 {
                words += driver.carryOut(.commit(bytes(2, 5_000))).map(\.word)
                if words.last != "full" { written += 5_000 }
            }
            let firstShort = words.firstIndex(of: "short") ?? words.count
            #expect(
                words.count < 1_000 && firstShort < words.count - 1,
                "low space is reported before the disk is full: \(words)")
            #expect(!words[firstShort...].contains("committed"))
            #expect(driver.read(.segment(1))?.count { $0 != 0 } == written, "a commit that does not fit leaves no data")
            #expect(driver.carryOut(.segment(2, bytes(9, 1 << 17)), .probeSpace).map(\.word) == ["full", "room false"])
            #expect(driver.read(.segment(2)) == nil)
            let snapshot = driver.carryOut(.snapshot(1, bytes(8, 1 << 17)), .finishSnapshot(1)).map(\.word)
            #expect(snapshot == ["lost 1"] && driver.read(.snapshot(1)) == nil)
            driver.disk.capacity = nil
            #expect(driver.carryOut(.probeSpace, .commit(bytes(2, 500))).map(\.word) == ["room true", "committed"])
            #expect(driver.carryOut(.snapshot(1, bytes(8, 9)), .finishSnapshot(1)).map(\.word) == ["saved 1"])
        }
    }

    @Test("A removed file and a dropped snapshot free their space")
    func room() {
        let driver = DiskDriver(seed: 3)
        driver.carryOut(.segment(1, bytes(1, 100_000)), .segment(2, bytes(1, 100)))
        driver.carryOut(.snapshot(2, bytes(1, 50_000)))
        let before = driver.disk.usedBytes
        driver.carryOut(.dropSnapshot(2))
        #expect(driver.disk.usedBytes == before - 50_000)
        driver.carryOut(.remove([.segment(1)]))
        #expect(driver.disk.usedBytes <= before - 150_000)
    }

    @Test("A failed sync is reported once, and keeps the data that was synced before")
    func failing() {
        for seed in 1...50 as ClosedRange<UInt64> {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 100)), .commit(bytes(2, 100)))
            driver.disk.isFailing = true
            #expect(driver.carryOut(.commit(bytes(3, 5_000)), .commit(bytes(4, 10))).map(\.word) == ["failed"])
            driver.disk.mount()
            let found = driver.read(.segment(1)) ?? []
            #expect(Array(found.prefix(200)) == bytes(1, 100) + bytes(2, 100) && !found.contains(4))
            #expect(driver.carryOut(.segment(2, bytes(1, 10))).map(\.word) == ["committed"])
        }
    }

    @Test("The requested number of bits flip at any position; a lost file is gone, and a wiped disk is empty")
    func markDamaged() throws {
        var places: Set<Int> = []
        for seed in 1...Soak.share(10, of: 200) as ClosedRange<UInt64> {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(0, 300)), .snapshot(1, bytes(0, 300)), .finishSnapshot(1))
            let before = try driver.size(of: .segment(1))
            #expect(driver.flipBits(1))
            let flipped = [DataFile.segment(1), .snapshot(1)].flatMap { driver.read($0) ?? [] }.enumerated()
                .filter { $0.element != 0 }
            #expect(flipped.count == 1 && flipped[0].element.nonzeroBitCount == 1)
            #expect(try driver.size(of: .segment(1)) == before, "the length stays")
            places.insert(flipped[0].offset)
            let gone = try #require(driver.loseFile())
            #expect(try driver.files() == [.segment(1), .snapshot(1)].filter { $0 != gone })
            driver.disk.wipe()
            #expect(try driver.files().isEmpty)
            #expect(!driver.flipBits(1) && driver.loseFile() == nil)
        }
        #expect(places.count > Soak.share(5, of: 100))
    }

    @Test("A copy holds the state after a power loss at that moment, and is independent of the original")
    func images() {
        let driver = DiskDriver(seed: 9)
        driver.carryOut(.segment(1, bytes(1, 100)))
        driver.begin(.commit(bytes(2, 100)))
        let image = driver.disk.image()
        driver.settle()
        driver.carryOut(.commit(bytes(3, 100)), .segment(2, bytes(4, 10)))
        driver.disk.kill()
        driver.disk.adopt(image)
        driver.disk.mount()
        let found = driver.read(.segment(1)) ?? []
        #expect(found.count { $0 == 1 } == 100 && !found.contains(3))
        #expect(driver.read(.segment(2)) == nil)
    }

    @Test("The same seed gives the same result")
    func decided() {
        func scenario(_ seed: UInt64) -> [UInt8] {
            let driver = DiskDriver(seed: seed)
            driver.carryOut(.segment(1, bytes(1, 100)), .commit(bytes(2, 3_000)))
            driver.begin(.commit(bytes(3, 9_000)))
            driver.disk.losePower()
            _ = driver.flipBits(3)
            return (driver.read(.segment(1)) ?? []) + [UInt8(driver.disk.syncs)]
        }
        #expect((1...20).allSatisfy { scenario($0) == scenario($0) })
        #expect(Set((1...20).map { scenario($0) }).count > 10)
    }
}
