import CRDT

/// Tracks which entries every member has applied, so that tombstones and old operations can be garbage-collected.
///
/// Each peer reports its version vector and a *stamp floor*: everything that it sends beyond that vector has a higher
/// timestamp. Once this node has applied that vector, no entry at or below the floor can still arrive from the peer.
/// This node is *complete* up to the lowest floor of all known members, including itself. A *cut* is that time together
/// with this node's vector. A cut is *stable* once every known member has applied its vector, because every member then
/// has all entries up to its time.
///
/// This is causal stability (Baquero, Almeida, Shoker: "Making Operation-Based CRDTs Operation-Based", DAIS 2014,
/// section 5), expressed in timestamps.
struct Stability: Sendable {
    /// A point in history: a timestamp, and a version vector that includes every entry up to that timestamp.
    struct Cut: Equatable, Sendable {
        /// A hybrid timestamp: milliseconds in the upper 48 bits, and a logical counter in the lower 16.
        let time: UInt64
        /// Includes all entries stamped up to `time`, and perhaps some later ones.
        var vector: VersionVector
    }

    /// The last report of one member.
    private struct Peer: Sendable {
        /// The member's version vector.
        var vector = VersionVector()
        /// A report that takes effect once this node has applied all entries in its vector.
        var claimed: Cut?
        /// The version vector in the member's latest report, if it listed entries that this node had not applied when
        /// the report arrived.
        var unread: VersionVector?
        /// A hybrid timestamp. All entries that can still arrive from this member have later timestamps.
        var stampFloor: UInt64 = 0

        /// `isRead` tells whether this node has applied all entries of `reported`.
        mutating func claim(_ reported: VersionVector, time: UInt64, isRead: Bool) {
            vector.merge(reported)
            unread = isRead ? nil : reported
            if isRead {
                stampFloor = max(stampFloor, time)
            } else if claimed == nil {
                claimed = Cut(time: time, vector: reported)
            }
        }
    }

    /// The points in history up to which one kind of data (`Replication.Purpose`) may later be garbage-collected,
    /// oldest first. `windowMs` is the minimum age for collection.
    private struct Ring: Sendable {
        let windowMs: UInt64
        var cuts: [Cut] = []
        /// The number of leading elements of `cuts` whose entries every known member has applied.
        var stable = 0
    }

    /// A group of members that were recently dropped from the known members. A remaining member may have entries of
    /// theirs that it has not reported yet. So garbage collection cannot advance past `stampFloor` until every known
    /// member has reported again.
    private struct Departure: Sendable {
        /// All entries of these members that can still arrive have timestamps above this one.
        var stampFloor: UInt64
        /// The restriction ends once every known member has reported that its future entries are later than this hybrid
        /// timestamp. The next `advance` sets it to the current time.
        var time = UInt64.max
    }

    /// How many points in history (`Cut`) are recorded per `Ring.windowMs`. More of them let data be collected closer
    /// to its minimum age.
    private static let cutsPerWindow: UInt64 = 16
    private static let maximumCuts = 24

    private var peers: [ReplicaID: Peer] = [:]
    /// The members passed to the last `advance`.
    private var known: Set<ReplicaID> = []
    private var rings: [Ring]
    /// The groups of departed members that still hold back garbage collection, at most two. Later departures are merged
    /// into the second, so that constant churn cannot keep the first from completing.
    private var departures: [Departure] = []
    /// Whether some cluster member has been absent for so long that garbage collection no longer waits for it.
    private(set) var hasAbsent = false
    /// The latest hybrid timestamp up to which all members have applied every entry, and for which this node has also
    /// applied everything in their reports. It then has all writes that were concurrent with those entries.
    private(set) var settledTime: UInt64 = 0
    /// The latest hybrid timestamp up to which this node has applied the entries of all members.
    private(set) var completeTime: UInt64 = 0

    /// The latest recorded hybrid timestamp up to which every cluster member has applied all entries; nil if there is
    /// none, or if a member is absent.
    var stableTime: UInt64? {
        hasAbsent ? nil : rings.compactMap { $0.stable > 0 ? $0.cuts[$0.stable - 1].time : nil }.max()
    }

    init(operationsMs: UInt64, tombstonesMs: UInt64) {
        rings = [Ring(windowMs: operationsMs), Ring(windowMs: tombstonesMs)]
    }

    /// A member's version vector, according to its reports.
    func vector(of peer: ReplicaID) -> VersionVector? { peers[peer]?.vector }

    /// Records a peer's report: it has applied `vector`, and all entries that it sends beyond that have timestamps
    /// after `time`.
    mutating func claim(_ peer: ReplicaID, _ vector: VersionVector, time: UInt64, log: ReplicatedLog) {
        let isRead = log.hasRead(vector)
        peers[peer, default: Peer()].claim(vector, time: time, isRead: isRead)
    }

    /// Suspends garbage collection when a new member appears, by marking all recorded cuts as not yet stable. Otherwise
    /// this node could collect data before the new member's older entries arrive.
    mutating func meet(_ peer: ReplicaID) {
        guard !known.contains(peer) else { return }
        for i in rings.indices { rings[i].stable = 0 }
    }

