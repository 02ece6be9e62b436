import CRDT
import JSON
import Gossip

/// Conflict reports (docs/reference/conflicts.md). A partition has *healed* once the lost members are back and all
/// their writes have been applied. One node then publishes the conflicts between the sides in a `cluster.healed` event.
extension Engine {
    /// Values in a conflict are truncated to this many bytes.
    private static let maximumShownBytes = 256

    /// Records a conflict between two sides of a partition. Outside a partition it is an ordinary race, and is not
    /// reported.
    mutating func noteConflict(_ conflict: Conflict) {
        if partitions.isWatching { partitions.note(conflict) }
    }

    /// Marks the pending conflict report as incomplete.
    mutating func notePartialHeal() { partitions.isPartial = true }

    /// Whether retention has dropped entries that were written since a member was lost.
    var lacksPartitionHistory: Bool {
        partitions.separations.values.contains { !cluster.log.gaps(behind: cluster.log.expanded($0.known)).isEmpty }
    }

    // MARK: - Watching

    /// Checks a peer's entry for conflicts before it is applied, while members are lost or have just returned.
    mutating func watch(_ position: Int, _ kind: EntryKind, _ body: Range<Int>, at stamp: HybridTimestamp) {
        let sequence = cluster.log.record(at: position).sequence
        let node = writer(of: stamp)
        guard let before = partitions.separations[node]?.known,
            sequence > cluster.log.head(of: stamp.replica, in: before)
        else { return }
        let causes = cluster.log.read(position) { (try? LogEntry($0))?.dependencies(in: $0) ?? [] }
        let context = partitions.note(node, hasRead: causes)
        partitions.postpone()
        guard kind == .put else { return }
        let put = cluster.log.read(position) { try? DocumentMap.decode($0.extracting(body)) }
        guard let put, let (kind, _) = DocumentKind.split(Array(put.document.utf8).span.bytes) else { return }
        if declarations.movingKinds.contains(kind), isConcurrentWithDeletion(put.changes, of: put.document, context) {
            notePartialHeal()
        }
        for change in put.changes { compare(change, of: put.document, kind, at: stamp, context) }
    }

    /// Whether one side has deleted work to which both sides have written. Its repeated steps are then unknown.
    private func isConcurrentWithDeletion(
        _ changes: [DocumentMap.Change], of document: String, _ context: VersionVector
    ) -> Bool {
        switch changes.first {
        case .expireDocument?:
            return documents.fields(of: document).contains { isConcurrent($0.stamp, context: context) }
        case .set?:
            guard documents.exists(document) else { return true }
            // The other side has started it later than this side, so it has outlived the deletion.
            return documents.lastRemoval(of: document).map { $0.milliseconds >= partitions.sinceMs ?? 0 } ?? false
        default: return false
        }
    }

    /// Compares a lost member's write with the local state.
    private mutating func compare(
        _ change: DocumentMap.Change, of document: String, _ kind: DocumentKind, at stamp: HybridTimestamp,
        _ context: VersionVector
    ) {
        let (field, value): (String, [UInt8]?)
        switch change {
        case .set(let name, let bytes): (field, value) = (name, bytes)
        case .unset(let name): (field, value) = (name, nil)
        case .create, .expire, .expireDocument, .expireFields: return
        case .remove:
            // The removal conflicts with concurrent local writes to the document.
            let late = documents.fields(of: document).filter { isConcurrent($0.stamp, context: context) }
            guard let last = late.last(where: { declarations.isReported(kind, $0.name) }) else { return }
            return partitions.note(
                Conflict(
                    kind: .overwrittenField, subject: document, detail: last.name,
                    kept: stamp > last.stamp ? "removed" : Self.shown(last.value),
                    lost: stamp > last.stamp ? Self.shown(last.value) : "the deletion of an earlier value"))
        }
        guard declarations.isReported(kind, field), let stored = documents.write(to: field, of: document) else {
            return
        }
        let earlier = partitions.contest(for: field, of: document)
        // An earlier write of the other side may have replaced this side's.
        let isOwn = partitions.separations[writer(of: stored.stamp)] == nil
        guard let own = isOwn ? Self.summary(of: stored.value, at: stored.stamp) : earlier?.own,
            isConcurrent(own.stamp, context: context)
        else { return }
        if let earlier, earlier.own.stamp == own.stamp, earlier.rival > stamp { return }
        // This side's value has moved into a blob. Only a majority moves work, so the other side still has its own value,
        // and compares it with this side's log.
        if own.hash == nil, declarations.movingKinds.contains(kind) {
            if lacksPartitionHistory { notePartialHeal() }
            return
        }
        let theirs = Self.summary(of: value, at: stamp)
        let (kept, lost) = stamp > own.stamp ? (theirs, own) : (own, theirs)
        let plain = Conflict(
            kind: .overwrittenField, subject: document, detail: field, kept: kept.shown, lost: lost.shown)
        let conflict = own.hash == theirs.hash ? nil : declarations.interpretations[kind]?(plain) ?? plain
        partitions.note(PartitionTracker.Contest(own: own, rival: stamp, conflict: conflict), for: field, of: document)
    }

