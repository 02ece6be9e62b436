import CRDT

/// The partial mesh of a large cluster.
///
/// Each node chooses a few random members, and accepts every member that chooses it. Both kinds are its *neighbours*,
/// and entries spread over these links. A lost neighbour is replaced immediately. Such a graph stays connected when a
/// third of its nodes fail together (Fenner, Frieze: "On the connectivity of random m-orientable graphs and digraphs",
/// 1982). One of the choices is always the next member by id, which reconnects the graph after a partition.
///
/// This is the active view of HyParView (Leitão, Pereira, Rodrigues, DSN 2007). Its passive view is not needed, because
/// `Membership` knows all members.
///
/// A node also connects on demand to any member for which the engine has frames. Each end declares its purpose for the
/// link, and a link that neither end needs is closed.
extension Mesh {
    /// Why one end needs a link. Each case includes the traffic of the previous one.
    package enum Purpose: UInt8, Comparable, Sendable {
        case nothing
        /// The link carries the engine's messages to this peer, and reports of version vectors.
        case frames
        /// The link also relays the new entries of all logs. This makes the two ends neighbours.
        case entries

        package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
    }

    /// The maximum number of rounds of neighbour selection per dial interval. It prevents a busy loop when connections
    /// fail immediately.
    private static let choicesPerDial: UInt64 = 4

    /// The number of neighbours that a node chooses: 1 + ⌈log10(members)⌉, and at least 2.
    static func choices(members: Int) -> Int { 1 + String(max(1, members - 1)).utf8.count }

    /// Switches between a full mesh and a partial one.
    mutating func setFull(_ isFull: Bool, now: Instant) {
        guard isFull != self.isFull else { return }
        self.isFull = isFull
        // Clear the list of peers to connect to. The caller refills it, with all members or with a few chosen
        // neighbours.
        targets = []
        nextChoice = now
    }

    /// How many more neighbours this node must choose to have `count`. Returns 0 before the time `nextChoice`, which
    /// rate-limits the selection.
    func lackingNeighbours(of count: Int, now: Instant) -> Int {
        guard !isFull, !isLeaving, now >= nextChoice else { return 0 }
        return max(0, count - targets.count(where: \.isNeighbour))
    }

    /// The members that this node has chosen as neighbours, and those that have chosen it.
    var neighbours: Set<ReplicaID> {
        var found = Set(targets.lazy.filter { $0.purpose == .entries }.map(\.replica))
        for link in links where link.theirs == .entries { if let peer = link.peer { found.insert(peer) } }
        return found
    }

    /// The peers with a link, and those that should have one.
    var sought: Set<ReplicaID> { Set(targets.map(\.replica)).union(links.compactMap(\.peer)) }

    /// Requests a link to a member for a purpose. Returns an existing link whose purpose has changed, so that the
    /// caller notifies the peer.
    mutating func connect(_ member: Member, for purpose: Purpose, now: Instant) -> LinkID? {
        guard let at = target(member, now: now) else { return nil }
        if purpose == .entries {
            nextChoice = now.advanced(milliseconds: profile.dialIntervalMs / Self.choicesPerDial)
        }
        let was = targets[at].purpose
        if purpose == .entries { targets[at].isNeighbour = true } else { targets[at].isNeeded = true }
        return targets[at].purpose > was ? link(to: member.replica) : nil
    }

    /// Chooses the next member by id as a neighbour, in place of the previous one. Unlike a random neighbour, it is
    /// dialled for as long as it is present. Returns the existing links whose purpose may have changed.
    mutating func setNextInRing(_ member: Member?, now: Instant) -> [LinkID] {
        let before = targets.first(where: \.isNextInRing)?.replica
        guard !isLeaving, before != member?.replica else { return [] }
        if let at = targets.firstIndex(where: \.isNextInRing) {
            (targets[at].isNextInRing, targets[at].isNeighbour) = (false, false)
            if targets[at].purpose == .nothing { targets.remove(at: at) }
        }
        if let member, let at = target(member, now: now) {
            (targets[at].isNextInRing, targets[at].isNeighbour) = (true, true)
        }
        return [before, member?.replica].compactMap { $0.flatMap(link(to:)) }
    }

