import CRDT
import JSON

/// Tracks how many bytes each owner's events have added to the signals. A signal that is not updated is deleted within
/// 90 minutes, so only the current and the previous 90-minute window count.
///
/// An event's timestamp selects its window, so replaying the log after a restart gives the same sums. Snapshots carry
/// the sums for the events that they include.
struct SignalGrowth: Sendable {
    struct Row: Sendable {
        let window: UInt64, owner: Owner, bytes: Int

        func encode(into out: inout [UInt8]) {
            out.append(varint: window)
            out.append(text: owner.key.text)
            out.append(varint: UInt64(bytes))
        }
    }

    private struct Window: Sendable {
        let number: UInt64
        /// The bytes by `Owner.key`.
        var sums = ByteMap<Int>()
    }

    private static let windowMs: UInt64 = 90 * 60_000
    /// In ascending order.
    private var windows: [Window] = []

    var byOwner: [Owner: Int] { rows.reduce(into: [:]) { $0[$1.owner, default: 0] += $1.bytes } }

    var rows: [Row] {
        windows.flatMap { window in
            zip(window.sums.keys, window.sums.values)
                .map { Row(window: window.number, owner: Owner(key: Name(bytes: $0)), bytes: $1) }
                .sorted { $0.owner < $1.owner }
        }
    }

    subscript(owner: Owner) -> Int {
        Self.withKey(of: owner) { key in
            var sum = 0
            for window in windows { sum += window.sums.index(of: key).map { window.sums.values[$0] } ?? 0 }
            return sum
        }
    }

    mutating func add(_ bytes: Int, to owner: Owner, atMs: UInt64) {
        if bytes > 0, !owner.isOperator { update(owner, in: atMs / Self.windowMs) { $0 += bytes } }
    }

    private mutating func update(_ owner: Owner, in window: UInt64, _ change: (inout Int) -> Void) {
        let at = windows.partitionPoint { $0.number >= window }
        if at == windows.count || windows[at].number != window { windows.insert(Window(number: window), at: at) }
        let index = Self.withKey(of: owner) { windows[at].sums.index(of: $0, default: 0) }
        change(&windows[at].sums.values[index])
    }

    private static func withKey(of owner: Owner, _ body: (RawSpan) -> Int) -> Int {
        var text = owner.key.text
        return text.withUTF8 { body(UnsafeRawBufferPointer($0).bytes) }
    }

    /// Forgets old windows, and those from a clock that was far ahead.
    mutating func advance(toMs nowMs: UInt64) {
        let current = nowMs / Self.windowMs
        windows.removeAll { max($0.number, current) - min($0.number, current) > 1 }
    }

    /// Merges encoded rows. Both sides may have counted the same events, so the larger sum wins.
    mutating func merge(rows bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        while cursor.remaining > 0 {
            let window = try cursor.varint(bytes)
            let owner = Owner(key: Name(try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)))
            // The limit keeps a peer's numbers from overflowing a sum.
            let theirs = Int(min(try cursor.varint(bytes), 1 << 36))
            update(owner, in: window) { $0 = max($0, theirs) }
        }
    }
}
