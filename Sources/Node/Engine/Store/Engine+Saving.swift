import CRDT
import Gossip

/// Snapshots on the disk. Each is taken where a segment begins, so the segments from that one on hold all later
/// entries.
///
/// | record | |
/// |---|---|
/// | head | as in a segment |
/// | members | rumors |
/// | part | a `SnapshotPart`, repeated |
/// | merged | the number of parts, and `Heads` |
/// | snapshotEnd | how many records came before |
extension Engine {
    /// A snapshot that is being written to the disk.
    struct SavingState: Sendable {
        let number: UInt64
        var snapshot: Snapshot
        var parts = 0
        /// The log position of the oldest entry in memory when the snapshot began.
        let start: Int
        /// `Engine.stateBytes` at that time.
        let stateBytes: Int
        /// Bytes submitted so far, which is also the offset of the next write.
        var bytes = 0
        var records = 0
        /// Parts submitted since the disk last responded.
        var unheard = 0
        /// When the next part may be submitted; nil while waiting for the disk.
        var nextPart: Instant?
        var isFinished = false

        /// Appends a record to the bytes of the next write.
        mutating func append(_ kind: Record.Kind, _ body: [UInt8], into out: inout [UInt8]) {
            let start = Record.begin(kind, into: &out)
            out += body
            Record.end(start, of: number, base: UInt64(bytes), into: &out)
            records += 1
        }
    }

    /// The maximum number of parts that are submitted before waiting for the disk.
    private static let partsInARow = 16

    mutating func beginSaving(_ reaction: inout Reaction) {
        guard let number = wal?.number else { return }
        wal?.beganSnapshot()
        store.saving = SavingState(
            number: number, snapshot: Snapshot(self, for: nil), start: cluster.log.start, stateBytes: stateBytes,
            nextPart: reaction.now)
        var out: [UInt8] = []
        Record.appendPreamble(.snapshot, version: settings.version.active, into: &out)
        let head = SegmentHead(settings, cluster, follows: wal?.commits ?? 0)
        var body: [UInt8] = []
        head.encode(into: &body)
        store.saving?.append(.head, body, into: &out)
        body.removeAll()
        cluster.encodeStoredMembers(into: &body)
        store.saving?.append(.members, body, into: &out)
        hand(out, &reaction)
    }

    private mutating func hand(_ bytes: [UInt8], _ reaction: inout Reaction) {
        guard let number = store.saving?.number else { return }
        store.saving?.bytes += bytes.count
        store.saving?.unheard += 1
        reaction.effects.append(.disk(.snapshot(number, bytes)))
    }

    /// Submits the next part to the disk, if it is due.
    mutating func advanceSaving(_ reaction: inout Reaction) {
        guard let next = store.saving?.nextPart, next <= reaction.now else { return }
        guard !isLeaving else { return dropSaving(&reaction) }
        var (out, body) = ([UInt8](), [UInt8]())
        guard let part = store.saving?.snapshot.nextPart(index) else {
            // Recovery from a snapshot needs the segment that follows it, so that segment is written first.
            guard wal?.needsSegment != true else {
                store.saving?.nextPart = nil
                return reaction.effects.append(.disk(.probeSpace))
            }
            body.append(varint: UInt64(store.saving?.parts ?? 0))
            store.saving?.snapshot.heads.encode(into: &body)
            store.saving?.append(.merged, body, into: &out)
            body.removeAll()
            body.append(varint: UInt64(store.saving?.records ?? 0))
            store.saving?.append(.snapshotEnd, body, into: &out)
            hand(out, &reaction)
            store.saving?.nextPart = nil
            store.saving?.isFinished = true
            return reaction.effects.append(.disk(.finishSnapshot(store.saving?.number ?? 0)))
        }
        // Unserved events include private messages.
        let isSealed = part.kind == .unserved && store.recordSeal != nil
        if isSealed { body.append(Record.Kind.part.rawValue) }
        part.encode(into: &body)
        if isSealed { store.recordSeal?.seal(&body, from: 0) }
        store.saving?.append(isSealed ? .sealed : .part, body, into: &out)
        store.saving?.parts += 1
        hand(out, &reaction)
        let mustWait = (store.saving?.unheard ?? 0) >= Self.partsInARow
        store.saving?.nextPart = mustWait ? nil : reaction.now.advanced(milliseconds: 1)
        if mustWait { reaction.effects.append(.disk(.probeSpace)) }
    }

    /// Resumes saving after the disk has processed all submitted parts.
    mutating func continueSaving(now: Instant) {
        guard store.saving?.isFinished == false, store.saving?.nextPart == nil else { return }
        store.saving?.unheard = 0
        store.saving?.nextPart = now
    }

    mutating func dropSaving(_ reaction: inout Reaction) {
        guard let number = store.saving?.number else { return }
        store.saving = nil
        reaction.effects.append(.disk(.dropSnapshot(number)))
    }

    mutating func saved(_ number: UInt64, _ reaction: inout Reaction) {
        guard let done = store.saving, done.number == number else { return }
        store.saving = nil
        let saved = WriteAheadLog.Saved(
            number: number, start: done.start, bytes: done.bytes, stateBytes: done.stateBytes)
        wal?.savedSnapshot(saved, into: &reaction.effects)
    }
}
