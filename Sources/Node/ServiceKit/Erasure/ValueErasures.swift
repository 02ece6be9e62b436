import CRDT
import Engine
import Gossip
import JSON

/// The events that hold the old values of deleted items of one kind, such as context keys.
package protocol ErasedValues: ErasureCriteria {
    /// The description of the items that one write has deleted.
    associatedtype Record: JSONRecord

    /// The start of the keys of this kind's documents.
    static var name: String { get }

    /// Each stamp is that of the record's write.
    init(_ deletions: [(record: Record, stamp: HybridTimestamp)])

    /// Publishes what takes the place of the events that were just erased. It follows their deletion in one commit.
    mutating func replaceErased(_ tx: inout Transaction) throws(NodeError)
}

extension ErasedValues {
    fileprivate static var recordField: Stored<Record> { Stored(WorkErasure.kind, "record", Record.jsonType) }

    /// Has the old values erased. Call it in one atomic group with the deletion, and after it, so that a full node does not
    /// refuse it.
    package static func erase(_ record: Record, _ tx: inout Transaction) throws(NodeError) {
        try tx.put(WorkErasure.kind.name("\(name)/\(tx.cluster.uniqueStamp())"), [recordField.set(record)])
    }
}

/// Erases the old values of deleted items (docs/reference/retention.md#deleted-keys-and-chats).
///
/// Each deletion has a record, the document `erasure/NAME/STAMP`. Every node searches its own memory and archive for it: at
/// once, and again when it has all writes from before the deletion, because a partition may have hidden some. It then
/// raises its mark in `erasure/NAME`. A record is removed once all members' marks have passed it. So a node that was
/// absent finds the record, even if the logs no longer have the deletions of the events.
///
/// A node of cluster version 12 ignores these documents, and catches up when it is upgraded.
package struct ValueErasures<Values: ErasedValues>: Service, ~Copyable {
    private struct Deletion: Equatable, Sendable {
        let stamp: HybridTimestamp, key: Name
    }

    package static var interests: Interests { Interests(documents: [WorkErasure.kind], occurrences: [.history]) }
    package static var background: [BackgroundWork<Self>] { [.decide(wake: { $0.wake }) { $0.advance(&$1) }] }

    /// The pause between searches, which lets one search serve many deletions.
    private static var pauseMs: UInt64 { 500 }
    private static var recordsPerTurn: Int { 256 }
    /// By node: the stamp up to which it has made the last search for all records.
    private static var marks: Table<HybridTimestamp> { Table(WorkErasure.kind, "node", .stamp) }

    /// In the order of their stamps. Removed ones are dropped from the front.
    private var deletions: [Deletion] = []
    /// Those that have not had their first search.
    private var unsearched: [Deletion] = []
    /// This node's mark, and the value that the running search will give it.
    private var mark = HybridTimestamp.never, nextMark = HybridTimestamp.never
    private var search: ErasureSearch<Values>?
    /// Set when the node's whole state was replaced, for example by a snapshot.
    private var isStale = false
    private var wake: Instant?

    package init() {}

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .everything:
            self = Self()
            (isStale, wake) = (true, tx.now)
        case .document(WorkErasure.kind, let key) where key.text.hasPrefix(Values.name):
            add(key, tx)
            if wake == nil, search == nil { wake = tx.now }
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        guard case .archiveSearched(let page, let ticket) = occurrence, search?.ticket == ticket else { return }
        search?.receive(page, tx)
        wake = tx.now
    }

    private mutating func add(_ key: Name, _ tx: borrowing Transaction) {
        guard key.text.hasPrefix(Values.name),
            let stamp = tx.documents.field(Values.recordField.name, of: WorkErasure.kind.name(key))?.stamp
        else { return }
        let (deletion, place) = (Deletion(stamp: stamp, key: key), deletions.partitionPoint { stamp <= $0.stamp })
        guard place == deletions.count || deletions[place] != deletion else { return }
        deletions.insert(deletion, at: place)
        unsearched.append(deletion)
        // The record of a member that was not waited for can arrive below the mark.
        if stamp <= nextMark {
            nextMark = place > 0 ? deletions[place - 1].stamp : .never
            mark = min(mark, nextMark)
        }
    }

    private mutating func advance(_ tx: inout Transaction) {
        guard let due = wake, due <= tx.now else { return }
        if exchange(&isStale, with: false) { for key in tx.keys(of: WorkErasure.kind).sorted() { add(key, tx) } }
        var hasMore = false
        do throws(NodeError) {
            if search == nil { search = beginSearch(tx) }
            if var running = exchange(&search, with: nil) {
                let isComplete = running.advance(&tx)
                try running.criteria.replaceErased(&tx)
                guard isComplete else {
                    (search, wake) = (running, running.ticket == nil ? tx.now.advanced(milliseconds: 1) : nil)
                    return
                }
                mark = nextMark
            }
            tx.meter.beginUnit()
            try settle(&tx)
            hasMore = unsearched.count >= Self.recordsPerTurn || dueForLastSearch(tx).count == Self.recordsPerTurn
        } catch {
            tx.report(error, while: "erasing the old values of deleted \(Values.name)")
        }
        let isIdle = deletions.isEmpty && unsearched.isEmpty
        wake = isIdle ? nil : tx.now.advanced(milliseconds: hasMore ? 1 : Self.pauseMs)
    }

    private func dueForLastSearch(_ tx: borrowing Transaction) -> ArraySlice<Deletion> {
        let open = deletions[deletions.partitionPoint { mark < $0.stamp }...].prefix(Self.recordsPerTurn)
        return open.prefix { WorkErasure.isLastSearchDue(for: $0.stamp, tx) }
    }

    private mutating func beginSearch(_ tx: borrowing Transaction) -> ErasureSearch<Values>? {
        let (last, first) = (dueForLastSearch(tx), unsearched.prefix(Self.recordsPerTurn))
        unsearched.removeFirst(first.count)
        nextMark = last.last?.stamp ?? mark
        var records: [(record: Values.Record, stamp: HybridTimestamp)] = []
        for deletion in last + first.filter({ !last.contains($0) }) {
            do throws(NodeError) {
                guard let record = try Values.recordField.value(of: deletion.key, tx) else { continue }
                records.append((record, deletion.stamp))
            } catch {
                tx.report(error, while: "reading a record of deleted \(Values.name)")
            }
        }
        guard !records.isEmpty else {
            mark = nextMark
            return nil
        }
        return ErasureSearch(Values(records), in: .ownArchive)
    }

    /// Publishes this node's mark or, at the coordinator, removes the records that all members have finished.
    private mutating func settle(_ tx: inout Transaction) throws(NodeError) {
        let (key, me) = (Name(Values.name), Name("\(tx.cluster.me)"))
        let (document, stored) = (WorkErasure.kind.name(key), try Self.marks.entries(of: key, tx))
        guard !deletions.isEmpty || !stored.isEmpty else { return }
        let isCoordinator = tx.cluster.coordinator(of: document, preferred: nil) == tx.cluster.me
        if isCoordinator {
            let members = tx.cluster.availability.roster.map { Name("\($0)") }
            let others = members.filter { $0 != me }.map { node in stored.first { $0.key == node }?.value ?? .never }
            try removeRecords(passedByAll: others.min() ?? mark, &tx)
            let gone = stored.filter { !members.contains($0.key) && $0.key != me }
            if !gone.isEmpty { try tx.put(document, gone.map { Self.marks[$0.key].unset }) }
        }
        deletions.removeFirst(deletions.prefix { !tx.exists(WorkErasure.kind, $0.key) }.count)
        let wanted = deletions.first.flatMap { $0.stamp <= mark && !isCoordinator ? mark : nil }
        if wanted != stored.first(where: { $0.key == me })?.value {
            try tx.put(document, [wanted.map(Self.marks[me].set) ?? Self.marks[me].unset])
        }
    }

    private func removeRecords(passedByAll others: HybridTimestamp, _ tx: inout Transaction) throws(NodeError) {
        for deletion in deletions.prefix(4 * Self.recordsPerTurn) {
            guard deletion.stamp <= mark, deletion.stamp <= others || WorkErasure.isOverdue(deletion.stamp, tx) else {
                return
            }
            guard tx.exists(WorkErasure.kind, deletion.key) else { continue }
            tx.meter.beginUnit()
            let removal = DocumentMap.Change.expire(field: Values.recordField.name, written: deletion.stamp)
            try tx.put(WorkErasure.kind.name(deletion.key), [removal])
        }
    }
}
