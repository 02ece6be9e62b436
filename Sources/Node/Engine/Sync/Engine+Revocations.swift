import CRDT
import Gossip
import JSON

extension Engine {
    /// How many of the newest entries are searched after a partition.
    private static let maximumReviewed = 200_000

    /// Records as conflicts the writes of callers whose last token had been revoked on the other side of a partition.
    mutating func noteWritesOfRevoked() {
        guard let ended = try? declarations.revocations?(documents) ?? [:] else { return notePartialHeal() }
        guard !ended.isEmpty else { return }
        let first = max(cluster.log.start, cluster.log.end - Self.maximumReviewed)
        if first > cluster.log.start || lacksPartitionHistory { notePartialHeal() }
        for position in first..<cluster.log.end where cluster.log.holds(position) {
            let stamp = cluster.log.stamp(at: position)
            let found = cluster.log.read(position) { bytes -> (kind: EntryKind, by: [UInt8], body: Range<Int>)? in
                guard let entry = try? LogEntry(bytes), !entry.by.isEmpty else { return nil }
                var by: [UInt8] = []
                by.append(copying: bytes.extracting(entry.by))
                return (entry.kind, by, entry.body)
            }
            guard let (kind, by, body) = found, let end = ended[Name(bytes: by)], stamp > end else { continue }
            let subject =
                kind == .put
                ? cluster.log.read(position) { (try? DocumentMap.decode($0.extracting(body)))?.document }
                : readEvent(at: position, for: .node) { EventView($0).map { "event/\($0.id.text)" } }
            guard let subject else { continue }
            noteConflict(
                Conflict(
                    kind: .wroteAfterRevocation, subject: subject, detail: String(decoding: by, as: UTF8.self),
                    kept: "its writes", lost: ""))
        }
    }
}
