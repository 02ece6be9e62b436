import JSON

/// The scanned fields of a client's event, which are not validated yet. An event that has a `topic` and no `scope` is a
/// bus event, and any other is a SEMP event.
///
/// The two kinds have different fields, and the kind is certain only at the end of the event. The scan therefore assumes
/// the kind that the first keys suggest, and starts again in the rare case that this was wrong.
package struct EventFields: ~Copyable {
    private(set) var isBus = false
    /// Only the fields of the event's kind are meaningful.
    private(set) var bus = BusFields(), semp = SEMPFields()
    private var isUsed = false

    package init() {}

    /// Scans `bytes`, which must be a single object.
    @inline(__always) mutating func read(_ bytes: RawSpan) throws(NodeError) {
        try JSONScanner.oneObject(bytes, "an event") { (scanner) throws(JSONError) in try read(&scanner, bytes) }
    }

    /// Scans the object at the scanner's position. It replaces any earlier one.
    package mutating func read(_ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError) {
        if isUsed { self = EventFields() }
        isUsed = true
        let start = scanner
        if try Self.suggestsBus(start, bytes) {
            try bus.read(&scanner, bytes)
            isBus = bus[.topic] != nil && !bus.extras.contains(key: "scope", bytes)
            guard !isBus else { return }
            scanner = start
            try semp.read(&scanner, bytes)
        } else {
            try semp.read(&scanner, bytes)
            isBus = semp[.scope] == nil && semp.extras.contains(key: "topic", bytes)
            guard isBus else { return }
            scanner = start
            try bus.read(&scanner, bytes)
        }
    }

    /// Reads up to the first key that is defined for only one kind.
    @inline(__always) private static func suggestsBus(_ start: JSONScanner, _ bytes: RawSpan) throws(JSONError) -> Bool
    {
        var scanner = start
        try scanner.enterObject(bytes)
        while let key = try scanner.nextKey(bytes) {
            if JSONText.matches(key, "topic", bytes) || JSONText.matches(key, "data", bytes) { return true }
            if JSONText.matches(key, "scope", bytes) || JSONText.matches(key, "agent_id", bytes) { return false }
            _ = try scanner.value(bytes)
        }
        return false
    }
}
