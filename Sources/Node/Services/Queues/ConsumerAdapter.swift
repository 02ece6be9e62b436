import CRDT
import Engine
import JSON
import Kit

/// Connects queue groups with clients of another protocol. Such clients get events in frames of that protocol, and the
/// adapter decides when an event is acknowledged (`Queues.ack`).
package protocol ConsumerAdapter {
    /// Which events of a sticky group belong together.
    func affinity(of event: EventView, _ json: RawSpan, in group: String, _ tx: borrowing Transaction) -> Affinity
    /// Sends an event to a client that joined the group with `AckMode.byAdapter`.
    mutating func deliver(
        _ event: AssignedEvent, _ tx: inout Transaction
    ) -> DeliveryResult
}

/// An event that a queue group gives to one of its consumers.
package struct AssignedEvent: Sendable {
    package let group: String
    package let key: EntryKey
    package let id: UUID
    /// How often the event was handed out, this time included.
    package let attempt: UInt32
    package let session: SessionID
}

package enum DeliveryResult {
    case sent
    /// The event was sent. The client's connection takes no more until `Queues.setFull` says so.
    case isFull
    /// The client needs no such event: it is acknowledged.
    case isDone
}

/// Stands in on a node that has no adapter. Events with the same correlation id belong together.
struct NoAdapter: ConsumerAdapter {
    func affinity(of event: EventView, _ json: RawSpan, in group: String, _ tx: borrowing Transaction) -> Affinity {
        event.correlation.isEmpty ? .none : Affinity(key: XXH64.hash(json.extracting(event.correlation)))
    }

    func deliver(_ event: AssignedEvent, _ tx: inout Transaction) -> DeliveryResult { .isFull }
}
