import CRDT
import Engine
import Gossip
import JSON

/// The messages of a mailbox that are handed to a receiver, and not yet acknowledged.
///
/// Each message has a last-writer-wins register with its lease. A node stores the registers that it has written in one
/// field of the mailbox's document, so leases outlast their coordinator, and leave no tombstones. A lease only hides a
/// message for a time. If it is lost, the message is offered again.
struct MessageLeases: Sendable {
    static let prefix = "l/"
    static let maximumMs = 3_600_000
    static let maximumNameBytes = 256

    struct Lease: Hashable, Sendable {
        /// Empty if the message was returned.
        var id = ""
        /// The client whose next lease acknowledges this one; empty for none.
        var holder = ""
        /// The end of the lease, in milliseconds since the Unix epoch.
        var untilMs: UInt64 = 0
        /// The hybrid time of the write. The highest one counts.
        var version: UInt64 = 0
        /// How many leases the message has had, including this one.
        var attempt: UInt64 = 0

        func isNamed(_ name: String) -> Bool { id == name || holder == name }

        /// A lease that ends later than any client can ask for was written under a wrong clock.
        func isActive(atMs now: UInt64) -> Bool { now < untilMs && untilMs - now <= 2 * maximumMs }

        /// Counts the attempts of an earlier lease of the same message.
        mutating func count(after earlier: Lease?) {
            let isNew = !id.isEmpty && id != earlier?.id
            attempt = max(attempt, min(earlier?.attempt ?? 0, UInt64(UInt32.max)) + (isNew ? 1 : 0))
        }

        fileprivate func supersedes(_ other: Lease) -> Bool {
            (other.version, other.untilMs, other.id, other.attempt) < (version, untilMs, id, attempt)
        }
    }

    private var leases: [EntryName: Lease] = [:]

    var isEmpty: Bool { leases.isEmpty }

    subscript(entry: EntryName) -> Lease? { leases[entry] }

    mutating func merge(_ lease: Lease, of entry: EntryName) {
        guard let known = leases[entry] else { return leases[entry] = lease }
        var (newer, older) = lease.supersedes(known) ? (lease, known) : (known, lease)
        // The two may not have seen each other.
        newer.count(after: older)
        leases[entry] = newer
    }

    mutating func keep(where isKept: (EntryName, Lease) -> Bool) { leases = leases.filter { isKept($0.key, $0.value) } }

    /// The highest version among the leases of some messages; 0 if they have none.
    func version(of entries: [EntryName]) -> UInt64 { entries.compactMap { leases[$0]?.version }.max() ?? 0 }

    /// When the first active lease ends.
    func nextEndMs(after now: UInt64) -> UInt64? {
        leases.values.filter { $0.isActive(atMs: now) }.map(\.untilMs).min()
    }

    /// Adds the leases of a field. It lists each lease, followed by the number of its messages and their entries.
    mutating func merge(field bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        while cursor.remaining > 0 {
            let lease = Lease(
                id: try cursor.text(bytes, limit: Self.maximumNameBytes),
                holder: try cursor.text(bytes, limit: Self.maximumNameBytes), untilMs: try cursor.varint(bytes),
                version: try cursor.u64(bytes), attempt: try cursor.varint(bytes))
            for _ in 0..<(try cursor.count(bytes, limit: bytes.byteCount)) {
                merge(lease, of: EntryName(log: try cursor.replica(bytes), sequence: try cursor.varint(bytes)))
            }
        }
    }

    func encode(into out: inout [UInt8]) {
        let byLease = Dictionary(grouping: leases.keys) { leases[$0] ?? Lease() }
        for (lease, entries) in byLease.sorted(by: { $1.key.supersedes($0.key) }) {
            out.append(text: lease.id)
            out.append(text: lease.holder)
            out.append(varint: lease.untilMs)
            out.append(littleEndian: lease.version)
            out.append(varint: lease.attempt)
            out.append(varint: UInt64(entries.count))
            for entry in entries.sorted(by: { ($0.log, $0.sequence) < ($1.log, $1.sequence) }) {
                out.append(replica: entry.log)
                out.append(varint: entry.sequence)
            }
        }
    }
}

extension MessageLeases {
    /// The newest lease of a message or of one of its copies.
    func lease(of message: Mailbox.Entry, _ tx: borrowing Transaction) -> Lease? {
        guard !isEmpty else { return nil }
        let copies = message.hasCopies ? tx.events.copies(of: message.position) : []
        return ([message.position] + copies).compactMap { leases[tx.events.name(ofEntryAt: $0)] }
            .max { $1.supersedes($0) }
    }

    func hides(_ message: Mailbox.Entry, _ tx: borrowing Transaction) -> Bool {
        lease(of: message, tx)?.isActive(atMs: tx.nowMs) == true
    }
}
