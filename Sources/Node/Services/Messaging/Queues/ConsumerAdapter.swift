import CRDT
import Engine
import JSON

/// Connects queue groups to clients of another protocol. The adapter sends events in that protocol's
/// format, and decides when an event is acknowledged (`Queues.ack`).
package protocol ConsumerAdapter: Sendable {
    /// Determines which events of a sticky group go to the same consumer.
    func affinity(of event: EventView, _ json: RawSpan, in group: String, _ tx: borrowing Transaction) -> Affinity
    /// Sends an event to a client that joined the group with `AckMode.byAdapter`.
    func deliver(_ event: AssignedEvent, _ tx: inout Transaction) -> DeliveryResult

    /// Groups were deleted, and their consumers have left them.
    func noteDroppedGroups()
}

/// An event that a queue group has assigned to one of its consumers.
package struct AssignedEvent: Sendable {
    package let group: String
    package let key: EntryKey
    package let id: UUID
    /// Set if this node may not have the event in memory (`Transaction.event(_:orCopy:)`).
    package let copy: ArchivedEvent?
    /// The number of this delivery attempt.
    package let attempt: UInt32
    package let session: SessionID
}

package enum DeliveryResult {
    case sent
    /// The event was sent, and the client's connection is now full until `Queues.setFull` clears that state.
    case isFull
    /// The client does not need the event, so it is acknowledged.
    case isDone
}

/// The default on a node without an adapter. Events with the same correlation id have the same affinity.
struct NoAdapter: ConsumerAdapter {
    func affinity(of event: EventView, _ json: RawSpan, in group: String, _ tx: borrowing Transaction) -> Affinity {
        event.correlation.isEmpty ? .none : Affinity(key: XXH64.hash(json.extracting(event.correlation)))
    }

    func deliver(_ event: AssignedEvent, _ tx: inout Transaction) -> DeliveryResult { .isFull }
    func noteDroppedGroups() {}
}
