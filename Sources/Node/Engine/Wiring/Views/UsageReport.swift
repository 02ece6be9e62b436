import CRDT
import Gossip
import JSON

/// The memory and the disk space of one core, by owner and by kind.
///
/// Documents and archived events are counted as they are written. Events in memory are attributed only on request,
/// from a sample, so that publishing pays nothing for it. The write-ahead log and the snapshots store the same data as
/// the memory, so their size is divided in the same proportions.
package struct UsageReport: Sendable {
    package struct Amount: Equatable, Sendable {
        package var count = 0, memoryBytes = 0, diskBytes = 0

        package init(count: Int = 0, memoryBytes: Int = 0, diskBytes: Int = 0) {
            (self.count, self.memoryBytes, self.diskBytes) = (count, memoryBytes, diskBytes)
        }

        package static func + (a: Amount, b: Amount) -> Amount {
            Amount(
                count: a.count + b.count, memoryBytes: a.memoryBytes + b.memoryBytes,
                diskBytes: a.diskBytes + b.diskBytes)
        }
    }

    /// Up to this number of log entries, all are read.
    private static let sampleSize = 16_384

    /// By `Owner.name`, and then by kind.
    package private(set) var amounts: [Name: [String: Amount]] = [:]
    /// All owners together, by kind. A blob counts once here, although each of its keepers is charged for it.
    package private(set) var kinds: [String: Amount] = [:]

    /// - Parameter storeBytes: The size of the write-ahead log and the snapshots, which only the server can measure.
    package init(_ engine: borrowing Engine, storeBytes: Int) {
        engine.kernel.documents.forEachUsage { owner, kind, used in
            add(Amount(count: used.count, memoryBytes: used.bytes), kind, Owner(owner).name)
        }
        var signalBytes = engine.learning.signals.map.byteCount
        for (owner, growth) in engine.learning.signals.growth.byOwner.sorted(by: { $0.key < $1.key }) {
            add(Amount(memoryBytes: min(growth, signalBytes)), "signal", owner.name)
            signalBytes -= min(growth, signalBytes)
        }
        add(Amount(count: engine.learning.signals.map.count, memoryBytes: signalBytes), "signal", Owner.operator.name)
        let charges = engine.learning.rankings.charges
        for (owner, bytes) in charges.held { add(Amount(memoryBytes: bytes), "ranking", owner.name) }
        let uncharged = Amount(
            count: engine.learning.rankings.patternCount,
            memoryBytes: engine.learning.rankings.byteCount - charges.total)
        add(uncharged, "ranking", Owner.operator.name)
        let log = engine.kernel.cluster.log
        add(entries: log.start..<log.end, of: log, as: "log-entry")
        add(entries: log.keptOrder.prefix { $0 < log.start }, of: log, as: "kept-event")
        divide(diskBytes: storeBytes)
        for share in (engine.history.archive?.contents?.shares ?? []).joined() {
            add(Amount(count: share.count, diskBytes: share.bytes), "archived-event", share.owner)
        }
        for (owner, used) in engine.blobs.table.charges {
            add(Amount(count: used.count, diskBytes: used.bytes), "blob", owner.name)
        }
        let garbage = engine.blobs.table.garbage
        add(Amount(count: garbage.count, diskBytes: garbage.bytes), "unreferenced-blob", Owner.operator.name)
        kinds = amounts.values.reduce(into: [:]) { $0.merge($1, uniquingKeysWith: +) }
        let live = engine.blobs.table.live
        if live.count > 0 { kinds["blob"] = Amount(count: live.count, diskBytes: live.bytes) }
    }

    /// The sum of a core's documents, signals, log and files, which takes constant time.
    package static func total(of engine: borrowing Engine, storeBytes: Int) -> Amount {
        let archive = engine.history.archive?.contents
        let (live, garbage) = (engine.blobs.table.live, engine.blobs.table.garbage)
        let blobs = Amount(count: live.count + garbage.count, diskBytes: live.bytes + garbage.bytes)
        return Amount(
            count: engine.kernel.documents.count + engine.learning.signals.map.count
                + engine.learning.rankings.patternCount
                + engine.kernel.cluster.log.heldEntries
                + (archive?.events ?? 0),
            memoryBytes: engine.quotas.documentsBytes(engine.learning, engine.kernel)
                + engine.kernel.cluster.log.heldBytes,
            diskBytes: storeBytes + (archive?.bytes ?? 0)) + blobs
    }

    private mutating func add(_ amount: Amount, _ kind: String, _ owner: Name) {
        guard amount != Amount() else { return }
        amounts[owner, default: [:]][kind] = (amounts[owner]?[kind] ?? Amount()) + amount
    }

    /// Reads one entry from each stretch of positions. Its place varies, because writers often take turns.
    private mutating func add<Positions: RandomAccessCollection<Int>>(
        entries positions: Positions, of log: borrowing ReplicatedLog, as kind: String
    ) where Positions.Index == Int {
        let step = positions.count / Self.sampleSize + 1
        var byWriter: [[UInt8]: Amount] = [:]
        for first in stride(from: positions.startIndex, to: positions.endIndex, by: step) {
            let weight = min(step, positions.endIndex - first)
            let position = positions[first + Int(XXH64.avalanche(UInt64(first)) % UInt64(weight))]
            guard log.holds(position) else { continue }
            let writer = log.writer(at: position)
            let amount = Amount(count: weight, memoryBytes: weight * log.read(position) { $0.byteCount })
            byWriter[writer] = (byWriter[writer] ?? Amount()) + amount
        }
        for (writer, amount) in byWriter { add(amount, kind, Owner(writer: writer).name) }
    }

    private mutating func divide(diskBytes: Int) {
        let memory = amounts.values.flatMap(\.values).reduce(Amount(), +).memoryBytes
        let ratio = Double(diskBytes) / Double(max(1, memory))
        amounts = amounts.mapValues { kinds in
            kinds.mapValues { $0 + Amount(diskBytes: Int(Double($0.memoryBytes) * ratio)) }
        }
    }
}

extension ReplicatedLog {
    /// The name of the client that wrote a held entry (`LogEntry.by`); empty if it had no credential.
    func writer(at position: Int) -> [UInt8] {
        read(position) { entry in
            guard let by = try? LogEntry(entry).by, !by.isEmpty else { return [] }
            return entry.extracting(by).array
        }
    }

    /// The owner of `writer(at:)`.
    func owner(at position: Int) -> Owner {
        read(position) { entry in Owner(writer: entry.extracting((try? LogEntry(entry).by) ?? 0..<0)) }
    }
}

extension Owner {
    /// The owner of a log entry. Entries do not record roles, so an operator with a token appears under its own name.
    init(writer: [UInt8]) { self.init(writer: writer.span.bytes) }

    fileprivate init(writer: RawSpan) {
        let subject = writer.string
        let isOperator = subject.isEmpty || Name(subject) == Owner.operator.name
        self = isOperator ? .operator : Owner(subject: subject, isAuthenticated: true)
    }
}