    private static func summary(of value: [UInt8]?, at stamp: HybridTimestamp) -> PartitionTracker.Write {
        PartitionTracker.Write(stamp: stamp, hash: value.map { XXH64.hash($0.span.bytes) }, shown: shown(value))
    }

    /// Whether the locally stored write `here` is concurrent with a lost member's write. `context` is the version
    /// vector that the member had applied when it wrote.
    ///
    /// Two lost members may have been on one side, where concurrent writes are an ordinary race. If they were not, they
    /// find the conflict themselves.
    private func isConcurrent(_ here: HybridTimestamp, context: VersionVector) -> Bool {
        partitions.separations[writer(of: here)] == nil
            && here.time > cluster.log.time(of: here.replica, at: cluster.log.head(of: here.replica, in: context))
    }

    /// Records the fields that both sides wrote, as found by a merge of states.
    mutating func noteConflicts(_ found: [DocumentMap.Join.Conflict]) {
        guard partitions.isWatching else { return }
        partitions.postpone()
        if found.count == DocumentMap.Join.maximumConflicts { notePartialHeal() }
        for write in found {
            guard let (kind, _) = DocumentKind.split(Array(write.document.utf8).span.bytes),
                declarations.isReported(kind, write.field)
            else { continue }
            if write.kept == nil || write.lost == nil, declarations.movingKinds.contains(kind) {
                notePartialHeal()
                continue
            }
            let conflict = Conflict(
                kind: .overwrittenField, subject: write.document, detail: write.field, kept: Self.shown(write.kept),
                lost: Self.shown(write.lost))
            partitions.note(declarations.interpretations[kind]?(conflict) ?? conflict)
        }
    }

    private static func shown(_ value: [UInt8]?) -> String {
        guard let value else { return "removed" }
        let text = String(decoding: value.prefix(maximumShownBytes), as: UTF8.self)
        return value.count > maximumShownBytes ? text + "…" : text
    }

    /// Tracks membership changes, and publishes the conflict report of a healed partition when it is due.
    mutating func advancePartitions(_ reaction: inout Reaction) {
        if partitions.seenMembers != cluster.memberChanges {
            partitions.seenMembers = cluster.memberChanges
            let (log, replication) = (cluster.log, cluster.replication)
            partitions.follow(
                listedMembers, me: settings.replica, nowMs: cluster.nowMs(reaction.now), now: reaction.now,
                known: log.vector,
                read: { replication.lastRead(by: $0) ?? VersionVector() })
        }
        guard partitions.isWatching, !partitions.returned.isEmpty else { return }
        guard allows(.write) else {
            return partitions.postpone()
        }
        let present = cluster.membership.members.filter(\.isPresent).map(\.replica).sorted()
        let rank = present.firstIndex(of: settings.replica) ?? present.count
        let (log, replication) = (cluster.log, cluster.replication)
        partitions.schedule(now: reaction.now, pauseMs: settings.profile.probeIntervalMs, rank: rank) { peer in
            replication.vector(of: peer).map { log.hasRead($0) } ?? false
        }
        guard let due = partitions.due, due <= reaction.now else { return }
        // Mark the report as incomplete if this node was removed from the cluster. Its services then make no decisions,
        // and so have not searched for their conflicts.
        if isRemoved { notePartialHeal() }
        noteWritesOfRevoked()
        if let report = partitions.takeReport() { publish(report, &reaction) }
    }

    // MARK: - Reporting

    private mutating func publish(_ report: PartitionTracker.Report, _ reaction: inout Reaction) {
        func member(_ name: String, _ replica: ReplicaID) -> JSONValue {
            .object([("name", .string(name)), ("replica", .string(replica.description))])
        }
        let back = Set(report.returned.map(\.replica))
        let others = cluster.membership.members.filter { $0.isPresent && !back.contains($0.replica) }
        let since = report.returned.map(\.sinceMs).min() ?? cluster.nowMs(reaction.now)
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
        do throws(NodeError) {
            try publish(
                topic: SystemTopic.cluster, "cluster.healed", source: settings.name,
                data: JSONValue.object(fields).encoded(), &reaction)
        } catch {
            reaction.effects.append(
                .log(.warning, "cannot publish the report of a healed partition (\(error.message))"))
        }
    }

    /// Compares this node's pending conflict report with the event, if that is another node's report.
    mutating func noteHealed(_ position: Int, _ view: EventView) {
        let event = readEvent(at: position) { json -> JSONValue? in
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
        partitions.reported(members, listing: listed)
    }
}
