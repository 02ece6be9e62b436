/// Splits a stream of Server-Sent Events into its events (HTML standard, section 9.2.6).
package struct ServerEvents {
    package struct Event {
        /// The event as it was sent, with the blank line at its end.
        package var raw: [UInt8] = []
        /// Empty for a comment.
        package var data: [UInt8] = []
    }

    private var current = Event()
    /// The offset in `current.raw` of the line that is incomplete.
    private var lineStart = 0

    package init() {}

    /// The size of the incomplete event.
    package var pendingBytes: Int { current.raw.count }

    /// Appends bytes, and returns the events that they complete. A comment outside an event counts as one.
    package mutating func events(in bytes: ArraySlice<UInt8>) -> [Event] {
        var (events, rest) = ([Event](), bytes)
        while let feed = rest.firstIndex(of: 10) {
            current.raw += rest[...feed]
            rest = rest[(feed + 1)...]
            var line = current.raw[lineStart...].dropLast()
            if line.last == 13 { line.removeLast() }
            if line.starts(with: "data:".utf8) {
                if !current.data.isEmpty { current.data.append(10) }
                current.data += line.dropFirst(line.dropFirst(5).first == 32 ? 6 : 5)
            }
            let isComplete = line.isEmpty || lineStart == 0 && line.first == UInt8(ascii: ":")
            lineStart = isComplete ? 0 : current.raw.count
            if isComplete { events.append(exchange(&current, with: Event())) }
        }
        current.raw += rest
        return events
    }

    /// Appends bytes, and calls `handle` with the data of each complete event that has any.
    package mutating func feed(_ bytes: ArraySlice<UInt8>, _ handle: (ArraySlice<UInt8>) -> Void) {
        for event in events(in: bytes) where !event.data.isEmpty { handle(event.data[...]) }
    }
}
