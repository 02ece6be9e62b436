import CRDT

/// An entry in a frame from a peer.
struct ReceivedEntry: Sendable {
    let sequence: UInt64
    /// The range of the entry in the frame.
    let range: Range<Int>
    let header: LogEntry
}

/// Applies entries of peers, each request as a whole, and keeps entries that arrive too early.
///
/// The entries of a request lie in one frame, and bit 7 of their first bytes marks them. A node applies all of them, or
/// lets all of them wait. So the vector of every node ends between two requests, and a repair begins with a whole one.
/// A faulty peer may still cut a request in two. Then each part counts as a request, because the rest may never arrive.
extension Replication {
    private enum Decision { case apply, wait }

    mutating func receiveEntries(
        _ cursor: inout ByteCursor, _ bytes: RawSpan, on i: Int, clockMs: UInt64, now: Instant,
        into effects: inout [Effect]
    ) throws(DecodeError) {
        var reader = EntryReader()
        noteProgress(links[i].id, now: now)
        var request = received
        received = []
        defer {
            request.removeAll(keepingCapacity: true)
            received = request
        }
        while let first = try reader.next(&cursor, bytes) {
            let slot = try slot(ofPeers: first.replica)
            let head = log.head(of: slot)
            request.removeAll(keepingCapacity: true)
            var entry = first
            while true {
                if entry.sequence > head {
                    let header = try LogEntry(bytes.extracting(entry.range))
                    if header.kind == .survey {
                        let name = VersionVector.Entry(replica: entry.replica, sequence: entry.sequence)
                        survey.arrived(name, over: links[i].id)
                    }
                    request.append(ReceivedEntry(sequence: entry.sequence, range: entry.range, header: header))
                } else {
                    counters.duplicates += 1
                    noteDuplicate(slot, from: i)
                }
                guard reader.isInRequest(cursor, bytes), let next = try reader.next(&cursor, bytes) else { break }
                entry = next
            }
            if isRelaying { links[i].vector.advance(entry.replica, to: entry.sequence) }
            guard let first = request.first else { continue }
            guard slot != log.mine else {
                // Only this node writes its own log. Either it has lost the end of the log, or another process runs
                // under its id.
                return effects.append(.reset(ownLogForked(seenAt: links[i].peer, known: links[i].vector)))
            }
            if skipped.contains(slot), repairing?.link == links[i].id { skipped.remove(slot) }
            var canApply = first.sequence == head + 1 && !skipped.contains(slot)
            for entry in request where canApply {
                canApply = try decide(entry.header, bytes.extracting(entry.range), clockMs: clockMs, now: now) == .apply
            }
            if canApply {
                for entry in request {
                    append(slot: slot, sequence: entry.sequence, entry.header, entry: bytes.extracting(entry.range))
                }
                if !reorderBuffer.isEmpty { drainReorderBuffer(clockMs: clockMs, now: now) }
            } else {
                counters.waited += request.count
                if isRelaying, reorderBuffer.entry(slot: slot, sequence: first.sequence) != nil {
                    noteDuplicate(slot, from: i)
                }
                reorderBuffer.keep(slot: slot, request, of: bytes)
            }
        }
    }

    /// The slot of a log that a peer names. Throws if there are more logs than a vector can name.
    mutating func slot(ofPeers replica: ReplicaID) throws(DecodeError) -> Int {
        if let slot = log.knownSlot(of: replica) { return slot }
        guard log.logCount < VersionVector.maximumEntries else { throw .tooLong(limit: VersionVector.maximumEntries) }
        let slot = log.slot(of: replica)
        // Another log may have used the slot before.
        reorderBuffer.forget(slot: slot)
        for i in links.indices {
            if (links[i].repair?.count ?? 0) > slot { links[i].repair?[slot] = 1 }
            links[i].lazy.remove(slot)
        }
        return slot
    }

    private mutating func append(slot: Int, sequence: UInt64, _ header: LogEntry, entry: RawSpan) {
        _ = log.append(slot: slot, time: header.time, entry: entry)
        counters.applied += 1
        isReportDue = true
        if !reorderBuffer.isEmpty { reorderBuffer.remove(slot: slot, sequence: sequence) }
        if header.kind == .survey {
            noteSurvey(
                entry.extracting(header.body),
                by: VersionVector.Entry(replica: log.replica(in: slot), sequence: sequence))
        } else {
            survey.lastWrite = max(survey.lastWrite, header.time)
        }
        if header.kind == .retirement {
            let by = VersionVector.Entry(replica: log.replica(in: slot), sequence: sequence)
            noteRetirement(entry.extracting(header.body), by: by)
        }
    }

    /// Whether an entry can be applied now, if it is the next one of its log. Throws if it is malformed.
    private mutating func decide(
        _ header: LogEntry, _ entry: RawSpan, clockMs: UInt64, now: Instant
    ) throws(DecodeError) -> Decision {
        var cursor = ByteCursor(header.dependencies)
        for _ in 0..<header.dependencyCount {
            let replica = try cursor.replica(entry)
            if !log.hasRead(replica, try cursor.varint(entry)) { return .wait }
        }
        // Entries stamped too far ahead wait until this node's clock gets there. So one wrong clock does not push the
        // stamps of the whole cluster ahead.
        let stampMs = header.time >> 16
        guard stampMs <= clockMs + settings.maxSkewMs else {
            let due = now.advanced(milliseconds: min(stampMs - clockMs - settings.maxSkewMs, 60_000))
            heldBackUntil = min(heldBackUntil ?? due, due)
            counters.heldBack += 1
            return .wait
        }
        return .apply
    }

    /// Applies all waiting requests that can be applied by now.
    mutating func drainReorderBuffer(clockMs: UInt64, now: Instant) {
        var moved = !reorderBuffer.isEmpty
        while moved {
            moved = false
            for slot in reorderBuffer.slots {
                while applyWaitingRequest(slot, clockMs: clockMs, now: now) { moved = true }
            }
        }
    }

    /// Applies the next request of a log if all of it waits here and can be applied. Returns whether it did.
    private mutating func applyWaitingRequest(_ slot: Int, clockMs: UInt64, now: Instant) -> Bool {
        guard !skipped.contains(slot) else { return false }
        let first = log.head(of: slot) + 1
        var end = first
        while let entry = reorderBuffer.entry(slot: slot, sequence: end),
            end == first || LogEntry.joinsPrevious(entry.span.bytes)
        {
            guard let header = try? LogEntry(entry.span.bytes),
                (try? decide(header, entry.span.bytes, clockMs: clockMs, now: now)) == .apply
            else { return false }
            end += 1
        }
        for sequence in first..<end {
            guard let entry = reorderBuffer.entry(slot: slot, sequence: sequence),
                let header = try? LogEntry(entry.span.bytes)
            else { return false }
            append(slot: slot, sequence: sequence, header, entry: entry.span.bytes)
        }
        return end > first
    }
}