    /// Records whether some cluster member is absent and no longer waited for. When the last such member returns, all
    /// recorded progress (`Cut`) is discarded, because the member may bring older entries.
    mutating func note(hasAbsent: Bool) {
        guard exchange(&self.hasAbsent, with: hasAbsent), !hasAbsent else { return }
        rings = rings.map { Ring(windowMs: $0.windowMs) }
        // The member may have been removed instead of returning, and others may still have unreported entries of it. So
        // also wait until every member has reported again.
        noteDeparture(stampFloor: 0)
    }

    private mutating func noteDeparture(stampFloor: UInt64) {
        let joined = departures.count == 2 ? departures.removeLast().stampFloor : .max
        departures.append(Departure(stampFloor: min(stampFloor, joined)))
    }

    /// Records the current point in history as a `Cut`, and determines which earlier ones all members have reached.
    /// `known` lists all other members that may still send entries. `ownFloor` is a lower bound for this node's future
    /// timestamps, and `clockMs` is the clock that it takes them from.
    mutating func advance(known: [ReplicaID], ownFloor: UInt64, clockMs: UInt64, log: ReplicatedLog) {
        if let floor = self.known.subtracting(known).map({ peers[$0]?.stampFloor ?? 0 }).min() {
            noteDeparture(stampFloor: floor)
        }
        for (peer, state) in peers {
            guard known.contains(peer) else {
                peers[peer] = nil
                continue
            }
            if let claimed = state.claimed, log.hasRead(claimed.vector) {
                peers[peer]?.stampFloor = max(state.stampFloor, claimed.time)
                peers[peer]?.claimed = nil
            }
        }
        var complete = UInt64.max
        for peer in known { complete = min(complete, peers[peer]?.stampFloor ?? 0) }
        for i in departures.indices { departures[i].time = min(departures[i].time, clockMs << 16) }
        departures.removeAll { $0.time <= complete }
        complete = departures.reduce(min(complete, ownFloor)) { min($0, $1.stampFloor) }
        for peer in known { meet(peer) }
        self.known = Set(known)
        if !hasAbsent { completeTime = max(completeTime, complete) }
        for i in rings.indices {
            take(complete, i, log)
            while rings[i].stable < rings[i].cuts.count {
                let cut = rings[i].cuts[rings[i].stable]
                // A cut is stable if every known member has applied its entries and no older entry can still arrive.
                // The latter held when the cut was recorded, but a member may have joined since.
                guard cut.time <= complete,
                    known.allSatisfy({ log.covers(peers[$0]?.vector ?? VersionVector(), cut.vector) })
                else { break }
                rings[i].stable += 1
            }
        }
        if let time = stableTime, time > settledTime,
            peers.values.allSatisfy({ $0.unread.map { log.hasRead($0) } ?? true })
        {
            settledTime = time
        }
    }

    private mutating func take(_ complete: UInt64, _ i: Int, _ log: ReplicatedLog) {
        guard complete > (rings[i].cuts.last?.time ?? 0) + spacing(i) else { return }
        thinCuts(i)
        rings[i].cuts.append(Cut(time: complete, vector: log.vector))
    }

    /// Drops every second recorded point in history when the list is full, which happens if a member lags for long.
    /// This only delays garbage collection.
    private mutating func thinCuts(_ i: Int) {
        guard rings[i].cuts.count == Self.maximumCuts else { return }
        let stable = rings[i].cuts[..<rings[i].stable].enumerated().filter { $0.offset % 2 == 1 }.map(\.element)
        let rest = rings[i].cuts[rings[i].stable...].enumerated().filter { $0.offset % 2 == 1 }.map(\.element)
        rings[i].cuts = stable + rest
        rings[i].stable = stable.count
    }

    private func spacing(_ i: Int) -> UInt64 { (rings[i].windowMs / Self.cutsPerWindow) << 16 }

    /// Removes and returns the latest point in history that all members have reached and that is old enough for this
    /// kind of data to be garbage-collected.
    mutating func collectable(_ purpose: Replication.Purpose, clockMs: UInt64) -> Cut? {
        let ring = rings[purpose.rawValue]
        let limit = clockMs > ring.windowMs ? (clockMs - ring.windowMs) << 16 : 0
        guard let at = ring.cuts[..<ring.stable].lastIndex(where: { $0.time <= limit }) else { return nil }
        rings[purpose.rawValue].cuts.removeFirst(at + 1)
        rings[purpose.rawValue].stable -= at + 1
        return ring.cuts[at]
    }

    /// Removes a log from all vectors.
    mutating func removeLog(_ replica: ReplicaID) {
        for peer in peers.keys {
            peers[peer]?.vector.remove(replica)
            peers[peer]?.claimed?.vector.remove(replica)
            peers[peer]?.unread?.remove(replica)
        }
        for i in rings.indices {
            for c in rings[i].cuts.indices { rings[i].cuts[c].vector.remove(replica) }
        }
    }
}

extension Replication {
    /// The kinds of data that are garbage-collected once every member has applied them.
    package enum Purpose: Int, CaseIterable, Sendable {
        /// Individual operations on signals. Collecting them replaces them with a checkpoint of their combined effect.
        case operations
        /// Tombstones of removed documents and fields.
        case tombstones
    }

    /// Returns a hybrid timestamp up to which this kind of data can be collected; nil if it has not advanced since the
    /// last call.
    mutating func collectable(_ purpose: Purpose, clockMs: UInt64) -> UInt64? {
        guard let cut = stability.collectable(purpose, clockMs: clockMs) else { return nil }
        return cut.time
    }
}
