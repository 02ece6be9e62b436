import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Deletes the events and messages of deleted tasks and executions (`WorkErasure`), at every node.
///
/// One node does this, in an `ErasureSearch` for all waiting records together. It searches at once, and again when it has
/// all writes from before the deletion, because a partition may have hidden some. Only then does it remove the record.
package struct WorkErasures: Service, ~Copyable {
    package static let declarations = Declarations(containerKinds: [WorkErasure.kind])
    package static let exports: [ExportRule] = [.omitted(WorkErasure.kind, "it would delete the events of other work")]
    package static let background: [BackgroundWork<Self>] = [.decide(wake: { $0.wake }) { $0.advance(&$1) }]

    /// The pause between searches, which lets one search serve many deletions.
    private static let pauseMs: UInt64 = 500

    private var search: ErasureSearch<EventsOfWork>?
    /// The fields of the records that have had their first search, and the stamp of the oldest.
    private var searched: Set<String> = []
    private var oldestSearched: HybridTimestamp?
    /// Whether the container may have records that are not in `searched`.
    private var hasNews = false
    private var wake: Instant?

    package init() {}

    package static let interests = Interests(documents: [WorkErasure.kind], occurrences: [.history])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .everything, .document(WorkErasure.kind, _):
            hasNews = true
            if wake == nil, search == nil, tx.documents.exists(WorkErasure.container) { wake = tx.now }
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        guard case .archiveSearched(let page, let ticket) = occurrence, search?.ticket == ticket else { return }
        search?.receive(page, tx)
        wake = tx.now
    }

    private mutating func advance(_ tx: inout Transaction) {
        guard let due = wake, due <= tx.now else { return }
        do throws(NodeError) {
            if search == nil { search = try beginSearch(tx) }
            if var running = exchange(&search, with: nil) {
                guard running.advance(&tx) else {
                    (search, wake) = (running, running.ticket == nil ? tx.now.advanced(milliseconds: 1) : nil)
                    return
                }
                try finish(running.criteria, &tx)
            }
        } catch {
            tx.report(error, while: "deleting the events of deleted work")
        }
        let hasRecords = tx.documents.exists(WorkErasure.container)
        wake = hasRecords ? tx.now.advanced(milliseconds: Self.pauseMs) : nil
        if !hasRecords { (searched, oldestSearched) = ([], nil) }
    }

    private mutating func beginSearch(_ tx: borrowing Transaction) throws(NodeError) -> ErasureSearch<EventsOfWork>? {
        guard tx.cluster.coordinator(of: WorkErasure.container, preferred: nil) == tx.cluster.me,
            hasNews || oldestSearched.map({ WorkErasure.isLastSearchDue(for: $0, tx) }) == true
        else { return nil }
        var targets: [EventsOfWork.Target] = []
        (hasNews, oldestSearched) = (false, nil)
        for field in tx.documents.fields(of: WorkErasure.container) {
            let isFinal = WorkErasure.isLastSearchDue(for: field.stamp, tx)
            if !isFinal { oldestSearched = min(oldestSearched ?? field.stamp, field.stamp) }
            guard isFinal || !searched.contains(field.name) else { continue }
            guard targets.count < DocumentMap.maximumChanges else {
                hasNews = true
                break
            }
            let record = try WorkErasure.jsonType.read(stored: field.value, at: WorkErasure.container)
            targets.append(
                EventsOfWork.Target(record: record, field: field.name, deleted: field.stamp, isFinal: isFinal))
        }
        return try EventsOfWork(targets).map { ErasureSearch($0, in: .anyArchive) }
    }

    private mutating func finish(_ events: EventsOfWork, _ tx: inout Transaction) throws(NodeError) {
        var removals: [DocumentMap.Change] = []
        for target in events.targets {
            if target.isFinal {
                searched.remove(target.field)
                removals.append(.expire(field: target.field, written: target.deleted))
            } else {
                searched.insert(target.field)
            }
        }
        if !removals.isEmpty { try tx.put(WorkErasure.container, removals) }
    }
}
