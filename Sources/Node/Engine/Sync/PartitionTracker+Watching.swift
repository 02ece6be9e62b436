import CRDT
import Gossip
import JSON

/// Conflict reports (docs/reference/conflicts.md). A partition has *healed* once the lost members are back and all
/// their writes have been applied. One node then publishes the conflicts between the sides in a `cluster.healed` event.
extension PartitionTracker {
    /// Values in a conflict are truncated to this many bytes.
    private static let maximumShownBytes = 256

    /// Records a conflict between two sides of a partition. Outside a partition it is an ordinary race, and is not
    /// reported.
    mutating func noteConflict(_ conflict: Conflict) {
        if isWatching { note(conflict) }
    }

    /// Marks the pending conflict report as incomplete.
    mutating func notePartialHeal() { isPartial = true }

    /// Whether retention has dropped entries that were written since a member was lost.
    func lacksPartitionHistory(_ kernel: borrowing Kernel) -> Bool {
        separations.values.contains { !kernel.cluster.log.gaps(behind: kernel.cluster.log.expanded($0.known)).isEmpty }
    }

    /// Checks a peer's entry for conflicts before it is applied, while members are lost or have just returned.
    mutating func watch(
        _ position: Int, _ kind: EntryKind, _ body: Range<Int>, at stamp: HybridTimestamp, _ kernel: inout Kernel
    ) {
        let sequence = kernel.cluster.log.record(at: position).sequence
        let node = kernel.writer(of: stamp)
        guard let before = separations[node]?.known,
            sequence > kernel.cluster.log.head(of: stamp.replica, in: before)
        else { return }
        let causes = kernel.cluster.log.read(position) { (try? LogEntry($0))?.dependencies(in: $0) ?? [] }
        let context = note(node, hasRead: causes)
        postpone()
        guard kind == .put else { return }
        let put = kernel.cluster.log.read(position) { try? DocumentMap.decode($0.extracting(body)) }
        guard let put, let (kind, _) = DocumentKind.split(Array(put.document.utf8).span.bytes) else { return }
        if kernel.declarations.movingKinds.contains(kind),
            isConcurrentWithDeletion(put.changes, of: put.document, context, kernel)
        {
            notePartialHeal()
        }
        for change in put.changes { compare(change, of: put.document, kind, at: stamp, context, &kernel) }
    }

    /// Whether one side has deleted work to which both sides have written. Its repeated steps are then unknown.
    private func isConcurrentWithDeletion(
        _ changes: [DocumentMap.Change], of document: String, _ context: VersionVector, _ kernel: borrowing Kernel
    ) -> Bool {
        switch changes.first {
        case .expireDocument?:
            return kernel.documents.fields(of: document).contains { isConcurrent($0.stamp, context: context, kernel) }
        case .set?:
            guard kernel.documents.exists(document) else { return true }
            // The other side has started it later than this side, so it has outlived the deletion.
            return kernel.documents.lastRemoval(of: document).map { $0.milliseconds >= sinceMs ?? 0 } ?? false
        default: return false
        }
    }

    /// Compares a lost member's write with the local state.
    private mutating func compare(
        _ change: DocumentMap.Change, of document: String, _ kind: DocumentKind, at stamp: HybridTimestamp,
        _ context: VersionVector, _ kernel: inout Kernel
    ) {
        let (field, value): (String, [UInt8]?)
        switch change {
        case .set(let name, let bytes): (field, value) = (name, bytes)
        case .unset(let name): (field, value) = (name, nil)
        case .create, .expire, .expireDocument, .expireFields: return
        case .remove:
            // The removal conflicts with concurrent local writes to the document.
            let late = kernel.documents.fields(of: document).filter { isConcurrent($0.stamp, context: context, kernel) }
            guard let last = late.last(where: { kernel.declarations.isReported(kind, $0.name) }) else { return }
            return note(
                Conflict(
                    kind: .overwrittenField, subject: document, detail: last.name,
                    kept: stamp > last.stamp ? "removed" : Self.shown(last.value),
                    lost: stamp > last.stamp ? Self.shown(last.value) : "the deletion of an earlier value"))
        }
        guard kernel.declarations.isReported(kind, field), let stored = kernel.documents.write(to: field, of: document)
        else {
            return
        }
        let earlier = contest(for: field, of: document)
        // An earlier write of the other side may have replaced this side's.
        let isOwn = separations[kernel.writer(of: stored.stamp)] == nil
        guard let own = isOwn ? Self.summary(of: stored.value, at: stored.stamp) : earlier?.own,
            isConcurrent(own.stamp, context: context, kernel)
        else { return }
        if let earlier, earlier.own.stamp == own.stamp, earlier.rival > stamp { return }
        // This side's value has moved into a blob. Only a majority moves work, so the other side still has its own value,
        // and compares it with this side's log.
        if own.hash == nil, kernel.declarations.movingKinds.contains(kind) {
            if lacksPartitionHistory(kernel) { notePartialHeal() }
            return
        }
        let theirs = Self.summary(of: value, at: stamp)
        let (kept, lost) = stamp > own.stamp ? (theirs, own) : (own, theirs)
        let plain = Conflict(
            kind: .overwrittenField, subject: document, detail: field, kept: kept.shown, lost: lost.shown)
        let conflict = own.hash == theirs.hash ? nil : kernel.declarations.interpretations[kind]?(plain) ?? plain
        note(PartitionTracker.Contest(own: own, rival: stamp, conflict: conflict), for: field, of: document)
    }

    private static func summary(of value: [UInt8]?, at stamp: HybridTimestamp) -> PartitionTracker.Write {
        PartitionTracker.Write(stamp: stamp, hash: value.map { XXH64.hash($0.span.bytes) }, shown: shown(value))
    }

    /// Whether the locally stored write `here` is concurrent with a lost member's write. `context` is the version
    /// vector that the member had applied when it wrote.
    ///
    /// Two lost members may have been on one side, where concurrent writes are an ordinary race. If they were not, they
    /// find the conflict themselves.
    private func isConcurrent(_ here: HybridTimestamp, context: VersionVector, _ kernel: borrowing Kernel) -> Bool {
        separations[kernel.writer(of: here)] == nil
            && here.time
                > kernel.cluster.log.time(of: here.replica, at: kernel.cluster.log.head(of: here.replica, in: context))
    }

    /// Records the fields that both sides wrote, as found by a merge of states.
    mutating func noteConflicts(_ found: [DocumentMap.Join.Conflict], _ kernel: borrowing Kernel) {
        guard isWatching else { return }
        postpone()
        if found.count == DocumentMap.Join.maximumConflicts { notePartialHeal() }
        for write in found {
            guard let (kind, _) = DocumentKind.split(Array(write.document.utf8).span.bytes),
                kernel.declarations.isReported(kind, write.field)
            else { continue }
            if write.kept == nil || write.lost == nil, kernel.declarations.movingKinds.contains(kind) {
                notePartialHeal()
                continue
            }
            let conflict = Conflict(
                kind: .overwrittenField, subject: write.document, detail: write.field, kept: Self.shown(write.kept),
                lost: Self.shown(write.lost))
            note(kernel.declarations.interpretations[kind]?(conflict) ?? conflict)
        }
    }

    private static func shown(_ value: [UInt8]?) -> String {
        guard let value else { return "removed" }
        let text = String(decoding: value.prefix(maximumShownBytes), as: UTF8.self)
        return value.count > maximumShownBytes ? text + "…" : text
    }
}
