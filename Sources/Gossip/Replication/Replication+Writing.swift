import CRDT

/// Writes the entries of this node, and pushes them to the linked peers.
extension Replication {
    /// Writes an entry of this node's log. Sends it to all linked peers, unless a request is open.
    package mutating func write(
        _ kind: EntryKind, time: UInt64, body: RawSpan, by: String = "", into effects: inout [Effect],
        _ out: inout [UInt8]
    ) -> Int {
        let position = log.write(kind, joinsPrevious: hasWrittenInRequest, time: time, body: body, by: by)
        isReportDue = true
        if openRequests > 0 { hasWrittenInRequest = true } else { push(into: &effects, &out) }
        return position
    }

    /// Writes a bookkeeping entry, such as `EntryKind.retirement`. It is sent with the next entry or the next `push`.
    mutating func write(own kind: EntryKind, time: UInt64, body: [UInt8]) {
        let position = log.write(kind, time: time, body: body.span.bytes)
        isReportDue = true
        interpret(kind, body.span.bytes, at: position)
    }

    /// Switches this node to a new log.
    mutating func beginLog(_ replica: ReplicaID) {
        log.beginLog(replica)
        for i in links.indices { links[i].pushed = 0 }
    }

    /// Begins an atomic request, whose entries peers apply all together or not at all. Requests can be nested.
    mutating func beginRequest() { openRequests += 1 }

    /// Ends a request, and sends its entries if it is the outermost one. Returns whether the caller must flush effects
    /// and reschedule.
    mutating func endRequest(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) -> Bool {
        guard openRequests > 0 else { return false }
        openRequests -= 1
        guard openRequests == 0 else { return false }
        let hasWritten = exchange(&hasWrittenInRequest, with: false)
        guard !postponesRetention else { return false }
        sendNewEntries(now: now, into: &effects, &out)
        return hasWritten || !effects.isEmpty
    }

    /// A batch of atomic requests whose entries are sent to peers together.
    struct Burst: Sendable {
        /// No entries are dropped during the batch until the logs reach this size, which is 1 MiB more than when it
        /// began.
        let maximumHeldBytes: Int
    }

    mutating func beginBurst() { burst = Burst(maximumHeldBytes: log.heldBytes + 1 << 20) }

    /// Whether the entries of a batch of requests are being collected. Dropping old entries is suspended meanwhile, so
    /// that none is dropped before it is sent.
    var postponesRetention: Bool { burst.map { log.heldBytes < $0.maximumHeldBytes } ?? false }

    /// Ends a batch of requests, and sends all of their entries to the peers, with one request for confirmation.
    mutating func endBurst(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        burst = nil
        sendConfirmRequests(into: &effects, &out)
        sendNewEntries(now: now, into: &effects, &out)
    }

    private mutating func sendNewEntries(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        for i in links.indices where links[i].phase.isRepairing { continueRepair(i, now: now, into: &effects, &out) }
        push(into: &effects, &out)
    }

    /// Sends each peer the entries of this node's log that it has not been sent yet, as far as its link takes them. Peers
    /// that are equally far share their frames, so an entry is normally copied and hashed once for all of them.
    mutating func push(into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !hasWrittenInRequest else { return }
        let head = log.head(of: log.mine)
        for i in links.indices {
            while links[i].takesPush(through: head) {
                let first = links[i].pushed + 1
                guard first >= log.floor(of: log.mine) else {
                    // Retention has dropped the next entries for this slow peer. It will request them and receive a
                    // snapshot.
                    links[i].pushed = head
                    break
                }
                let (frame, last) = encodeOwnEntries(from: first, into: &out)
                for j in i..<links.count where links[j].pushed + 1 == first && links[j].takesPush(through: head) {
                    links[j].pushed = last
                    send(frame, to: j, into: &effects)
                }
            }
        }
    }

    /// Appends one frame with entries of this node's log. Returns its range, and the sequence number of its last entry.
    private func encodeOwnEntries(from first: UInt64, into out: inout [UInt8]) -> (frame: Range<Int>, last: UInt64) {
        let (start, head) = (Frame.begin(.entries, into: &out), log.head(of: log.mine))
        var (writer, last) = (EntryWriter(), first - 1)
        while last < head, out.count - start < Self.repairFrameBytes {
            last = writer.append(requestAt: last + 1, slot: log.mine, of: log, into: &out)
        }
        return (Frame.end(start, into: &out), last)
    }
}
