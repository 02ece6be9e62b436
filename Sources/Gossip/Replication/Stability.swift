import CRDT

/// Tracks which entries every member has read, so that tombstones and old operations can be garbage-collected.
///
/// Each peer reports its version vector and a *stamp floor*: everything that it sends beyond that vector has a higher
/// stamp. Once this node has read that vector, no entry at or below the floor can still arrive from the peer. This node
/// is *complete* up to the lowest floor of all known members, including itself. A *cut* is that time together with this
/// node's vector. A cut is *stable* once every known member has read its vector, because every member then has all
/// entries up to its time.
///
/// This is causal stability (Baquero, Almeida, Shoker: "Making Operation-Based CRDTs Operation-Based", DAIS 2014,
/// section 5), expressed in stamps.
struct Stability: Sendable {
    /// A time, and a vector that includes everything stamped up to it.
    struct Cut: Equatable, Sendable {
        /// A packed time.
        let time: UInt64
        /// Includes all entries stamped up to `time`, and perhaps some later ones.
        var vector: VersionVector
    }

    /// The last report of one member.
    private struct Peer: Sendable {
        /// How far the member has read.
        var vector = VersionVector()
        /// A report that takes effect once this node has applied all entries in its vector.
        var claimed: Cut?
        /// The vector of the latest report, if this node had not read it when it arrived.
        var unread: VersionVector?
        /// A packed time. All entries that can still arrive from this member have later stamps.
        var stampFloor: UInt64 = 0
    }

    /// The cuts for one kind of data (`Replication.Purpose`), oldest first. `windowMs` is the minimum age for
    /// collection.
    private struct Ring: Sendable {
        let windowMs: UInt64
        var cuts: [Cut] = []
        /// The number of stable cuts.
        var stable = 0
    }

    /// A group of members that were recently forgotten. A remaining member may hold entries of theirs that it has not
    /// reported yet, so cuts cannot advance past their stamp floor until every known member has reported again.
    private struct Departure: Sendable {
        /// Their lowest stamp floor.
        var stampFloor: UInt64
        /// The packed time that all members' stamp floors must reach to end this restriction. The next `advance` sets
        /// it to the current time.
        var time = UInt64.max
    }

    /// The number of cuts per window. More cuts let data be collected closer to its minimum age.
    private static let cutsPerWindow: UInt64 = 16
    private static let maximumCuts = 24

    private var peers: [ReplicaID: Peer] = [:]
    /// The members passed to the last `advance`.
    private var known: Set<ReplicaID> = []
    private var rings: [Ring]
    /// The pending departures, at most two. Later ones are merged into the second, so that constant churn cannot keep
    /// the first from completing.
    private var departures: [Departure] = []
    /// Whether the cuts leave out a member of the roster.
    private(set) var hasAbsent = false
    /// The latest stable time for which this node has also applied everything in the members' reports. It then has all
    /// writes that were concurrent with the entries up to that time.
    private(set) var settledTime: UInt64 = 0

    /// The packed time of the latest cut that is stable for the whole roster; nil if there is none now.
    var stableTime: UInt64? {
        hasAbsent ? nil : rings.compactMap { $0.stable > 0 ? $0.cuts[$0.stable - 1].time : nil }.max()
    }

    init(operationsMs: UInt64, tombstonesMs: UInt64) {
        rings = [Ring(windowMs: operationsMs), Ring(windowMs: tombstonesMs)]
    }

    /// How far a member has read, by its reports.
    func vector(of peer: ReplicaID) -> VersionVector? { peers[peer]?.vector }

    /// Records a peer's report: it has applied `vector`, and all entries that it sends beyond that have stamps after
    /// `time`.
    mutating func claim(_ peer: ReplicaID, _ vector: VersionVector, time: UInt64, log: borrowing ReplicatedLog) {
        var state = peers[peer] ?? Peer()
        state.vector.merge(vector)
        state.unread = vector
        if log.hasRead(vector) {
            state.unread = nil
            state.stampFloor = max(state.stampFloor, time)
        } else if state.claimed == nil {
            state.claimed = Cut(time: time, vector: vector)
        }
        peers[peer] = state
    }

