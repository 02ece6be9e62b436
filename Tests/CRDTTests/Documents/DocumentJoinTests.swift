import Soak
import Testing

@testable import CRDT

/// A write with its causal dependencies: the packed time up to which its writer had applied each log.
private struct Entry {
    let document: String
    let change: DocumentMap.Change
    let stamp: HybridTimestamp
    let causes: [ReplicaID: UInt64]

    /// The field that it writes; nil for the creation or removal of a document.
    var field: String? {
        switch change {
        case .set(let field, _), .unset(let field), .expire(let field, _): field
        case .create, .remove, .expireDocument, .expireFields: nil
        }
    }

    /// Returns whether this write supersedes `other` on a replica that keeps all tombstones.
    func replaces(_ other: Entry) -> Bool {
        guard document == other.document, stamp > other.stamp else { return false }
        if case .remove = change { return true }
        return field == other.field
    }
}

/// Documents with their causal context.
private struct Replica {
    var log: ReplicaID
    var map = DocumentMap()
    var applied: [ReplicaID: UInt64] = [:]

    init(_ log: UInt64) { self.log = ReplicaID(log) }

    @discardableResult
    mutating func write(_ document: String, _ change: DocumentMap.Change, ms: UInt64) throws -> Entry {
        let entry = Entry(document: document, change: change, stamp: stamp(ms, by: log.rawValue), causes: applied)
        try deliver(entry)
        return entry
    }

    /// Applies an entry, unless it was applied before or one of its causes is missing.
    mutating func deliver(_ entry: Entry) throws {
        guard !CausalContext(applied).covers(entry.stamp), entry.causes.allSatisfy({ applied[$0.key] ?? 0 >= $0.value })
        else { return }
        try Put(entry.document, [entry.change], entry.stamp).apply(to: &map)
        applied[entry.stamp.replica] = entry.stamp.time
    }

    /// Joins another replica's state. Without `usesContexts` it takes the union of the writes.
    @discardableResult
    mutating func join(
        _ other: Replica, chunkBytes: Int = 1, fieldsPerStep: Int = 1, usesContexts: Bool = true
    ) throws -> DocumentMap.Join {
        var join =
            usesContexts
            ? DocumentMap.Join(mine: CausalContext(applied), theirs: CausalContext(other.applied)) : DocumentMap.Join()
        for chunk in other.map.chunks(atMost: chunkBytes) { try map.merge(chunk: chunk.span.bytes, &join) }
        while !map.finish(&join, atMost: fieldsPerStep) {}
        applied.merge(other.applied, uniquingKeysWith: max)
        return join
    }

    mutating func collectTombstones() { map.collect(through: .max, atMost: .max) }
}

/// A random sequence of writes, deliveries and joins. Replicas collect tombstones at random times and are restored from
/// old backups.
private struct RandomHistory {
    enum Fault { case diverged, lost, resurrected }

    private static let documents = ["x", "y"]
    private static let steps: UInt64 = 80

    private var replicas: [Replica]
    private var backups: [Replica] = []
    private var entries: [Entry] = []
    private var random: SeededGenerator
    private let usesContexts: Bool

    /// Runs the history, then lets every replica join every other one.
    init(seed: UInt64, usesContexts: Bool) throws {
        (random, self.usesContexts) = (SeededGenerator(seed), usesContexts)
        replicas = (1...2 + seed % 3).map(Replica.init)
        for ms in 1..<Self.steps { try step(ms: ms) }
        for _ in 0..<2 {
            for i in replicas.indices {
                for other in replicas.indices.shuffled(using: &random) { try join(other, into: i) }
            }
        }
    }

    private mutating func step(ms: UInt64) throws {
        let i = Int.random(in: replicas.indices, using: &random)
        switch Int.random(in: 0..<13, using: &random) {
        case 0..<5:
            let field = Bool.random(using: &random) ? "a" : "b"
            let set = DocumentMap.Change.set(field: field, value: [UInt8(ms)])
            let change = [.create, .create, .remove, .unset(field: field), set, set, set].randomElement(using: &random)!
            entries.append(try replicas[i].write(Self.documents.randomElement(using: &random)!, change, ms: ms))
        case 5..<8:
            for entry in entries where Int.random(in: 0..<10, using: &random) < 7 { try replicas[i].deliver(entry) }
        case 8..<10: replicas[i].map.collect(through: .max, atMost: .random(in: 1...4, using: &random))
        case 10: try join(.random(in: replicas.indices, using: &random), into: i)
        case 11: backups.append(replicas[i])
        default:
            guard replicas.count < 6, var restored = backups.randomElement(using: &random) else { return }
            restored.log = ReplicaID(UInt64(replicas.count + 1))
            replicas.append(restored)
        }
    }

    private mutating func join(_ other: Int, into i: Int) throws {
        let frozen = replicas[other]
        try replicas[i].join(
            frozen, chunkBytes: .random(in: 1...200, using: &random), fieldsPerStep: .random(in: 1...8, using: &random),
            usesContexts: usesContexts)
    }

