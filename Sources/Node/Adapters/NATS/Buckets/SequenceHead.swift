import CRDT
import Engine
import JSON
import Kit

/// The range of sequence numbers that one coordinator has assigned in a bucket.
///
/// A new coordinator removes its predecessor's head and continues after `last`, so a bucket normally has one head. The
/// removal loses to concurrent writes. Several heads therefore show that both sides of a partition have assigned the same
/// numbers, and that the watchers on each side have already passed the other side's revisions. The coordinator then
/// writes the current value of each affected key again, with a new number.
struct SequenceHead: JSONRecord {
    var first = 1, last = 0
    /// The coordinator from which this one took over.
    var predecessor: Name?
    /// The numbers that may have been assigned twice, until their keys have been renumbered.
    var forkStart = 0, forkEnd = 0

    static let fields: [JSONField<Self>] = [
        .required("first", \.first, .count), .required("last", \.last, .count),
        .field("predecessor", \.predecessor, .optional(.name)).omittingNull,
        .field("fork_start", \.forkStart, .count).omitting(json: "0"),
        .field("fork_end", \.forkEnd, .count).omitting(json: "0"),
    ]
    static let table = Table<Self>(.bucketHeads, "head", .record)

    func isForked(_ sequence: Int) -> Bool { forkStart <= sequence && sequence <= forkEnd }

    /// The head with which the coordinator `me` continues after these heads, given by their coordinators.
    static func continuing(_ heads: [(writer: Name, head: Self)], as me: Name) -> Self {
        let last = heads.map(\.head.last).max() ?? 0
        var next = heads.first { $0.writer == me }?.head ?? Self(first: last + 1, predecessor: heads.first?.writer)
        var starts = heads.filter { $0.head.forkEnd > 0 }.map(\.head.forkStart)
        next.forkEnd = heads.map(\.head.forkEnd).max() ?? 0
        if heads.count > 1 {
            // A head that has returned after a takeover agrees with its successor up to the successor's first number.
            let branches = heads.filter { one in !heads.contains { $0.head.predecessor == one.writer } }
            let start = (branches.isEmpty ? heads : branches).map(\.head.first).min() ?? 1
            starts.append(start)
            next.forkEnd = last
            if !heads.contains(where: { $0.writer == me }) { (next.first, next.predecessor) = (start, nil) }
        }
        (next.last, next.forkStart) = (last, starts.min() ?? 0)
        return next
    }
}
