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

    private static let windowMs: UInt64 = 90 * 60_000
    private var windows: [UInt64: [Owner: Int]] = [:]

    var byOwner: [Owner: Int] { windows.values.reduce(into: [:]) { $0.merge($1, uniquingKeysWith: +) } }

    var rows: [Row] {
        windows.flatMap { window, sums in sums.map { Row(window: window, owner: $0.key, bytes: $0.value) } }
            .sorted { ($0.window, $0.owner) < ($1.window, $1.owner) }
    }

    subscript(owner: Owner) -> Int { windows.values.reduce(0) { $0 + ($1[owner] ?? 0) } }

    mutating func add(_ bytes: Int, to owner: Owner, atMs: UInt64) {
        if bytes > 0, !owner.isOperator { windows[atMs / Self.windowMs, default: [:]][owner, default: 0] += bytes }
    }

    /// Forgets old windows, and those from a clock that was far ahead.
    mutating func advance(toMs nowMs: UInt64) {
        let current = nowMs / Self.windowMs
        for window in windows.keys where max(window, current) - min(window, current) > 1 { windows[window] = nil }
    }

    /// Merges encoded rows. Both sides may have counted the same events, so the larger sum wins.
    mutating func merge(rows bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        while cursor.remaining > 0 {
            let window = try cursor.varint(bytes)
            let owner = Owner(key: Name(try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)))
            // The limit keeps a peer's numbers from overflowing a sum.
            let sum = max(Int(min(try cursor.varint(bytes), 1 << 36)), windows[window]?[owner] ?? 0)
            windows[window, default: [:]][owner] = sum
        }
    }
}
