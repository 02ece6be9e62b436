import CRDT
import JSON

/// The event that a dead letter encloses.
///
/// A dead letter copies an event to another topic, so the grants for that topic are not enough to read it: the reader
/// also needs the grants for the enclosed event. Its visibility thus depends on more than its
/// address. Services that check a pattern once, when a client subscribes, must check dead letters on each delivery.
package struct EnclosedEvent {
    let view: EventView
    /// The range of the event's JSON within the dead letter's `data`.
    let range: Range<Int>

    /// Finds the event in the `data` of a dead letter. Returns nil if there is none, as in a client's own event of the
    /// same type.
    package init?(in data: RawSpan) {
        var found: Range<Int>?
        do throws(NodeError) {
            try JSONScanner.oneObject(data, "data", isStored: true) { (scanner, key) throws(JSONError) in
                let value = try scanner.value(data)
                if JSONText.matches(key, "event", data) { found = value.range }
            }
        } catch {
            return nil
        }
        guard let range = found, let view = EventView(data.extracting(range)) else { return nil }
        self.view = view
        self.range = range
    }
}

extension EventView {
    private static let deadLetterType = Array("dead_letter".utf8)

    @inline(__always) package func isDeadLetter(_ json: RawSpan) -> Bool {
        kind == .bus && typeText.count == "dead_letter".utf8.count
            && json.extracting(typeText).isEqual(to: Self.deadLetterType)
    }
}
