import CRDT
import Engine
import Gossip

/// Moves pinned events of queue groups out of memory, in batches. The archive has stored them already, but it reads each batch back
/// first. The groups then declare the events as spilled, and this node releases them.
///
/// A peer's archive does not count: a write may have asked for this node's copy. So a node without an archive spills nothing.
struct Spill: Sendable {
    /// The limits of one batch, and the maximum number of releases per event loop iteration.
    private static let batchEvents = 16_384, batchBytes = 16 << 20, eventsPerTurn = 4_096

    /// The positions that are left to check, and those that the archive is checking or has confirmed. All are ascending.
    private var unchecked: ArraySlice<Int>
    private var checking: [Int]?
    private var confirmed: ArraySlice<Int> = []
    /// The groups for which the archive has confirmed no event that may be spilled. Their publishers have to stop.
    private(set) var stuck: Set<Consumer>
    /// Whether a confirmed event stays in memory for lack of a mark, usually because this node lacks an earlier entry
    /// of its log. That does not make its group stuck, because the events of other logs can still be spilled.
    private(set) var hasUnmarked = false
    private(set) var releasedCount = 0
    /// The released events for which other consumers were waiting. Those may not refuse publishers, so they must not
    /// keep a backlog from moving to the disk either.
    private var losses = Losses()

    init(_ positions: [Consumer: [Int]]) {
        (unchecked, stuck) = (positions.values.joined().sorted()[...], Set(positions.keys))
    }

    var isWaiting: Bool { checking != nil }
    var isDone: Bool { !isWaiting && unchecked.isEmpty && confirmed.isEmpty }

    mutating func takeLosses() -> Losses { exchange(&losses, with: Losses()) }

    mutating func confirm(_ entries: EntrySet, _ tx: borrowing Transaction) {
        confirmed += (checking.take() ?? []).filter { position in
            guard tx.events.holds(position) else { return false }
            let name = tx.events.name(ofEntryAt: position)
            return entries.contains(name.log, name.sequence)
        }
    }

    mutating func advance(_ tx: inout Transaction) {
        if !confirmed.isEmpty {
            let positions = confirmed.prefix(Self.eventsPerTurn)
            confirmed = confirmed.dropFirst(positions.count)
            _ = Consumers.with(&tx) { release(positions, &$0, &$1) }
        }
        guard !isWaiting, !unchecked.isEmpty else { return }
        var (batch, entries, bytes) = ([Int](), EntrySet(), 0)
        while batch.count < Self.batchEvents, bytes < Self.batchBytes, let position = unchecked.popFirst() {
            guard tx.events.holds(position) else { continue }
            let name = tx.events.name(ofEntryAt: position)
            entries.insert(name.log, name.sequence...name.sequence)
            batch.append(position)
            bytes += tx.events.byteCount(at: position)
        }
        checking = batch
        tx.retention.confirmArchived(entries)
    }

    private mutating func release(_ positions: ArraySlice<Int>, _ consumers: inout Consumers, _ tx: inout Transaction) {
        var (events, lasts) = ([(position: Int, groups: [Consumer], others: [Consumer])](), [Consumer: VersionVector]())
        for position in positions where tx.events.holds(position) {
            var all = consumers.find(position, tx).waiting
            let split = all.partition { consumers.refusal(of: position, for: $0, tx) == nil }
            let (waiting, name) = (Array(all[..<split]), tx.events.name(ofEntryAt: position))
            guard !waiting.isEmpty, waiting.allSatisfy({ consumers.maySpill(position, of: $0, tx) }) else { continue }
            events.append((position, waiting, Array(all[split...])))
            for group in waiting { lasts[group, default: VersionVector()].advance(name.log, to: name.sequence) }
        }
        for (group, last) in lasts.sorted(by: { $0.key < $1.key }) {
            consumers.spill(group, through: last, &tx)
            stuck.remove(group)
        }
        let count = events.count
        events.removeAll { position, groups, _ in !groups.allSatisfy { consumers.isSpilled(position, of: $0, tx) } }
        for event in events { losses.add(event.position, of: event.others, tx) }
        tx.retention.release(events.map(\.position))
        releasedCount += events.count
        if events.count < count { hasUnmarked = true }
    }
}
