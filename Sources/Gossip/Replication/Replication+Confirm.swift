import CRDT

/// Immediate reports, for writes that are acknowledged only once peers have them (docs/internals/replication.md,
/// "Push").
///
/// Normally, peers report their version vectors once per probe interval. A node that waits for copies lists the entries
/// in a `confirm` frame. The peer then sends a report (`have`) whenever one of these logs advances, until it has
/// applied the listed entries.
///
/// Only reports over a link count. A durable node sends frames only after syncing its disk, so its report implies
/// durability. Because of causal delivery, a report also covers all dependencies of the entry.
///
/// A report also covers the entries that its sender has skipped by merging a snapshot. The sender lists those first.
extension Replication {
    /// A peer that has reported an entry as applied.
    package struct Reader: Equatable, Sendable {
        package let peer: ReplicaID
        /// Whether the peer has the entry on its disk.
        package let isDurable: Bool
        /// The entries of which the peer may have only the effects.
        package var skipped = SkippedEntries()
    }

    /// A peer's progress according to its hello and its reports. A probe's digest is left out: it can overtake the
    /// frame that lists the skipped entries.
    struct Confirmed: Sendable {
        var vector: VersionVector
        /// Nil until the frame that the hello has announced arrives.
        var skipped: SkippedEntries?
    }

    /// The entries for which this node awaits confirmation. They are also requested over links that open later.
    struct Awaited: Sendable {
        /// Entries that any peer may confirm.
        var byAll = VersionVector()
        /// Entries that only durable peers may confirm.
        var byDurable = VersionVector()
    }

    /// The maximum number of logs for which a peer can request immediate acknowledgement of entries. Progress in
    /// further logs is reported only once per probe interval.
    static let maximumConfirmLogs = 1_024

    // MARK: - Requesting reports

    /// Requests a report from linked peers as soon as they have applied these entries. The requests of a burst are sent
    /// together at its end.
    package mutating func requestConfirmation(
        for wanted: VersionVector, durableOnly: Bool, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        if durableOnly { awaited.byDurable.merge(wanted) } else { awaited.byAll.merge(wanted) }
        if burst == nil { sendConfirmRequests(into: &effects, &out) }
    }

    /// Cancels all requests made with `requestConfirmation`.
    package mutating func cancelConfirmations() {
        awaited.byAll.removeAll()
        awaited.byDurable.removeAll()
    }

    /// Asks each peer for the awaited entries that it has neither confirmed nor been asked for over its link.
    mutating func sendConfirmRequests(into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !awaited.byAll.entries.isEmpty || !awaited.byDurable.entries.isEmpty else { return }
        for i in links.indices {
            listed.removeAll()
            listUnrequested(of: awaited.byAll, at: i)
            if links[i].hello.member.isDurable { listUnrequested(of: awaited.byDurable, at: i) }
            guard !listed.entries.isEmpty else { continue }
            links[i].requested.merge(listed)
            let start = Frame.begin(.confirm, into: &out)
            listed.encode(into: &out)
            finish(start, i, into: &effects, &out)
        }
    }

    private mutating func listUnrequested(of wanted: VersionVector, at i: Int) {
        for entry in wanted.entries where links[i].requested[entry.replica] < entry.sequence {
            guard log.head(of: entry.replica, in: links[i].confirmed.vector) < entry.sequence else { continue }
            listed.advance(entry.replica, to: entry.sequence)
        }
    }

    // MARK: - Sending requested reports

    /// Records a peer's request to be notified as soon as this node has applied certain entries.
    mutating func receiveConfirm(_ cursor: inout ByteCursor, _ bytes: RawSpan, of i: Int) throws(DecodeError) {
        for entry in try VersionVector(&cursor, bytes).entries
        where links[i].toConfirm.entries.count < Self.maximumConfirmLogs || links[i].toConfirm[entry.replica] > 0 {
            links[i].toConfirm.advance(entry.replica, to: entry.sequence)
            hasConfirmRequests = true
        }
    }

    /// Reports to each peer that requested confirmation, if one of the requested logs has advanced.
    mutating func sendRequestedReports(_ clock: StampFloor, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard hasConfirmRequests else { return }
        hasConfirmRequests = false
        for i in links.indices where links[i].hasConfirmRequest {
            var hasAdvanced = false
            for at in links[i].toConfirm.entries.indices.reversed() {
                let entry = links[i].toConfirm.entries[at]
                let head = log.head(of: entry.replica)
                if links[i].reported[entry.replica] < head { hasAdvanced = true }
                if entry.sequence <= head { links[i].toConfirm.remove(entry.replica) }
            }
            if hasAdvanced { sendReport(i, whole: false, clock, into: &effects, &out) }
            if links[i].hasConfirmRequest { hasConfirmRequests = true }
        }
    }

    /// Sends the skipped entries to a peer, if they have changed since it last got them.
    mutating func reportSkipped(_ i: Int, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard links[i].reportedSkipped != log.skipped.entries else { return }
        links[i].reportedSkipped = log.skipped.entries
        let start = Frame.begin(.skipped, into: &out)
        log.skipped.encode(into: &out)
        finish(start, i, into: &effects, &out)
    }

    // MARK: - Reports of peers

    /// The peers that have reported that they have applied all of these entries, sorted by id.
    package func readers(of wanted: VersionVector) -> [Reader] {
        var found: [Reader] = []
        eachReader(of: wanted) { found.append($0) }
        return found.sorted { $0.peer < $1.peer }
    }

    /// Calls `body` with each of the `readers`, in no particular order. The report of a durable peer stays valid when its
    /// link closes, because the entries are on its disk.
    package func eachReader(of wanted: VersionVector, _ body: (Reader) -> Void) {
        for i in links.indices where log.covers(links[i].confirmed.vector, wanted) {
            guard let skipped = links[i].confirmed.skipped else { continue }
            body(Reader(peer: links[i].peer, isDurable: links[i].hello.member.isDurable, skipped: skipped))
        }
        guard !lastReported.isEmpty else { return }
        for (peer, confirmed) in lastReported where log.covers(confirmed.vector, wanted) {
            guard let skipped = confirmed.skipped, !links.contains(where: { $0.peer == peer }) else { continue }
            body(Reader(peer: peer, isDurable: true, skipped: skipped))
        }
    }

    /// Saves the version vector that a peer last reported, before its link closes.
    mutating func keepLastReport(_ i: Int) {
        reportCount &+= 1
        lastSeen[links[i].peer] = links[i].vector
        guard links[i].hello.member.isDurable else { return }
        lastReported[links[i].peer] = links[i].confirmed
    }

    /// The version vector that a peer last reported; nil if it was never linked.
    package func lastRead(by peer: ReplicaID) -> VersionVector? { vector(of: peer) ?? lastSeen[peer] }

    /// Removes the saved version vectors of peers that are no longer known members.
    mutating func forgetLastReports(but known: [ReplicaID]) {
        if !lastSeen.isEmpty { lastSeen = lastSeen.filter { known.contains($0.key) } }
        if !evictedAtPeers.isEmpty {
            evictedAtPeers = evictedAtPeers.filter { known.contains($0.key) && !log.hasRead($0.value) }
        }
        guard !lastReported.isEmpty else { return }
        lastReported = lastReported.filter { known.contains($0.key) }
    }
}
