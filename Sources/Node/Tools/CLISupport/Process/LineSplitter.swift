/// Splits a byte stream into lines. A line longer than `maximum` is delivered in pieces.
package struct LineSplitter {
    private var pending: [UInt8] = []
    private let maximum: Int

    package init(maximum: Int = 65_536) { self.maximum = maximum }

    /// Appends bytes and calls `handle` with each complete line, without its newline.
    package mutating func feed(_ bytes: ArraySlice<UInt8>, _ handle: (ArraySlice<UInt8>) -> Void) {
        var rest = bytes
        while let newline = rest.firstIndex(of: 0x0a) {
            if pending.isEmpty {
                handle(rest[..<newline])
            } else {
                pending += rest[..<newline]
                handle(pending[...])
                pending.removeAll(keepingCapacity: true)
            }
            rest = rest[(newline + 1)...]
        }
        pending += rest
        if pending.count > maximum { finish(handle) }
    }

    /// Calls `handle` with the last line if it has no trailing newline.
    package mutating func finish(_ handle: (ArraySlice<UInt8>) -> Void) {
        if !pending.isEmpty { handle(pending[...]) }
        pending.removeAll(keepingCapacity: true)
    }
}
