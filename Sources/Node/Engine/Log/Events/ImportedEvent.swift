import CRDT
import JSON

/// The mark of an event that an import has written. Such an event is history: lists show it, and nothing acts on it.
///
/// The mark is the event's `origin`. Only nodes set that field, and it is part of the stored JSON, so it reaches every peer,
/// snapshot and archive. Consumers do not test for it, because all three ways to receive an event exclude it: it is never
/// live (`AppliedEvent.isLive`), it matches no `Filter`, and `LogReader.read` does not return it. Code that shows history
/// must ask for it with `LogReader.readHistory`.
package enum ImportedEvent {
    /// As canonical JSON text. No node has this name, because names have no spaces.
    package static let origin = Array("data import".utf8)

    static func isMark(_ origin: JSONScanner.Value?, _ json: RawSpan) -> Bool {
        guard let origin, origin.kind == .string else { return false }
        return json.extracting(origin.inner).isEqual(to: Self.origin)
    }
}
