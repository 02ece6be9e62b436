import CRDT
import Gossip
import JSON
import Testing

@testable import Engine

private struct MemoryFiles: ArchiveFiles {
    var contents: [UInt64: [UInt8]] = [:]

    func list() -> [(number: UInt64, size: Int)] { contents.map { ($0.key, $0.value.count) } }
    func read(_ number: UInt64, from offset: Int, count: Int) -> [UInt8] {
        Array(contents[number, default: []].dropFirst(offset).prefix(count))
    }
    mutating func write(_ number: UInt64, _ bytes: [UInt8]) { contents[number] = bytes }
    mutating func remove(_ number: UInt64) { contents[number] = nil }
    mutating func quarantine(_ number: UInt64) { contents[number] = nil }
}

/// An archive whose events are numbered. The number is an event's hybrid time, and gives its id.
private struct ArchiveWorld {
    var files = MemoryFiles()
    var archive = Archive()
    var stored = EntrySet()

    static func id(_ number: UInt64) -> UUID { UUID(high: 0x4000, low: 1 << 63 | number) }

    static func blob(_ number: UInt64) -> BlobDigest { BlobDigest(bytes: Array(repeating: UInt8(number), count: 32)) }

    mutating func perform(_ work: ArchiveJob.Work) -> ArchiveResult.Outcome {
        archive.perform(ArchiveJob(ticket: 1, work, ArchiveContext(limitBytes: 1 << 30)), &files).outcome
    }

    /// Stores one segment, whose events are the first entries of a log, or `sequences`. `delay` is added to their times.
    mutating func store(
        _ numbers: [UInt64], of log: ReplicaID, bytes: Int, delay: UInt64 = 0, referring: Set<UInt64> = [],
        sequences: [UInt64]? = nil
    ) {
        var (encoded, entries) = ([UInt8](), EntrySet())
        for (at, number) in numbers.enumerated() {
            let sequence = sequences?[at] ?? UInt64(at + 1)
            entries.insert(log, sequence...sequence)
            let text = String(repeating: "x", count: bytes)
            let data = referring.contains(number) ? #"{"$blob":"\#(Self.blob(number))"}"# : #""\#(text)""#
            let json = Array(
                #"{"id":"\#(Self.id(number).text)","topic":"jobs","type":"t","source":"s","data":\#(data),"timestamp":"2026-01-01T00:00:00.000Z"}"#
                    .utf8)
            ArchivedEvent.encode(
                EntryName(log: log, sequence: sequence), time: number + delay, wallMs: 1, isCanonical: true,
                copies: [],
                json: json.span.bytes, into: &encoded)
        }
        stored.formUnion(entries)
        if case .failed(let reason) = perform(.store(entries, events: encoded)) { Issue.record("\(reason)") }
    }

    /// The numbers of all events, page by page; nil if a read has failed.
    mutating func replay() -> [UInt64]? {
        var (filter, numbers, next) = (Filter.everySEMPEvent, [UInt64](), HybridTimestamp?.none)
        filter.kind = .bus
        repeat {
            guard case .page(let page) = perform(.replay(stored, [filter], after: next)) else { return nil }
            numbers += page.events.map(\.time)
            next = page.next
        } while next != nil
        return numbers
    }
}

@Suite("The archive")
struct ArchiveTests {
    @Test("after a restart, one deleted event among many releases its blob, in one rewrite", arguments: [false, true])
    func releasedBlobs(isDropped: Bool) {
        var (world, context) = (ArchiveWorld(), ArchiveContext(limitBytes: 1 << 30))
        world.store(Array(1...50), of: ReplicaID(1), bytes: 1_000, referring: [1, 40])
        world.archive = Archive()
        /// The blobs of all segments; nil if the archive has not changed.
        func maintain() -> [BlobDigest]? {
            var archive = world.archive
            let result = archive.perform(ArchiveJob(ticket: 1, .maintain(scrubs: true), context), &world.files)
            world.archive = archive
            return result.contents?.blobs.values.flatMap { $0.map(\.digest) }
        }
        #expect(maintain() == [1, 40].map(ArchiveWorld.blob))
        if isDropped {
            context.dropped = EntrySet([(ReplicaID(1), 1, 1)])
        } else {
            var usage = RuleUsage()
            usage.deletedThrough = 1
            context.usage = context.rules.all.map { _ in usage }
        }
        #expect(maintain() == [ArchiveWorld.blob(40)])
        let files = world.files.contents
        _ = maintain()
        #expect(world.files.contents == files)
    }