    /// Requests temporary links to these members, which last until the next call. Returns the existing links whose
    /// purpose may have changed, so that the caller notifies their peers.
    mutating func borrow(_ members: [Member], now: Instant) -> [LinkID] {
        let before = targets.filter(\.isBorrowed).map(\.replica)
        guard !before.isEmpty || !members.isEmpty else { return [] }
        for i in targets.indices { targets[i].isBorrowed = false }
        for member in members { if let at = target(member, now: now) { targets[at].isBorrowed = true } }
        if !isFull { targets.removeAll { $0.purpose == .nothing } }
        return (before + members.map(\.replica)).compactMap(link(to:))
    }

    /// The index of a member in `targets`, which is inserted if necessary; nil in a full mesh or if the member cannot
    /// be dialled.
    private mutating func target(_ member: Member, now: Instant) -> Int? {
        guard !isFull, !isLeaving, member.isPresent, member.replica != me, protocols.overlaps(member.protocols) else {
            return nil
        }
        var at = targets.firstIndex { $0.replica == member.replica } ?? targets.endIndex
        if at == targets.endIndex {
            at = targets.firstIndex { $0.replica > member.replica } ?? at
            targets.insert(
                Target(replica: member.replica, address: member.gossip, nextDial: now, isVerified: true), at: at)
        }
        return at
    }

    /// Whether the link to a peer is kept because the engine has sent frames to it.
    func isNeeded(_ peer: ReplicaID) -> Bool { targets.contains { $0.replica == peer && $0.isNeeded } }

    /// Drops the matching neighbours that have no link, so that others are chosen in their place.
    mutating func giveUpNeighbours(_ matches: (Target) -> Bool) {
        guard !isFull else { return }
        for i in targets.indices where targets[i].isNeighbour && matches(targets[i]) {
            if link(to: targets[i].replica) == nil { targets[i].isNeighbour = false }
        }
        if targets.contains(where: { $0.purpose == .nothing }) { targets.removeAll { $0.purpose == .nothing } }
    }

    /// The kind of traffic for which this node needs a link.
    func purpose(of link: LinkID) -> Purpose {
        guard !isFull, let peer = peer(on: link) else { return .entries }
        return targets.first { $0.replica == peer }?.purpose ?? .nothing
    }

    /// Records the purpose that the peer has declared for a link.
    mutating func setPeerPurpose(_ purpose: Purpose, hasNeighbours: Bool, on link: LinkID) {
        guard let at = links.firstIndex(where: { $0.id == link }) else { return }
        links[at].theirs = purpose
        links[at].hasNeighbours = hasNeighbours
    }

    /// Whether this node or any linked peer uses a partial mesh. Near `meshLimit`, nodes can disagree.
    var isPartialSomewhere: Bool { !isFull || links.contains(where: \.hasNeighbours) }

    /// Whether a link connects neighbours, and therefore carries the entries of all logs.
    func isBetweenNeighbours(_ link: LinkID) -> Bool {
        purpose(of: link) == .entries || links.contains { $0.id == link && $0.theirs == .entries }
    }

    /// Closes the links that neither end wants. A leaving node keeps all its links, because its last entries and its
    /// handover still have to travel over them.
    mutating func closeUnwanted(hasLeft: (ReplicaID) -> Bool, now: Instant, into effects: inout [Effect]) {
        guard !isFull, !isLeaving else { return }
        for link in links
        where link.theirs == .nothing && purpose(of: link.id) == .nothing && link.peer.map(hasLeft) != true
            && now.milliseconds(since: link.openedAt) >= profile.dialIntervalMs
        {
            close(link.id, now: now, into: &effects)
        }
    }
}
