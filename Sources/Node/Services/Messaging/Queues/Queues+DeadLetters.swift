import CRDT
import Engine
import Gossip
import JSON

/// Dead letters: events that were not acknowledged in any attempt.
extension Queues {
    /// Publishes a dead letter for an event, and settles the event. A failed dead letter does not produce another one,
    /// because groups that consume each other's dead letters would loop forever.
    mutating func deadLetter(
        _ key: EntryKey, _ attempt: UInt32, of name: String, _ tx: inout Transaction
    ) {
        guard let options = table.groups[name]?.options,
            let (failed, identity) = tx.event(key, orCopy: table.groups[name]?.decider.items[key]?.paged?.event)
        else { return decide(name, .void(key), &tx) }
        guard !tx.meter.isOver(slice) else { return postpone(key, of: name, ms: 20, &tx) }
        let (id, topic) = (identity.id, options.deadLetterTopic.canonical)
        // The id is deterministic, so if two nodes publish this dead letter, the copies are deduplicated. It includes
        // the stamp, because a later event may reuse the id of this one.
        let seed = Array("\(name)\0\(id.text)\0\(failed.stamp)".utf8)
        var letterID = UUID(computed: XXH64.hash(seed.span.bytes), XXH64.hash(seed.span.bytes, seed: 1))
        var isDone = Self.isDeadLetter(failed, on: nil, tx)
        if !isDone, let known = tx.events.position(of: EventKey(letterID, .bus, options.deadLetterTopic)) {
            // An event with the dead letter's id exists. Either another node published the letter first, or a client
            // used that id for its own event, in which case the letter needs a new id. If this node cannot tell, it
            // writes a copy under the same id, which consumers can recognize.
            let isLetter = Self.isLetter(at: known, for: id, on: topic, tx)
            isDone = isLetter == true
            if isLetter == false { letterID = tx.newID() }
        }
        if !isDone {
            /// Returns the error if the letter was not written.
            func post(with event: JSONValue, _ tx: inout Transaction) -> NodeError? {
                let data: JSONValue = [
                    "group": .string(name), "attempts": .number(Int(attempt % GroupDecider.takeoverStep)),
                    "reason": .string("no consumer acknowledged it in \(options.maxAttempts) attempts"), "event": event,
                ]
                let letter: JSONValue = [
                    "id": .string(letterID.text), "topic": .name(options.deadLetterTopic), "type": "dead_letter",
                    "source": "hypha", "correlation_id": .string(id.text), "data": data,
                ]
                let text = letter.encoded()
                tx.meter.beginUnit()
                let keeper = tx.blobKeeper(of: failed)
                do throws(NodeError) {
                    try tx.chargingBlobs(to: keeper) {
                        try $0.posting.publish(deadLetter: text.span.bytes, id: letterID)
                    }
                } catch {
                    return error
                }
                return nil
            }
            var failure = post(with: Self.embedded(failed, tx), &tx)
            // If the letter was refused, the embedded event may have made it too large or too deeply nested. Try again
            // without the event.
            if let status = failure?.status, status < 500 { failure = post(with: .null, &tx) }
            if let failure {
                tx.log(.warning, "group \(name): cannot write a dead letter (\(failure.message))")
                // Retry only failures of the node, such as a full disk, because only those are transient.
                guard failure.status < 500 else { return postpone(key, of: name, ms: 1_000, &tx) }
            }
        }
        table.groups[name]?.decider.counters.deadLettered += 1
        decide(name, .void(key), &tx)
    }

    /// Whether the event at a position is the dead letter of the failed event with this id. Nil if this node knows
    /// nothing but its id.
    private static func isLetter(
        at position: Int, for id: UUID, on topic: [UInt8], _ tx: borrowing Transaction
    ) -> Bool? {
        if tx.events.holds(position) { return isDeadLetter(FoundEvent(at: position, tx.events), on: topic, tx) }
        let correlation = Array(id.text.utf8)
        return tx.events.index.matches(position, topic: topic.span.bytes, correlation: correlation.span.bytes)
    }

    /// Whether an event is a dead letter. `topic` is canonical text, or nil for any topic.
    private static func isDeadLetter(_ event: FoundEvent, on topic: [UInt8]?, _ tx: borrowing Transaction) -> Bool {
        tx.events.read(event, for: .node) { json -> Bool? in
            guard let view = EventView(json), view.isDeadLetter(json) else { return false }
            return topic.map { json.extracting(view.address).isEqual(to: $0) } ?? true
        } ?? false
    }

    private mutating func postpone(_ key: EntryKey, of name: String, ms: UInt64, _ tx: inout Transaction) {
        decide(name, .received(.nack(key, attempt: 0, delayMs: ms), from: watch.view.me), &tx)
    }

    /// The event to embed in a dead letter; null if it does not fit.
    private static func embedded(_ event: FoundEvent, _ tx: borrowing Transaction) -> JSONValue {
        tx.events.read(event, for: .node) {
            $0.byteCount + 8_192 <= LogEntry.maximumBodyBytes ? tx.meter.parse($0) : nil
        } ?? .null
    }
}
