import CRDT
import Engine
import JSON

/// The delivery receipt (`Receipts`) that marks imported events as finished for a queue group or a mailbox. It has the
/// node id zero, because it is independent of the progress of any node.
package struct ImportedProgress {
    /// The number of earlier entries that a write examines, in order to close the gap after the previous one.
    private static let lookBack: UInt64 = 1_024

    private let document: String, field: String
    private var settled: Settled

    package init(of log: ReplicaID, in document: String, _ tx: borrowing Transaction) {
        (self.document, field) = (document, "p/\(log)/\(ReplicaID(0))")
        settled = tx.documents.value(of: field, in: document).flatMap { try? Settled($0.span.bytes) } ?? Settled()
    }

    package func includes(_ sequence: UInt64) -> Bool { settled.isSettled(sequence) }

    /// Throws unless the receipt has room for the gaps of another batch.
    package func checkCapacity() throws(NodeError) {
        guard settled.unreached.count + 2 * Int(Self.lookBack) > Settled.maximumOpen else { return }
        throw NodeError(
            .limitReached, "\(document.shown) cannot skip more events of this node; restart it, or import at another")
    }

    /// Marks the events at these positions of this node's log, and the entries between them that `isWanted` rejects.
    package mutating func add(
        _ positions: [Int], _ tx: inout Transaction, isWanted: (EventView, RawSpan) -> Bool
    ) throws(NodeError) {
        let (log, finished) = (tx.cluster.myLog, Set(positions.map { tx.events.name(ofEntryAt: $0).sequence }))
        guard let first = finished.min(), let last = finished.max() else { return }
        let isNear = settled.through > 0 && settled.through < first && first - settled.through <= Self.lookBack
        for sequence in (isNear ? settled.through + 1 : first)...last {
            if !finished.contains(sequence) {
                guard let position = tx.events.entryPosition(log: log, sequence: sequence), tx.events.holds(position)
                else { continue }
                if tx.events.index.jsonOffset(at: position) != nil {
                    let isOpen = tx.events.read(at: position, for: .node) { json -> Bool? in
                        if let view = EventView(json) { isWanted(view, json) } else { nil }
                    }
                    guard isOpen == false else { continue }
                }
            }
            settled.pass(sequence, from: sequence)
        }
        var value: [UInt8] = []
        settled.encode(into: &value)
        try tx.put(document, [.set(field: field, value: value)], for: Owner(tx.documents.owner(of: document)))
    }
}
