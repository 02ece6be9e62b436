import CRDT
import Engine
import JSON
import ServiceKit

/// The patches of one key that some node may not have yet.
///
/// A patch writes the key's whole value, and the later of two concurrent writes wins. So each node also keeps its own
/// patches in a field of its own, and each value says which patches it includes. A reader applies the missing ones, and all
/// later ones again, in the order of their times. Nodes with the same writes therefore read the same value, and it has the
/// fields of all patches.
struct RecentPatches: Sendable {
    /// The patches that a value includes.
    struct Coverage: JSONRecord, Equatable {
        /// Identifies the value that was set last. Patches of another one do not apply.
        var base = ""
        /// It includes all patches up to this hybrid time, and those of each node up to that in `latest`.
        private var floor: UInt64 = 0, latest: [Name: UInt64] = [:]

        static let fields: [JSONField<Self>] = [
            .required("base", \.base, .text), .field("floor", \.floor, .hybridTime),
            .field("latest", \.latest, .map(of: .hybridTime)),
        ]

        init() {}

        init(base: String) { self.base = base }

        var lastTime: UInt64 { max(floor, latest.values.max() ?? 0) }

        func includes(_ patch: Patch) -> Bool { patch.time <= max(floor, latest[patch.node] ?? 0) }

        mutating func include(_ patch: Patch) { latest[patch.node] = max(patch.time, latest[patch.node] ?? 0) }

        mutating func includeAll(through time: UInt64) {
            floor = max(floor, time)
            latest = latest.filter { [floor] in $0.value > floor }
        }
    }

    struct Patch: JSONRecord {
        var node: Name = "", time: UInt64 = 0, agent: Name?
        /// Without the parts that the same node has changed again.
        var changes = JSONValue.null
        /// That of the value to which it was applied.
        var after = Coverage()

        static let fields: [JSONField<Self>] = [
            .required("node", \.node, .anyName), .required("time", \.time, .hybridTime),
            .ifSet("agent_id", \.agent, .anyName),
            .required("changes", \.changes, .json), .required("after", \.after, .record),
        ]
    }

    /// The patches of one node fit into one write. Older ones are in its value, and survive unless that loses.
    private static let maximumBytes = 1 << 20

    /// In the order of their times.
    private(set) var all: [Patch]

    init(_ patches: [Patch], of base: String) {
        all = patches.filter { $0.after.base == base }.sorted { ($0.time, $0.node) < ($1.time, $1.node) }
    }

    func missing(from coverage: Coverage) -> [Patch] { all.filter { !coverage.includes($0) } }

    /// Adds the missing patches to a value.
    func complete(_ value: inout JSONValue, _ coverage: inout Coverage) {
        for patch in Array(all.drop { coverage.includes($0) }) {
            value = value.merging(patch.changes)
            coverage.include(patch)
        }
    }

    /// The patches that a node stores after a new one. Every member has those up to the time `settled`.
    func own(adding new: Patch, settled: UInt64) -> [Patch] {
        var (kept, bytes) = ([new], new.encoded().count)
        for var patch in all.reversed() where patch.node == new.node && patch.time > settled {
            guard let rest = patch.changes.outlasting(new.changes) else { continue }
            patch.changes = rest
            bytes += patch.encoded().count
            if bytes > Self.maximumBytes { break }
            kept.append(patch)
        }
        return kept.reversed()
    }

    /// The patches of which a concurrent one has replaced a part, each reduced to that part. `value` is complete.
    func overruled(in value: JSONValue) -> [(lost: Patch, by: Patch)] {
        var found: [(lost: Patch, by: Patch)] = []
        for (at, patch) in all.enumerated() {
            let rivals = all[(at + 1)...].filter { $0.node != patch.node && !$0.after.includes(patch) }
            guard !rivals.isEmpty, !value.merging(patch.changes).means(value) else { continue }
            for rival in rivals {
                guard let part = patch.changes.contradicted(by: rival.changes) else { continue }
                var lost = patch
                lost.changes = part
                found.append((lost, rival))
                break
            }
        }
        return found
    }
}
