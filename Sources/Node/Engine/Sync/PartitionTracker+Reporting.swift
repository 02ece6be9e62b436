import CRDT
import Gossip
import JSON

extension PartitionTracker {
    /// How many of the newest entries are searched after a partition.
    private static let maximumReviewed = 200_000

    /// Tracks membership changes. Returns the data of a `cluster.healed` event if this node has to publish one now.
    mutating func advance(_ removalState: RemovalState, _ kernel: borrowing Kernel, _ reaction: inout Reaction)
        -> JSONValue?
    {
        if seenMembers != kernel.cluster.memberChanges {
            seenMembers = kernel.cluster.memberChanges
            let (log, replication) = (kernel.cluster.log, kernel.cluster.replication)
            follow(
                removalState.listedMembers(kernel), me: kernel.settings.replica,
                nowMs: kernel.cluster.nowMs(reaction.now), now: reaction.now,
                known: log.vector,
                read: { replication.lastRead(by: $0) ?? VersionVector() })
        }
        guard isWatching, !returned.isEmpty else { return nil }
        guard kernel.allows(.write) else {
            postpone()
            return nil
        }
        let present = kernel.cluster.membership.members.filter(\.isPresent).map(\.replica).sorted()
        let rank = present.firstIndex(of: kernel.settings.replica) ?? present.count
        let (log, replication) = (kernel.cluster.log, kernel.cluster.replication)
        schedule(now: reaction.now, pauseMs: kernel.settings.profile.probeIntervalMs, rank: rank) { peer in
            replication.vector(of: peer).map { log.hasRead($0) } ?? false
        }
        guard let due = self.due, due <= reaction.now else { return nil }
        // Mark the report as incomplete if this node was removed from the cluster. Its services then make no decisions,
        // and so have not searched for their conflicts.
        if kernel.isRemoved { notePartialHeal() }
        noteWritesOfRevoked(kernel)
        guard let report = takeReport() else { return nil }
        return announce(report, kernel, &reaction)
    }

    private func announce(_ report: PartitionTracker.Report, _ kernel: borrowing Kernel, _ reaction: inout Reaction)
        -> JSONValue
    {
        func member(_ name: String, _ replica: ReplicaID) -> JSONValue {
            .object([("name", .string(name)), ("replica", .string(replica.description))])
        }
        let back = Set(report.returned.map(\.replica))
        let others = kernel.cluster.membership.members.filter { $0.isPresent && !back.contains($0.replica) }
        let since = report.returned.map(\.sinceMs).min() ?? kernel.cluster.nowMs(reaction.now)
        let conflicts = report.conflicts.map(\.json)
        let fields: [(key: String, value: JSONValue)] = [
            ("partitioned_at", .time(since)),
            (
                "sides",
                .array([
                    .array(others.map { member($0.name, $0.replica) }),
                    .array(report.returned.map { member($0.name, $0.replica) }),
                ])
            ),
            ("conflicts", .array(conflicts)), ("conflict_count", .number(conflicts.count + report.excess)),
            ("complete", .bool(!report.isPartial && report.excess == 0)),
        ]
        reaction.effects.append(
            .log(
                .info,
                "healed: \(report.returned.map(\.name).joined(separator: ", ")) back; "
                    + "\(conflicts.count + report.excess) conflicts"))
        return .object(fields)
    }

    /// Compares this node's pending conflict report with the event, if that is another node's report.
    mutating func noteHealed(_ position: Int, _ view: EventView, _ kernel: borrowing Kernel) {
        let event = kernel.readEvent(at: position) { json -> JSONValue? in
            guard json.extracting(view.typeText).isEqual(to: Array("cluster.healed".utf8)),
                json.extracting(view.address).isEqual(to: Array(SystemTopic.cluster.utf8))
            else { return nil }
            return try? JSONValue(json)
        }
        guard let sides = event?["data"]?["sides"]?.elements else { return }
        var members: Set<ReplicaID> = []
        for member in sides.flatMap({ $0.elements ?? [] }) {
            if let text = member["replica"]?.string, let replica = ReplicaID(text: text) { members.insert(replica) }
        }
        let listed = (event?["data"]?["conflicts"]?.elements ?? []).compactMap(Conflict.init(json:))
        reported(members, listing: listed)
    }

    /// Records as conflicts the writes of callers whose last token had been revoked on the other side of a partition.
    mutating func noteWritesOfRevoked(_ kernel: borrowing Kernel) {
        guard let ended = try? kernel.declarations.revocations?(kernel.documents) ?? [:] else {
            return notePartialHeal()
        }
        guard !ended.isEmpty else { return }
        let first = max(kernel.cluster.log.start, kernel.cluster.log.end - Self.maximumReviewed)
        if first > kernel.cluster.log.start || lacksPartitionHistory(kernel) { notePartialHeal() }
        for position in first..<kernel.cluster.log.end where kernel.cluster.log.holds(position) {
            let stamp = kernel.cluster.log.stamp(at: position)
            let found = kernel.cluster.log.read(position) {
                bytes -> (kind: EntryKind, by: [UInt8], body: Range<Int>)? in
                guard let entry = try? LogEntry(bytes), !entry.by.isEmpty else { return nil }
                var by: [UInt8] = []
                by.append(copying: bytes.extracting(entry.by))
                return (entry.kind, by, entry.body)
            }
            guard let (kind, by, body) = found, let end = ended[Name(bytes: by)], stamp > end else { continue }
            let subject =
                kind == .put
                ? kernel.cluster.log.read(position) { (try? DocumentMap.decode($0.extracting(body)))?.document }
                : kernel.readEvent(at: position, for: .node) { EventView($0).map { "event/\($0.id.text)" } }
            guard let subject else { continue }
            noteConflict(
                Conflict(
                    kind: .wroteAfterRevocation, subject: subject, detail: String(decoding: by, as: UTF8.self),
                    kept: "its writes", lost: ""))
        }
    }
}
