/// Splits a stream of Server-Sent Events into the data of each event (HTML standard, section 9.2.6).
package struct ServerEvents {
    private var pending: [UInt8] = []

    package init() {}

    /// Appends bytes and calls `handle` with the data of each complete event.
    package mutating func feed(_ bytes: ArraySlice<UInt8>, _ handle: (ArraySlice<UInt8>) -> Void) {
        pending += bytes
        var (start, at, data) = (0, 0, [UInt8]())
        while let feed = pending[at...].firstIndex(of: 10) {
            var line = pending[at..<feed]
            if line.last == 13 { line.removeLast() }
            at = feed + 1
            if line.isEmpty {
                if !data.isEmpty { handle(data[...]) }
                (data, start) = ([], at)
            } else if line.starts(with: "data:".utf8) {
                if !data.isEmpty { data.append(10) }
                let value = line.dropFirst(5)
                data += value.first == 32 ? value.dropFirst() : value
            }
        }
        pending.removeFirst(start)
    }
}