    @Test("a blob is counted once for each place of its event, however often a place is reported")
    func countedBlobs() {
        var (places, store, blob) = (EventBlobs(), BlobStore(hasFiles: false, seed: 1), ArchiveWorld.blob(1))
        let kept = KeptBlob(digest: blob, keeper: .anonymous)
        places.add([kept], at: 7, .never, to: &store)
        for number: UInt64 in [1, 1, 2] { places.follow(segments: [number: [kept]], in: &store) }
        #expect(store.table[blob].references == 2)
        for _ in 0..<2 { places.release(7, from: &store) }
        #expect(store.table[blob].references == 1)
        places.follow(segments: [:], in: &store)
        #expect(store.table[blob].references == 0)
    }

    @Test("a replaced segment that a power loss has brought back is not read")
    func replacedSegment() {
        var world = ArchiveWorld()
        world.store(Array(1...4), of: ReplicaID(1), bytes: 10)
        let original = world.files.contents
        let small = ArchiveJob(ticket: 1, .maintain(scrubs: false), ArchiveContext(limitBytes: 1))
        _ = world.archive.perform(small, &world.files)
        #expect(world.replay() == [])
        world.files.contents.merge(original) { $1 }
        world.archive = Archive()
        #expect(world.replay() == [])
        #expect(original.keys.allSatisfy { world.files.contents[$0] == nil })
    }

    @Test(
        "the pages of a backlog cover each requested entry once, and have all events among the entries that they cover")
    func backlogPages() throws {
        var (world, filter) = (ArchiveWorld(), Filter.everySEMPEvent)
        filter.kind = .bus
        world.store(Array(1...3_000), of: ReplicaID(1), bytes: 700)
        var (wanted, found) = (EntrySet([(ReplicaID(1), 7, 7), (ReplicaID(1), 500, 3_000)]), [UInt64]())
        for _ in 0..<10 where !wanted.isEmpty {
            guard case .backlog(let page) = world.perform(.backlog(wanted, filter)) else { break }
            #expect(page.covered.count == page.events.count && page.covered.subtracting(wanted).isEmpty)
            #expect(page.events.count < 2_000)
            found += page.events.map(\.name.sequence)
            wanted = wanted.subtracting(page.covered)
        }
        #expect(found == [7] + Array(500...3_000))
    }

    @Test("The pages of a backlog are in log order if segments interleave", arguments: [1, 50, 2_500] as [UInt64])
    func interleavedBacklog(run: UInt64) {
        var (world, filter) = (ArchiveWorld(), Filter.everySEMPEvent)
        filter.kind = .bus
        let all: [UInt64] = Array(1...6_000)
        for half in [0, 1] as [UInt64] {
            let numbers = all.filter { ($0 / run) % 2 == half }
            world.store(numbers, of: ReplicaID(1), bytes: 700, sequences: numbers)
        }
        var (wanted, found) = (EntrySet([(ReplicaID(1), 1, 6_000)]), [UInt64]())
        for _ in 0..<20 where !wanted.isEmpty {
            guard case .backlog(let page) = world.perform(.backlog(wanted, filter)) else { break }
            #expect(page.covered.count == page.events.count)
            #expect(page.events.count < 2_000)
            found += page.events.map(\.name.sequence)
            wanted = wanted.subtracting(page.covered)
        }
        #expect(found == all)
    }

    @Test("A replay merges overlapping segments in stamp order, also after a restart", arguments: [1, 700, 5_000])
    func replay(bytes: Int) {
        var world = ArchiveWorld()
        // Thirty segments, of which each three overlap.
        for at in UInt64(0)..<30 {
            let start = at / 3 * 90
            world.store(
                Array(stride(from: start + at % 3 + 1, through: start + 90, by: 3)), of: ReplicaID(at + 1), bytes: bytes
            )
        }
        #expect(world.replay() == Array(1...900))
        world.archive = Archive()
        #expect(world.replay() == Array(1...900))
    }

    @Test("A search by id finds exactly that event")
    func search() {
        var world = ArchiveWorld()
        world.store(Array(1...300), of: ReplicaID(1), bytes: 700)
        for number in [UInt64(1), 150, 300, 301] {
            let query = ArchiveQuery(.ids([ArchiveWorld.id(number)]), before: nil, most: 5)
            guard case .page(let page) = world.perform(.search(query)) else {
                Issue.record("the search has failed")
                return
            }
            #expect(page.events.map(\.time) == (number > 300 ? [] : [number]))
        }
    }

    @Test(
        "A search returns the older of two copies in a full page, and both events of an id that was used again",
        arguments: [false, true])
    func copies(isReused: Bool) {
        let delay: UInt64 = isReused ? (EventIndex.sameEventMs + 1) << 16 : 1
        let expected: [UInt64] = isReused ? [delay + 40, delay + 30, 40] : [40, 30, 20]
        var world = ArchiveWorld()
        // Each event has a block of its own.
        world.store([10, 20, 30, 40], of: ReplicaID(1), bytes: 70_000)
        world.store([30, 40], of: ReplicaID(2), bytes: 70_000, delay: delay)
        let query = ArchiveQuery(.address(.bus, Array("jobs".utf8)), before: nil, most: 3)
        guard case .page(let page) = world.perform(.search(query)) else {
            Issue.record("the search has failed")
            return
        }
        #expect(page.events.map(\.time) == expected)
    }

