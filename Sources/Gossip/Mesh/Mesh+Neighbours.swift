import CRDT

/// Which peers a node is linked to in a large cluster.
///
/// Each node chooses a few members at random, and accepts everybody who has chosen it. Both are its *neighbours*, and
/// entries spread over these links. One that is lost is replaced by another member at once. Such a graph stays connected when a third of
/// its nodes die together (Fenner, Frieze: "On the connectivity of random m-orientable graphs and digraphs", 1982).
///
/// This is the active view of HyParView (Leitão, Pereira, Rodrigues, DSN 2007). The rest of that protocol finds members to
/// choose from, which `Membership` knows here.
///
/// A node also links up with every member to which the engine has something to say. Each end tells the other what it wants the
/// link for, and a link that neither wants is closed.
extension Mesh {
    /// What one end wants a link for.
    package enum Purpose: UInt8, Comparable, Sendable {
        /// Nothing.
        case nothing
        /// Frames of the engine, and reports.
        case frames
        /// New entries of all logs, too.
        case entries

        /// By what the link carries.
        package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
    }

    /// The time between two choices of neighbours, as a share of a dial interval. They may fail at once.
    private static let choicesPerDial: UInt64 = 4

    /// How many neighbours a node chooses in a cluster of so many members: one more than the number has digits.
    static func choices(members: Int) -> Int { 1 + String(max(1, members - 1)).utf8.count }

    /// Links up with all present members from now on, or only with those that are chosen.
    mutating func setFull(_ isFull: Bool, now: Instant) {
        guard isFull != self.isFull else { return }
        self.isFull = isFull
        // The caller names the members again, or chooses some.
        targets = []
        nextChoice = now
    }

    /// How many neighbours this node lacks of so many; 0 before it may choose again.
    func lackingNeighbours(of count: Int, now: Instant) -> Int {
        guard !isFull, !isLeaving, now >= nextChoice else { return 0 }
        return max(0, count - targets.count(where: \.isNeighbour))
    }

    /// Members that need not be chosen: they are, or have chosen this node.
    var neighbours: Set<ReplicaID> {
        var found = Set(targets.lazy.filter(\.isNeighbour).map(\.replica))
        for link in links where link.theirs == .entries { if let peer = link.peer { found.insert(peer) } }
        return found
    }

    /// The peers with a link, and those that should have one.
    var sought: Set<ReplicaID> { Set(targets.map(\.replica)).union(links.compactMap(\.peer)) }

    /// Links up with a member for a purpose, if there is no link for it yet. Returns the link if the peer must be told.
    mutating func seek(_ member: Member, for purpose: Purpose, now: Instant) -> LinkID? {
        guard let at = target(member, now: now) else { return nil }
        if purpose == .entries {
            nextChoice = now.advanced(milliseconds: profile.dialIntervalMs / Self.choicesPerDial)
        }
        let was = targets[at].purpose
        if purpose == .entries { targets[at].isNeighbour = true } else { targets[at].isNeeded = true }
        return targets[at].purpose > was ? link(to: member.replica) : nil
    }

    /// Links up with these members until the next call. Returns the links whose peers must be told.
    mutating func borrow(_ members: [Member], now: Instant) -> [LinkID] {
        let before = targets.filter(\.isBorrowed).map(\.replica)
        guard !before.isEmpty || !members.isEmpty else { return [] }
        for i in targets.indices { targets[i].isBorrowed = false }
        for member in members { if let at = target(member, now: now) { targets[at].isBorrowed = true } }
        if !isFull { targets.removeAll { $0.purpose == .nothing } }
        return (before + members.map(\.replica)).compactMap(link(to:))
    }

    /// The index of a member in `targets`, where it is added if need be; nil if no link to it can be chosen.
    private mutating func target(_ member: Member, now: Instant) -> Int? {
        guard !isFull, !isLeaving, member.isPresent, member.replica != me, protocols.overlaps(member.protocols) else {
            return nil
        }
        var at = targets.firstIndex { $0.replica == member.replica } ?? targets.endIndex
        if at == targets.endIndex {
            at = targets.firstIndex { $0.replica > member.replica } ?? at
            targets.insert(
                Target(replica: member.replica, address: member.gossip, nextDial: now, isProven: true), at: at)
        }
        return at
    }

    /// Whether the engine has had frames for a peer.
    func isNeeded(_ peer: ReplicaID) -> Bool { targets.contains { $0.replica == peer && $0.isNeeded } }

    /// A neighbour that was chosen is not reached. Another one is chosen in its place.
    mutating func giveUpNeighbours(_ matches: (Target) -> Bool) {
        guard !isFull else { return }
        for i in targets.indices where targets[i].isNeighbour && matches(targets[i]) {
            if link(to: targets[i].replica) == nil { targets[i].isNeighbour = false }
        }
        if targets.contains(where: { $0.purpose == .nothing }) { targets.removeAll { $0.purpose == .nothing } }
    }

    /// What this node wants a link for.
    func purpose(of link: LinkID) -> Purpose {
        guard !isFull, let peer = peer(on: link) else { return .entries }
        return targets.first { $0.replica == peer }?.purpose ?? .nothing
    }

    /// The peer has said what it wants a link for.
    mutating func told(_ purpose: Purpose, hasNeighbours: Bool, on link: LinkID) {
        guard let at = links.firstIndex(where: { $0.id == link }) else { return }
        links[at].theirs = purpose
        links[at].hasNeighbours = hasNeighbours
    }

    /// Whether this node or a peer is not linked to all members. Near the limit of the mesh, some are and some are not.
    var isPartialSomewhere: Bool { !isFull || links.contains(where: \.hasNeighbours) }

    /// Whether entries of all logs go over a link.
    func isBetweenNeighbours(_ link: LinkID) -> Bool {
        purpose(of: link) == .entries || links.contains { $0.id == link && $0.theirs == .entries }
    }

    /// Closes the links that neither end wants.
    mutating func closeUnwanted(now: Instant, into effects: inout [Effect]) {
        guard !isFull else { return }
        for link in links
        where link.theirs == .nothing && purpose(of: link.id) == .nothing
            && now.milliseconds(since: link.openedAt) >= profile.dialIntervalMs
        {
            close(link.id, now: now, into: &effects)
        }
    }
}
