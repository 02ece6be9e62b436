/// Reads the records of one file through a sliding window, and skips to the next valid record after damage.
struct RecordReader {
    enum Item {
        /// A valid record: its kind, and the range of its body in the file.
        case record(Record.Kind, Range<Int>)
        /// The invalid bytes up to the next valid record or the end of the file.
        case damage(at: UInt64, bytes: UInt64)
        /// The end of the written data.
        case end
    }

    private static let windowBytes = 4 << 20

    let file: DataFile
    let size: UInt64
    /// Bytes of the file, at least those since the last `release`.
    private(set) var window: [UInt8] = []
    /// The offset in the file of the first byte of the window.
    private var base: UInt64 = 0
    /// The index of the next byte in the window.
    private var at = 0
    /// The window before this index may be discarded.
    private var released = 0

    init(_ file: DataFile, size: UInt64) {
        self.file = file
        self.size = size
    }

    /// The current offset in the file.
    var offset: UInt64 { base + UInt64(at) }
    private var available: Int { window.count - at }
    private var isAllRead: Bool { base + UInt64(window.count) >= size }

    /// Reads until the window holds `count` bytes from `at` on, or the file ends.
    private mutating func fill(_ count: Int, _ directory: inout some DataDirectory) throws(StoreError) {
        guard available < count, !isAllRead else { return }
        if released > Self.windowBytes / 2 || released == at {
            window.removeSubrange(0..<released)
            base += UInt64(released)
            at -= released
            released = 0
        }
        while available < count, !isAllRead {
            let next = try directory.read(
                file, from: base + UInt64(window.count), count: max(Self.windowBytes, count - available))
            guard !next.isEmpty else { throw StoreError(.unreadable, "\(file) shrank while it was being read") }
            if window.isEmpty { window = next } else { window += next }
        }
    }

    /// Converts a range in the file to a range in `window`.
    func place(_ body: Range<Int>) -> Range<Int> { body.lowerBound - Int(base)..<body.upperBound - Int(base) }

    /// Allows the bytes read so far to be discarded.
    mutating func release() { released = at }

    mutating func preamble(_ directory: inout some DataDirectory) throws(StoreError) -> Record.Preamble {
        try fill(Record.preambleBytes, &directory)
        let found = Record.preamble(window.span.bytes, file.kind)
        at = min(window.count, Record.preambleBytes)
        return found
    }

    mutating func next(_ directory: inout some DataDirectory) throws(StoreError) -> Item {
        if let item = try valid(&directory) { return item }
        // No valid record. If only zeros remain, this is the end of the written data.
        let start = offset
        if try isZeroToTheEnd(&directory) { return .end }
        if let head = head() {
            // Only the body is damaged, so the head still gives the offset of the next record.
            try fill(Record.headBytes + head.length, &directory)
            at += min(available, Record.headBytes + head.length)
        } else {
            try skipToValid(&directory)
        }
        return .damage(at: start, bytes: offset - start)
    }

    private func head() -> (length: Int, sum: UInt32)? {
        guard available >= Record.headBytes else { return nil }
        return Record.head(window.span.bytes, at: at, file: file.number, offset: offset)
    }

    private mutating func valid(_ directory: inout some DataDirectory) throws(StoreError) -> Item? {
        try fill(Record.headBytes + 4_096, &directory)
        if available == 0 { return .end }
        guard let head = head() else { return nil }
        try fill(Record.headBytes + head.length, &directory)
        let body = at + Record.headBytes..<at + Record.headBytes + head.length
        guard isComplete(head), let kind = Record.Kind(rawValue: window[body.lowerBound]) else { return nil }
        at = body.upperBound
        return .record(kind, Int(base) + body.lowerBound + 1..<Int(base) + body.upperBound)
    }

    private mutating func isZeroToTheEnd(_ directory: inout some DataDirectory) throws(StoreError) -> Bool {
        guard window[at...].prefix(Record.headBytes).allSatisfy({ $0 == 0 }) else { return false }
        var from = offset
        while from < size {
            let next = try directory.read(file, from: from, count: Self.windowBytes)
            let isZero = next.withUnsafeBytes { bytes in bytes.allSatisfy { $0 == 0 } }
            guard isZero, !next.isEmpty else { return next.isEmpty }
            from += UInt64(next.count)
        }
        return true
    }

    /// Advances to the next offset with a valid head and body.
    private mutating func skipToValid(_ directory: inout some DataDirectory) throws(StoreError) {
        at += 1
        while true {
            if available < Record.headBytes { try fill(Self.windowBytes, &directory) }
            guard available >= Record.headBytes else {
                at = window.count
                return
            }
            if let head = head() {
                try fill(Record.headBytes + head.length, &directory)
                if isComplete(head) { return }
            }
            at += 1
        }
    }

    /// Whether the body after a head is complete and matches its checksum.
    private func isComplete(_ head: (length: Int, sum: UInt32)) -> Bool {
        guard available >= Record.headBytes + head.length else { return false }
        let bytes = window
        let body = at + Record.headBytes..<at + Record.headBytes + head.length
        return CRC32C.sum(bytes.span.bytes.extracting(body)) == head.sum
    }
}
