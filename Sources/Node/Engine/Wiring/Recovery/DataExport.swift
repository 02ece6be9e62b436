import CRDT
import Gossip
import JSON

/// Reads the events and documents of a data directory without a node, and changes nothing.
///
/// The log is recovered into memory, as at the start of a node. The archive is read one page at a time, and merged with
/// the log in stamp order.
package final class DataExport {
    /// One sentence for each damaged part of the log, whose data may be missing.
    package let damage: [String]
    private var engine: Engine
    private let secrets: Cluster.Secrets?

    package var documents: DocumentMap { engine.kernel.documents }
    package var signals: SignalMap { engine.learning.signals.map }
    package var rankings: RankingTable { engine.learning.rankings }
    /// The hybrid time of the latest entry, in milliseconds.
    package var lastWriteMs: UInt64 { engine.kernel.cluster.log.heads.lastTime >> 16 }

    package init(_ directory: inout some DataDirectory, _ declarations: Declarations, _ secrets: Cluster.Secrets?)
        throws
    {
        let recovery = try Recovery.offline(&directory, secrets, containers: declarations.containerKinds)
        guard !recovery.lacksKey else { throw StoreError.missingKey }
        (damage, self.secrets) = (recovery.damage, secrets)
        var engine = recovery.takeEngine()
        engine.retained.readRules(engine.history, &engine.blobs, &engine.kernel)
        engine.kernel.documents.leads = engine.kernel.cluster.log.leads
        self.engine = engine
    }

    /// Calls `emit` with the JSON of each event that matches a pattern, oldest first. Duplicates, and purged or erased
    /// events, are left out. No event expires by age, so that an old backup stays useful.
    ///
    /// - Returns: One sentence for each damaged part of the archive.
    package func readEvents(
        _ files: inout some ArchiveFiles, topics: [TopicPattern], emit: ([UInt8]) throws -> Void
    ) throws -> [String] {
        var matching: Set<Int> = []
        for topic in topics { matching.formUnion(engine.retained.positions(matching: topic, engine.kernel)) }
        var inLog: [StampOrder.Key] = []
        for position in matching where engine.kernel.index.isCanonical(position) {
            inLog.append(StampOrder.Key(stamp: engine.kernel.cluster.log.stamp(at: position), position: position))
        }
        inLog.sort(by: >)

        var context = ArchiveContext(limitBytes: .max)
        (context.rules, context.secrets, context.dropped) = (
            engine.retained.rules, secrets, engine.retained.droppedEntries(engine.kernel)
        )
        var archive = ArchiveScan(topics, context)
        var recent = RecentIDs()
        while true {
            let archived = try archive.next(&files)
            while let next = inLog.last, archived.map({ next.stamp <= $0.stamp }) ?? true {
                inLog.removeLast()
                guard let key = engine.kernel.index.key(at: next.position), recent.insert(key, at: next.stamp) else {
                    continue
                }
                let json = engine.kernel.readEvent(at: next.position) { $0.array }
                try emit(json)
            }
            guard let archived else { return archive.damage }
            if recent.insert(archived.key, at: archived.stamp) { try emit(archived.json) }
        }
    }
}

/// Detects duplicates among events that arrive in stamp order, using a limited amount of memory.
private struct RecentIDs {
    private static let generationSize = 1 << 19

    /// The time at which each id was last accepted, in milliseconds.
    private var current: [EventKey: UInt64] = [:]
    private var previous: [EventKey: UInt64] = [:]

    init() {}

    /// Returns false if the id was accepted within the deduplication window.
    mutating func insert(_ key: EventKey, at stamp: HybridTimestamp) -> Bool {
        if let firstMs = current[key] ?? previous[key], stamp.milliseconds <= firstMs + EventIndex.sameEventMs {
            return false
        }
        if current.count >= Self.generationSize { (previous, current) = (current, [:]) }
        current[key] = stamp.milliseconds
        return true
    }
}

/// Iterates over the archived events that match some patterns, in stamp order.
///
/// If a running node removes a segment meanwhile, the scan opens the archive again and continues after the last page.
/// It skips damaged blocks.
private struct ArchiveScan {
    private static let attempts = 20

    private let topics: [TopicPattern]
    private let filters: [Filter]
    private let context: ArchiveContext
    private var archive = Archive()
    /// The files that existed before the archive was opened; nil until then.
    private var listed: Set<UInt64>?
    private var entries = EntrySet()
    private var events: ArraySlice<ArchivedEvent> = []
    private var start: HybridTimestamp?
    private var hasMorePages: Bool

    init(_ topics: [TopicPattern], _ context: ArchiveContext) {
        var filters: [Filter] = []
        for topic in topics {
            for kind in EventKind.allCases where topic.applies(to: kind) {
                var filter = Filter()
                filter.kind = kind
                if kind == .bus { filter.address = topic.pattern }
                filters.append(filter)
            }
        }
        self.topics = topics
        self.filters = filters
        self.context = context
        hasMorePages = !filters.isEmpty
    }

    var damage: [String] {
        let count = archive.contents.damagedSegments
        return count == 0 ? [] : ["history has \(count) damaged \(count == 1 ? "file" : "files")"]
    }

    mutating func next(_ files: inout some ArchiveFiles) throws -> ArchivedEvent? {
        while events.isEmpty, hasMorePages {
            if listed == nil { try open(&files) }
            let job = ArchiveJob(ticket: 0, .replay(entries, filters, after: start), context)
            let outcome = archive.perform(job, &files).outcome
            // A file that was removed reads as damaged.
            if archive.segments.contains(where: \.isDamaged), try hasLostFile(&files) {
                try open(&files)
            } else if case .page(let page) = outcome {
                events = page.events.filter { isWanted($0) }[...]
                (start, hasMorePages) = (page.next, page.next != nil)
            } else {
                try check(outcome)
            }
        }
        return events.popFirst()
    }

    private func isWanted(_ event: ArchivedEvent) -> Bool {
        guard event.isCanonical else { return false }
        return event.withAddress { (kind, address) -> Bool in
            for topic in topics where topic.matches(kind, address) { return true }
            return false
        }
    }

    private mutating func open(_ files: inout some ArchiveFiles) throws {
        for _ in 0..<Self.attempts {
            listed = try files.numbers()
            archive = Archive()
            archive.isExporting = true
            // The first job reads the summaries.
            let job = ArchiveJob(ticket: 0, .replay(EntrySet(), [], after: nil), context)
            let outcome = archive.perform(job, &files).outcome
            try check(outcome)
            entries = archive.contents.covered
            if try !hasLostFile(&files) { return }
        }
        throw StoreError(.unreadable, "history changes faster than it can be read; export from a backup instead")
    }

    private func hasLostFile(_ files: inout some ArchiveFiles) throws -> Bool {
        let numbers = try files.numbers()
        return !numbers.isSuperset(of: listed ?? [])
    }

    private func check(_ outcome: ArchiveResult.Outcome) throws {
        if case .failed(let reason) = outcome { throw StoreError(.unreadable, reason) }
    }
}