    /// Marks the unused cuts as unstable again when a new member appears. Otherwise this node would collect data that
    /// was stable only while it was alone, before the member's older entries arrive.
    mutating func meet(_ peer: ReplicaID) {
        guard !known.contains(peer) else { return }
        for i in rings.indices { rings[i].stable = 0 }
    }

    /// Records whether some roster member is missing from the known members. When the last such member returns, all
    /// cuts are discarded, because its entries may be older than they are. Returns true in that case.
    mutating func note(hasAbsent: Bool) -> Bool {
        guard exchange(&self.hasAbsent, with: hasAbsent), !hasAbsent else { return false }
        rings = rings.map { Ring(windowMs: $0.windowMs) }
        // The member may have been removed instead of returning, so treat this as a departure too.
        noteDeparture(stampFloor: 0)
        return true
    }

    private mutating func noteDeparture(stampFloor: UInt64) {
        let joined = departures.count == 2 ? departures.removeLast().stampFloor : .max
        departures.append(Departure(stampFloor: min(stampFloor, joined)))
    }

    /// Records new cuts, and determines which are stable. `known` lists all other members that may still send entries.
    /// `ownFloor` is this node's stamp floor, and `clockMs` its stamp clock.
    mutating func advance(known: [ReplicaID], ownFloor: UInt64, clockMs: UInt64, log: borrowing ReplicatedLog) {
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
        for i in rings.indices {
            take(complete, i, log)
            while rings[i].stable < rings[i].cuts.count {
                let cut = rings[i].cuts[rings[i].stable]
                // A member that joined after the cut was taken may still bring older entries, so check `complete`
                // again.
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

    private mutating func take(_ complete: UInt64, _ i: Int, _ log: borrowing ReplicatedLog) {
        guard complete > (rings[i].cuts.last?.time ?? 0) + spacing(i) else { return }
        thinCuts(i)
        rings[i].cuts.append(Cut(time: complete, vector: log.vector))
    }

    /// Drops every second cut when the ring is full, which happens if a member lags for long. This only delays
    /// collection.
    private mutating func thinCuts(_ i: Int) {
        guard rings[i].cuts.count == Self.maximumCuts else { return }
        let stable = rings[i].cuts[..<rings[i].stable].enumerated().filter { $0.offset % 2 == 1 }.map(\.element)
        let rest = rings[i].cuts[rings[i].stable...].enumerated().filter { $0.offset % 2 == 1 }.map(\.element)
        rings[i].cuts = stable + rest
        rings[i].stable = stable.count
    }

    /// Adds a cut that a `Survey` has already found to be stable.
    mutating func settle(_ cut: Cut) {
        for i in rings.indices {
            rings[i].cuts.removeSubrange(rings[i].stable...)
            thinCuts(i)
            rings[i].cuts.append(cut)
            // Always keep the newest cut, because there may be no other for a long time.
            let last = rings[i].cuts.count - 1
            if last >= 2, cut.time <= rings[i].cuts[last - 2].time + spacing(i) { rings[i].cuts.remove(at: last - 1) }
            rings[i].stable = rings[i].cuts.count
        }
    }

    private func spacing(_ i: Int) -> UInt64 { (rings[i].windowMs / Self.cutsPerWindow) << 16 }

    /// Removes and returns the latest stable cut that is old enough for this kind of data to be collected.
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
    /// The kinds of data that are garbage-collected once they are stable.
    package enum Purpose: Int, CaseIterable, Sendable {
        /// Operations on signals, which fold into a checkpoint.
        case operations
        /// Tombstones of removed documents and fields.
        case tombstones
    }

    /// Records a peer's report. Large clusters use surveys instead.
    mutating func claim(_ peer: ReplicaID, _ vector: VersionVector, time: UInt64) {
        if !isRelaying { stability.claim(peer, vector, time: time, log: log) }
    }

    /// Returns a packed time up to which this kind of data can be collected; nil if it has not advanced since the last
    /// call.
    mutating func collectable(_ purpose: Purpose, clockMs: UInt64) -> UInt64? {
        guard let cut = stability.collectable(purpose, clockMs: clockMs) else { return nil }
        return cut.time
    }
}