    @Test("A search omits a copy whose original is beyond the page, and a copy does not extend the window")
    func copiesBeyondPage() {
        let step: UInt64 = (EventIndex.sameEventMs * 3 / 4) << 16
        var world = ArchiveWorld()
        world.store([10, 20, 30, 40], of: ReplicaID(1), bytes: 70_000)
        world.store([10], of: ReplicaID(2), bytes: 10, delay: step)
        world.store([10], of: ReplicaID(3), bytes: 10, delay: 2 * step)
        let expected: [UInt64] = [2 * step + 10, 40, 30, 20, 10]
        for most in 1...5 {
            let query = ArchiveQuery(.address(.bus, Array("jobs".utf8)), before: nil, most: most)
            guard case .page(let page) = world.perform(.search(query)) else {
                Issue.record("the search has failed")
                return
            }
            #expect(page.events.map(\.time) == Array(expected.prefix(most)))
        }
    }

    @Test(
        "A replay lists a copy outside the requested entries, unless the id was used again", arguments: [false, true])
    func replayedCopies(isReused: Bool) {
        var (world, filter) = (ArchiveWorld(), Filter.everySEMPEvent)
        filter.kind = .bus
        world.store([10, 20], of: ReplicaID(1), bytes: 10)
        world.store([20], of: ReplicaID(2), bytes: 10, delay: isReused ? (EventIndex.sameEventMs + 1) << 16 : 1)
        let wanted = EntrySet([(ReplicaID(1), 1, 2)])
        guard case .page(let page) = world.perform(.replay(wanted, [filter], after: nil)) else {
            Issue.record("the replay has failed")
            return
        }
        let expected: [[EntryName]] = [[], isReused ? [] : [EntryName(log: ReplicaID(2), sequence: 1)]]
        #expect(page.events.map(\.copies) == expected)
    }

    @Test("After any damaged byte, a replay is complete or the damage is reported")
    func damage() throws {
        var intact = ArchiveWorld()
        intact.store(Array(1...4), of: ReplicaID(1), bytes: 10)
        let (number, bytes) = try #require(intact.files.contents.first)
        for at in bytes.indices {
            var world = intact
            world.files.contents[number]?[at] ^= 0x10
            world.archive = Archive()
            let numbers = world.replay()
            #expect(
                numbers == Array(1...4) || world.archive.contents.damagedSegments == 1 && numbers ?? [] == [],
                "byte \(at)")
        }
    }

    @Test("Storing events again replaces their damaged copies")
    func storeOverDamage() throws {
        var intact = ArchiveWorld()
        intact.store(Array(1...4), of: ReplicaID(1), bytes: 10)
        let (number, bytes) = try #require(intact.files.contents.first)
        for at in bytes.indices {
            var world = intact
            world.files.contents[number]?[at] ^= 0x10
            world.archive = Archive()
            world.store(Array(1...4), of: ReplicaID(1), bytes: 10)
            let numbers = world.replay()
            #expect(numbers == [1, 2, 3, 4], "byte \(at)")
        }
    }

    @Test("After a restart, entries count as verified only once a store has checked their segment")
    func verifiedAfterRestart() {
        var world = ArchiveWorld()
        world.store(Array(1...4), of: ReplicaID(1), bytes: 10)
        #expect(world.archive.contents.verified.count == 4)
        world.archive = Archive()
        _ = world.perform(.maintain(scrubs: false))
        #expect(world.archive.contents.covered.count == 4)
        #expect(world.archive.contents.verified.isEmpty)
        world.store(Array(1...4), of: ReplicaID(1), bytes: 10)
        #expect(world.archive.contents.verified.count == 4)
    }

    @Test("A set of entries behaves like a set of numbers", arguments: UInt64(1)...5)
    func entrySet(seed: UInt64) {
        var (rng, set, model, log) = (SeededRandom(seed: seed), EntrySet(), Set<UInt64>(), ReplicaID(1))
        for _ in 0..<200 {
            let first = rng.next() % 60 + 1
            let range = first...first + rng.next() % 6
            let other = EntrySet([(log, range.lowerBound, range.upperBound)])
            #expect(set.intersects(other) == !model.isDisjoint(with: range))
            #expect(set.intersection(other).count == model.intersection(range).count)
            if rng.next() % 2 == 0 {
                set.formUnion(other)
                model.formUnion(range)
            } else {
                set = set.subtracting(other)
                model.subtract(range)
            }
            #expect(set.list.flatMap { $0.from...$0.to } == model.sorted())
            #expect(
                zip(set.list, set.list.dropFirst()).allSatisfy { $0.to + 1 < $1.from }, "adjacent ranges are joined")
        }
    }
}
