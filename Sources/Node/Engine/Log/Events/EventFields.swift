import JSON

/// The scanned fields of a client's event, which are not validated yet. An event that has a `topic` and no `scope` is a
/// bus event, and any other is a SEMP event.
///
/// The two kinds have different fields, and the kind is certain only at the end of the event. If the first keys suggest
/// a bus event, the scan assumes one, and starts again in the rare case that this was wrong.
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
        }
        try semp.read(&scanner, bytes)
    }

    /// Whether `topic` or `data` comes before `scope`. It reads only up to the first of them.
    @inline(__always) private static func suggestsBus(_ start: JSONScanner, _ bytes: RawSpan) throws(JSONError) -> Bool
    {
        var scanner = start
        try scanner.enterObject(bytes)
        while let key = try scanner.nextKey(bytes) {
            if JSONText.matches(key, "topic", bytes) || JSONText.matches(key, "data", bytes) { return true }
            if JSONText.matches(key, "scope", bytes) { return false }
            _ = try scanner.value(bytes)
        }
        return false
    }
}
