import CRDT

/// An entry in a frame from a peer.
struct ReceivedEntry: Sendable {
    let sequence: UInt64
    /// The range of the entry in the frame.
    let range: Range<Int>
    let header: LogEntry
}

/// Applies entries from peers in causal order, and buffers those that arrive early.
///
/// Requests are atomic. Their entries arrive in one frame, marked by `LogEntry.joinsPrevious`, and a node applies or
/// buffers all of them together. So every version vector ends at a request boundary, and a repair starts at one. If a
/// faulty peer splits a request, each part counts as a request of its own, because the rest may never arrive.
extension Replication {
    mutating func receiveEntries(
        _ cursor: inout ByteCursor, _ bytes: RawSpan, on i: Int, now: Instant, into effects: inout [Effect]
    ) throws(DecodeError) {
        var reader = EntryReader()
        noteProgress(links[i].id, now: now)
        var request = received
        received = []
        defer {
            request.removeAll(keepingCapacity: true)
            received = request
        }
        // Consecutive requests mostly belong to one log, whose slot is looked up once.
        var current: (replica: ReplicaID, slot: Int)?
        while let first = try reader.next(&cursor, bytes) {
            if current?.replica != first.replica {
                current = log.knownSlot(of: first.replica).map { (first.replica, $0) }
            }
            let head = current.map { log.head(of: $0.slot) } ?? log.head(of: first.replica)
            request.removeAll(keepingCapacity: true)
            var entry = first
            while true {
                if entry.sequence > head {
                    let header = try LogEntry(bytes.extracting(entry.range))
                    request.append(ReceivedEntry(sequence: entry.sequence, range: entry.range, header: header))
                } else {
                    counters.duplicates += 1
                }
                guard reader.isInRequest(cursor, bytes), let next = try reader.next(&cursor, bytes) else { break }
                entry = next
            }
            // Ignore placeholders for lost entries here. The sender's state may include the effects of the lost entry,
            // so a placeholder is accepted only together with that state, in a snapshot.
            guard let first = request.first, first.header.kind != .lost else { continue }
            let slot = if let current { current.slot } else { try self.slot(ofPeers: entry.replica) }
            // The peer has entries of this node's own log that this node never wrote. Only a clone of this process can
            // have written them, so the log is forked.
            guard slot != log.mine else { return fork(slot, seenAt: i, into: &effects) }
            var canApply = first.sequence == head + 1 && !isMerging
            for entry in request where canApply {
                canApply = hasDependencies(entry.header, bytes.extracting(entry.range))
            }
            if canApply {
                for entry in request {
                    append(slot: slot, sequence: entry.sequence, entry.header, entry: bytes.extracting(entry.range))
                }
                if !reorderBuffer.isEmpty { drainReorderBuffer() }
            } else {
                counters.waited += request.count
                reorderBuffer.keep(slot: slot, request, of: bytes)
            }
        }
    }

    /// Returns the index in `ReplicatedLog.logs` of a log that a peer has sent, and adds the log if it is new. Throws
    /// if there would be more active logs than a version vector can list.
    mutating func slot(ofPeers replica: ReplicaID) throws(DecodeError) -> Int {
        if let slot = log.knownSlot(of: replica) { return slot }
        guard log.logCount < VersionVector.maximumEntries + log.retirements.logCount - log.ended.count else {
            throw .tooLong(limit: VersionVector.maximumEntries)
        }
        let slot = log.slot(of: replica)
        // Indices are reused, so clear any state that an earlier log has left at this one.
        reorderBuffer.forget(slot: slot)
        for i in links.indices {
            if case .repairing(var next) = links[i].phase, slot < next.count {
                next[slot] = log.floor(of: slot)
                links[i].phase = .repairing(next: next)
            }
        }
        return slot
    }

    @discardableResult mutating func append(slot: Int, sequence: UInt64, _ header: LogEntry, entry: RawSpan) -> Int {
        let position = log.append(slot: slot, time: header.time, entry: entry)
        counters.applied += 1
        isReportDue = true
        if !reorderBuffer.isEmpty { reorderBuffer.remove(slot: slot, sequence: sequence) }
        interpret(header.kind, entry.extracting(header.body), at: position)
        if !log.covered.isEmpty { log.repairHash(slot) }
        return position
    }

    /// Processes a newly appended entry if it is one of this module's bookkeeping kinds, such as `EntryKind.retirement`.
    mutating func interpret(_ kind: EntryKind, _ body: RawSpan, at position: Int) {
        guard kind == .retirement || kind == .writer || kind == .lost else { return }
        let record = log.record(at: position)
        let name = VersionVector.Entry(replica: log.replica(in: Int(record.slot)), sequence: record.sequence)
        do throws(DecodeError) {
            switch kind {
            case .retirement:
                log.retire(try Retirement(body, by: name))
                counters.retirements += 1
            case .lost:
                log.noteHole(in: Int(record.slot), at: record.sequence)
                counters.lost += 1
            default: try log.noteWriter(body, of: name.replica, from: record.time)
            }
        } catch {
            counters.malformed += 1
        }
    }

    /// Whether this node has applied all entries that an entry depends on, apart from those of its own log.
    func hasDependencies(_ header: LogEntry, _ entry: RawSpan) -> Bool {
        var cursor = ByteCursor(header.dependencies)
        for _ in 0..<header.dependencyCount {
            guard let replica = try? cursor.replica(entry), let sequence = try? cursor.varint(entry),
                log.hasRead(replica, sequence)
            else { return false }
        }
        return true
    }

    /// Applies all buffered requests whose dependencies are now satisfied.
    mutating func drainReorderBuffer() {
        var moved = !reorderBuffer.isEmpty && !isMerging
        while moved {
            moved = false
            for slot in reorderBuffer.slots {
                while applyWaitingRequest(slot) { moved = true }
            }
        }
    }

    /// Applies the next request of a log if it is buffered and its dependencies are satisfied. Returns whether it did.
    private mutating func applyWaitingRequest(_ slot: Int) -> Bool {
        guard log.replica(in: slot).rawValue != 0 else {
            // The log has ended and was removed from memory, so discard its buffered entries. If they are still needed,
            // anti-entropy fetches them again.
            reorderBuffer.forget(slot: slot)
            return false
        }
        let first = log.head(of: slot) + 1
        var end = first
        while let entry = reorderBuffer.entry(slot: slot, sequence: end),
            end == first || LogEntry.joinsPrevious(entry.span.bytes)
        {
            guard let header = try? LogEntry(entry.span.bytes), hasDependencies(header, entry.span.bytes) else {
                return false
            }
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