    /// Returns the first violated invariant. A write is lost if it is missing although nothing supersedes it. It is
    /// resurrected if it is present although a replica applied it and then overwrote it.
    func fault() throws -> Fault? {
        let maps = replicas.map(\.map)
        // Creating every document reveals the fields of those that do not exist.
        let revealed = try maps.map { map in
            var map = map
            for name in Self.documents { try Put(name, [.create], stamp(Self.steps)).apply(to: &map) }
            return map
        }
        for group in [maps, revealed] {
            let visibleState = group[0].visibleState(Self.documents)
            let agree = group.allSatisfy {
                $0.visibleState(Self.documents) == visibleState && $0.hash == group[0].hash
                    && $0.count == visibleState.count
            }
            guard agree else { return .diverged }
        }
        for entry in entries {
            let present: HybridTimestamp?
            switch entry.change {
            case .create: present = maps[0].created(entry.document)
            case .set(let field, _): present = revealed[0].fields(of: entry.document).first { $0.name == field }?.stamp
            case .remove, .unset, .expire, .expireDocument, .expireFields: continue
            }
            let later = entries.filter { $0.replaces(entry) }
            if present != entry.stamp, later.isEmpty { return .lost }
            if present == entry.stamp, later.contains(where: { CausalContext($0.causes).covers(entry.stamp) }) {
                return .resurrected
            }
        }
        return nil
    }
}

@Suite("A join of documents")
struct DocumentJoinTests {
    /// Two replicas that have both applied the document "d" with the fields "a" and "b".
    private static func pair() throws -> (Replica, Replica) {
        var (first, second) = (Replica(1), Replica(2))
        try first.write("d", .create, ms: 1)
        try first.write("d", .set(field: "a", value: [1]), ms: 2)
        try first.write("d", .set(field: "b", value: [1]), ms: 3)
        try second.join(first)
        return (first, second)
    }

    @Test("converges without losing or resurrecting a write, despite collected tombstones and old backups")
    func randomHistories() throws {
        for seed in UInt64(0)..<Soak.share(75, of: 300) {
            #expect(try RandomHistory(seed: seed, usesContexts: true).fault() == nil, "seed \(seed)")
        }
    }

    @Test("resurrects writes if it ignores the causal contexts, which shows that the random histories can fail")
    func unionResurrects() throws {
        #expect(try (0..<300).contains { try RandomHistory(seed: $0, usesContexts: false).fault() == .resurrected })
    }

    @Test("keeps a deletion whose tombstone was collected, in both directions", arguments: [false, true])
    func collectedTombstone(removesDocument: Bool) throws {
        var (deleter, absent) = try Self.pair()
        try deleter.write("d", removesDocument ? .remove : .unset(field: "a"), ms: 10)
        deleter.collectTombstones()
        try absent.write("e", .create, ms: 5)
        let before = deleter
        #expect(try deleter.join(absent).dropped == 0)
        #expect(try absent.join(before).dropped == (removesDocument ? 3 : 1))
        for map in [deleter.map, absent.map] {
            #expect(map.fields(of: "d").map(\.name) == (removesDocument ? [] : ["b"]))
            #expect(map.exists("e") && map.documents.count == (removesDocument ? 1 : 2))
        }
        #expect(deleter.map.hash == absent.map.hash)
    }

    @Test("drops nothing for a replica that is new or restored from an old backup")
    func olderState() throws {
        var (current, backup) = try Self.pair()
        try current.write("d", .set(field: "a", value: [2]), ms: 10)
        try current.write("d", .unset(field: "b"), ms: 11)
        let before = current.map
        for other in [backup, Replica(3), current] {
            let join = try current.join(other)
            #expect(current.map == before && join.dropped == 0 && join.conflicts.isEmpty)
        }
        #expect(try backup.join(current).conflicts.isEmpty)
        #expect(backup.map == before)
    }

    @Test("keeps a tombstone that the other replica has collected")
    func keepsTombstones() throws {
        var (first, second) = try Self.pair()
        try second.deliver(first.write("d", .unset(field: "a"), ms: 10))
        first.collectTombstones()
        try second.join(first)
        #expect(second.map.tombstoneCount == 1)
    }

    @Test("reports concurrent writes of different values, with the same winner on both sides")
    func conflicts() throws {
        let rows: [(change: DocumentMap.Change, kept: [UInt8]?)] = [
            (.set(field: "a", value: [3]), [3]), (.unset(field: "a"), nil), (.remove, nil),
            (.set(field: "a", value: [2]), [2]),
        ]
        for (change, kept) in rows {
            var (first, second) = try Self.pair()
            try first.write("d", .set(field: "a", value: [2]), ms: 10)
            try second.write("d", change, ms: 11)
            let expected =
                kept == [2] ? [] : [DocumentMap.Join.Conflict(document: "d", field: "a", kept: kept, lost: [2])]
            let before = first
            #expect(try first.join(second).conflicts == expected)
            #expect(try second.join(before).conflicts == expected)
            #expect(first.map == second.map)
        }
    }
}
