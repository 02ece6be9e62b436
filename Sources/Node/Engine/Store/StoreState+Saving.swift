import CRDT
import Gossip
import JSON

/// A snapshot that is being written to the disk.
struct SavingState: Sendable {
    let number: UInt64
    var snapshot: Snapshot
    var parts = 0
    /// The log position of the oldest entry in memory when the snapshot began.
    let start: Int
    /// `StoreState.stateBytes` at that time.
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
extension StoreState {
    /// The maximum number of parts that are submitted before waiting for the disk.
    private static let partsInARow = 16

    mutating func beginSaving(_ learning: Learning, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard let number = kernel.wal?.number else { return }
        kernel.wal?.beganSnapshot()
        saving = SavingState(
            number: number, snapshot: Snapshot(kernel, learning, for: nil), start: kernel.cluster.log.start,
            stateBytes: stateBytes(learning, kernel),
            nextPart: reaction.now)
        var out: [UInt8] = []
        Record.appendPreamble(.snapshot, version: kernel.settings.version.active, into: &out)
        let head = SegmentHead(kernel.settings, kernel.cluster, follows: kernel.wal?.commits ?? 0)
        var body: [UInt8] = []
        head.encode(into: &body)
        saving?.append(.head, body, into: &out)
        body.removeAll()
        kernel.cluster.encodeStoredMembers(into: &body)
        saving?.append(.members, body, into: &out)
        hand(out, &reaction)
    }

    private mutating func hand(_ bytes: [UInt8], _ reaction: inout Reaction) {
        guard let number = saving?.number else { return }
        saving?.bytes += bytes.count
        saving?.unheard += 1
        reaction.effects.append(.disk(.snapshot(number, bytes)))
    }

    /// Submits the next part to the disk, if it is due.
    mutating func advanceSaving(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard let next = saving?.nextPart, next <= reaction.now else { return }
        guard !kernel.isLeaving else { return dropSaving(&reaction) }
        var (out, body) = ([UInt8](), [UInt8]())
        guard let part = saving?.snapshot.nextPart(kernel.index) else {
            // Recovery from a snapshot needs the segment that follows it, so that segment is written first.
            guard kernel.wal?.needsSegment != true else {
                saving?.nextPart = nil
                return reaction.effects.append(.disk(.probeSpace))
            }
            body.append(varint: UInt64(saving?.parts ?? 0))
            saving?.snapshot.heads.encode(into: &body)
            saving?.append(.merged, body, into: &out)
            body.removeAll()
            body.append(varint: UInt64(saving?.records ?? 0))
            saving?.append(.snapshotEnd, body, into: &out)
            hand(out, &reaction)
            saving?.nextPart = nil
            saving?.isFinished = true
            return reaction.effects.append(.disk(.finishSnapshot(saving?.number ?? 0)))
        }
        // Unserved events include private messages.
        let isSealed = part.kind == .unserved && kernel.recordSeal != nil
        if isSealed { body.append(Record.Kind.part.rawValue) }
        part.encode(into: &body)
        if isSealed { kernel.recordSeal?.seal(&body, from: 0) }
        saving?.append(isSealed ? .sealed : .part, body, into: &out)
        saving?.parts += 1
        hand(out, &reaction)
        let mustWait = (saving?.unheard ?? 0) >= Self.partsInARow
        saving?.nextPart = mustWait ? nil : reaction.now.advanced(milliseconds: 1)
        if mustWait { reaction.effects.append(.disk(.probeSpace)) }
    }

    /// Resumes saving after the disk has processed all submitted parts.
    mutating func continueSaving(now: Instant) {
        guard saving?.isFinished == false, saving?.nextPart == nil else { return }
        saving?.unheard = 0
        saving?.nextPart = now
    }

    mutating func dropSaving(_ reaction: inout Reaction) {
        guard let number = saving?.number else { return }
        saving = nil
        reaction.effects.append(.disk(.dropSnapshot(number)))
    }

    mutating func saved(_ number: UInt64, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard let done = saving, done.number == number else { return }
        saving = nil
        let saved = WriteAheadLog.Saved(
            number: number, start: done.start, bytes: done.bytes, stateBytes: done.stateBytes)
        kernel.wal?.savedSnapshot(saved, into: &reaction.effects)
    }
}
