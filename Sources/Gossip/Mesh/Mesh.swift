import CRDT

/// Keeps a TCP link to every present member. It decides when to dial each peer, and which of two duplicate links to
/// keep.
///
/// The node with the lower id dials immediately, and the other one only after a dial interval without a link. If two
/// links to one peer open at about the same time, the one that the lower id dialled is kept; if the same end dialled
/// both, the later one. A link that opens much later replaces the old one, because the peer must have lost that.
package struct Mesh: Sendable {
    /// An action for the caller. Ranges point into the output buffer.
    package enum Effect: Sendable {
        case dial(Address)
        /// Write one frame to a link.
        case write(LinkID, Range<Int>)
        /// Close a link.
        case hangUp(LinkID)
        /// The handshake on a link has succeeded. `sent` is the hello that this node sent.
        case up(LinkID, Hello, sent: Hello)
        /// Another process runs under this node's id.
        case clone(Hello)
        /// A handshake was refused because the peer has another `ClusterID`, or only one side has any. `dialled` is the
        /// address that this node dialled.
        case foreign(Hello, dialled: Address?)
        /// A connection to this address led back to this node.
        case own(Address)
        /// A link is closed after its handshake had succeeded.
        case down(LinkID, ReplicaID)
        /// A diagnostic message for operators.
        case log(Severity, String)
    }

    /// The fields of a hello that the mesh cannot derive itself.
    package struct Greeting: Sendable {
        package var member: Member
        /// The secret token that datagrams to this node must carry (`Membership.cookie`).
        package var cookie: UInt64 = 0
        /// This node's wall clock, in milliseconds.
        package var clockMs: UInt64
        /// The highest hybrid timestamp that this node has issued or seen.
        package var lastTime: UInt64
        /// When this process started, by its wall clock, in milliseconds.
        package var startedMs: UInt64
        /// See `Hello.isRecovering`.
        package var isRecovering = false
        var fullRoster: FullRoster?
    }

    /// The state of a connection. This node sends its own hello when the connection opens.
    ///
    ///     awaitingHello ── hello ──► greeted ── accepted ──► established
    ///           │ timeout               │ refused, or the         │ replaced by a newer link,
    ///           ▼                       ▼ older link stays        ▼ or the peer is dead
    ///        (closed)                (closed)                  (closed, with `Effect.down`)
    ///
    /// The transport can close it in any state.
    enum Handshake: Sendable {
        case awaitingHello
        /// The hello is being checked. No link stays in this state between two inputs.
        case greeted
        case established(Peer)
    }

    /// The other end of an established link.
    struct Peer: Sendable {
        let replica: ReplicaID
        let address: Address
        /// The protocol version on the link.
        let version: UInt8
        /// The peer's `Member.nonce`. `serial` is the `Hello.serial` of the end that dialled.
        let nonce: UInt64
        let serial: UInt64
    }

    struct Link: Sendable {
        let id: LinkID
        /// The address that this node dialled; nil if the peer dialled.
        let dialled: Address?
        let openedAt: Instant
        let sent: Hello
        var handshake = Handshake.awaitingHello

        var established: Peer? { if case .established(let peer) = handshake { peer } else { nil } }
        var peer: ReplicaID? { if case .established(let peer) = handshake { peer.replica } else { nil } }
    }

    /// A peer that should have a link.
    struct Target: Sendable {
        let replica: ReplicaID
        var address: Address
        var nextDial: Instant
        /// The address that is being dialled or connected; nil once the link is up or closed.
        var dialled: Address?
        /// Whether the peer's address is verified. Unverified addresses may be forged, so they are dialled less often.
        var isVerified = false
    }

    /// A *visit* is a single connection attempt to an address that is not a target, to find out which node is there.
    private struct Visit: Sendable {
        let address: Address
        let isSeed: Bool
        let at: Instant
    }

    /// The handshake timeout, in dial intervals.
    private static let helloTimeoutIntervals: UInt64 = 3
    /// The maximum number of connections that are waiting for a hello.
    private static let maximumPendingHandshakes = 256

    let me: ReplicaID
    let protocols: Versions
    let cluster: String
    /// The cluster of this node and of all linked peers; nil if none of them belongs to one yet.
    let clusterID: ClusterID?
    let profile: Profile
    private var rng: SeededRandom
    var links: [Link] = [] { didSet { due = nil } }
    var targets: [Target] = [] { didSet { due = nil } }
    /// Caches `wake`, which every input reads. Reset when links or targets change.
    private var due: Due?

    private struct Due: Sendable { var at: Instant? }
    private(set) var isLeaving = false
    /// Connections opened so far.
    private var serial: UInt64 = 0

    /// Handshakes refused.
    package private(set) var refused = 0
    /// Handshakes refused because the peer shares no protocol version with this node.
    package private(set) var incompatible = 0
    private var logThrottle = LogThrottle<ReplicaID>()
    private var seedLogThrottle = LogThrottle<Address>()
    /// Recent one-off connection attempts, kept for rate limiting.
    private var visits: [Visit] = []
    /// The maximum number of one-off connection attempts to unidentified addresses in one `Profile.visitIntervalMs`.
    private static let maximumVisits = 256

    package init(
        me: ReplicaID, protocols: Versions = Frame.protocols, cluster: String, clusterID: ClusterID? = nil,
        profile: Profile, rng: SeededRandom
    ) {
        self.me = me
        self.protocols = protocols
        (self.cluster, self.clusterID) = (cluster, clusterID)
        self.profile = profile
        self.rng = rng
    }

    /// The peers with an open link, by id.
    package var linkedPeers: [ReplicaID] { links.compactMap(\.peer).sorted() }

    /// All open connections, including those without a hello.
    package var linkIDs: [LinkID] { links.map(\.id) }

    /// The link to a peer; nil if there is none.
    package func link(to peer: ReplicaID) -> LinkID? { links.first { $0.peer == peer }?.id }

    /// Whether this node has a link open. Frames that still arrive on a link that it closed are ignored.
    func isOpen(_ link: LinkID) -> Bool { links.contains { $0.id == link } }

    /// The peer at the other end of a link; nil until its hello has arrived.
    package func peer(on link: LinkID) -> ReplicaID? { links.first { $0.id == link }?.peer }

    /// The process at the other end of a link; nil until its hello has arrived.
    func otherEnd(of link: LinkID) -> Peer? { links.first { $0.id == link }?.established }

    /// The protocol version on a link, the highest that both sides support; nil until the peer's hello has arrived.
    package func version(on link: LinkID) -> UInt8? { links.first { $0.id == link }?.established?.version }

    /// When `tick` is due; nil if nothing is pending.
    @inline(__always) package var wake: Instant? { (due ?? nextDue()).at }

    private func nextDue() -> Due {
        var due: Instant?
        let linked = Set(links.compactMap(\.peer))
        for target in targets where target.dialled == nil && !linked.contains(target.replica) {
            due = min(due ?? target.nextDial, target.nextDial)
        }
        for link in links where link.peer == nil {
            let limit = link.openedAt.advanced(milliseconds: profile.dialIntervalMs * Self.helloTimeoutIntervals)
            due = min(due ?? limit, limit)
        }
        return Due(at: due)
    }

    /// Updates the list of peers to connect to after a member's state or address has changed.
    package mutating func changed(
        _ member: Member, isVerified: Bool = true, now: Instant, into effects: inout [Effect]
    ) {
        guard member.replica != me, !isLeaving else { return }
        let at = targets.firstIndex { $0.replica == member.replica }
        // An incompatible peer would refuse the link. Its entries arrive through other members.
        guard member.isPresent, protocols.overlaps(member.protocols) else {
            if let at { targets.remove(at: at) }
            // A member that left closes its links itself, once its peers have applied its last entries. The link
            // of a removed member must close now, or its entries could arrive after a peer has reported them as lost.
            if member.state == .dead || member.state == .removed, let link = link(to: member.replica) {
                close(link, now: now, into: &effects)
            }
            return
        }
        if let at {
            targets[at].address = member.gossip
        } else {
            var target = Target(replica: member.replica, address: member.gossip, nextDial: now, isVerified: isVerified)
            // A recent visit to this address counts as the first attempt.
            let isVisited = visits.contains { $0.address == member.gossip }
            if me > member.replica || isVisited { target.nextDial = now.advanced(milliseconds: delay(of: target)) }
            targets.append(target)
            targets.sort { $0.replica < $1.replica }
        }
    }

    /// Dials an address once, to diagnose an unresponsive seed or to identify the sender of a datagram. If no handshake
    /// results, the address is not tried again for `Profile.visitIntervalMs`, or for one dial interval if `isExpected`.
    package mutating func visit(
        _ address: Address, isSeed: Bool, isExpected: Bool = false, now: Instant, into effects: inout [Effect]
    ) {
        visits.removeAll {
            now.milliseconds(since: $0.at)
                >= (isExpected && $0.address == address ? profile.dialIntervalMs : profile.visitIntervalMs)
        }
        // Skip an address that was tried recently or is already linked. Attempts to reach a seed are counted
        // separately, because a seed that was down at the last attempt may have started since.
        guard !isLeaving, visits.count < Self.maximumVisits,
            !visits.contains(where: { $0.address == address && $0.isSeed == isSeed }),
            !links.contains(where: { $0.dialled == address || $0.established?.address == address }),
            !targets.contains(where: { $0.address == address && link(to: $0.replica) != nil })
        else { return }
        visits.append(Visit(address: address, isSeed: isSeed, at: now))
        effects.append(.dial(address))
    }

    /// Logs why a seed cannot be joined. Repetitions are logged at debug level.
    private mutating func logJoinFailure(_ seed: Address, _ why: String, now: Instant, into effects: inout [Effect]) {
        guard visits.contains(where: { $0.address == seed && $0.isSeed }) else { return }
        let shouldLog = seedLogThrottle.isDue(seed, now: now)
        effects.append(.log(shouldLog ? .warning : .debug, "cannot join at \(seed) (will retry): \(why)"))
    }

    /// Marks a peer's address as verified, which brings its next dial forward.
    package mutating func verify(_ replica: ReplicaID, now: Instant) {
        guard let at = targets.firstIndex(where: { $0.replica == replica }), !targets[at].isVerified else { return }
        targets[at].isVerified = true
        targets[at].nextDial = min(targets[at].nextDial, now.advanced(milliseconds: delay(of: targets[at])))
    }

    /// Stops opening and accepting links, because this node is leaving.
    package mutating func leave() {
        isLeaving = true
        targets = []
    }

    /// Handles a newly opened TCP connection by sending this node's hello.
    package mutating func opened(
        _ id: LinkID, dialled: Address?, greeting: Greeting, log: ReplicatedLog, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard !isLeaving, links.count(where: { $0.peer == nil }) < Self.maximumPendingHandshakes else {
            refused += 1
            if let dialled { backOff(now: now) { $0.dialled == dialled } }
            effects.append(.hangUp(id))
            return
        }
        serial += 1
        var hello = Hello(cluster: cluster, greeting: greeting, log: log)
        (hello.clusterID, hello.serial) = (clusterID, serial)
        let start = Frame.begin(.hello, into: &out)
        hello.encode(into: &out)
        effects.append(.write(id, Frame.end(start, into: &out)))
        links.append(Link(id: id, dialled: dialled, openedAt: now, sent: hello))
    }

    /// Handles a failed connection attempt, and schedules the next one.
    package mutating func dialFailed(
        _ address: Address, isRefused: Bool = false, now: Instant, into effects: inout [Effect]
    ) {
        backOff(now: now) { $0.dialled == address }
        let why =
            isRefused
            ? "the handshake failed; if that persists, give this node the cluster's key (HYPHA_KEY or --key-file)"
            : "no node listens there, or it is unreachable; check the peer, the network and --join"
        logJoinFailure(address, why, now: now, into: &effects)
    }

    /// Handles a connection that either side has closed.
    package mutating func closed(_ id: LinkID, now: Instant, into effects: inout [Effect]) {
        guard let at = links.firstIndex(where: { $0.id == id }) else { return }
        let link = links.remove(at: at)
        if let peer = link.peer {
            effects.append(.down(id, peer))
        } else if let dialled = link.dialled, case .awaitingHello = link.handshake {
            let why =
                "it closed the connection without a handshake; either its cluster needs a key (HYPHA_KEY or "
                + "--key-file), or this is its client port, and --join needs the peer port (--gossip)"
            logJoinFailure(dialled, why, now: now, into: &effects)
        }
        backOff(now: now) { $0.replica == link.peer || ($0.dialled != nil && $0.dialled == link.dialled) }
    }

    /// Schedules the next connection attempt to the matching peers. The delay avoids flooding a peer that refuses
    /// links. It is shorter at the node with the lower id, so that the two ends do not dial at once.
    private mutating func backOff(now: Instant, _ matches: (Target) -> Bool) {
        for i in targets.indices where matches(targets[i]) {
            targets[i].dialled = nil
            let delayMs = targets[i].isVerified ? delay(of: targets[i]) : profile.visitIntervalMs
            targets[i].nextDial = now.advanced(milliseconds: delayMs + jitter())
        }
    }

    private func delay(of target: Target) -> UInt64 {
        me < target.replica ? profile.dialIntervalMs / 4 : profile.dialIntervalMs
    }

    /// Handles a peer's hello: checks its cluster, protocol versions and id, and resolves duplicate links.
    package mutating func greeted(
        _ id: LinkID, _ hello: Hello, now: Instant, into effects: inout [Effect]
    ) {
        guard let at = links.firstIndex(where: { $0.id == id }), links[at].peer == nil else { return }
        links[at].handshake = .greeted
        if let address = links[at].dialled { visits.removeAll { $0.address == address } }
        let peer = hello.member.replica
        guard hello.cluster == cluster else {
            let address = links[at].dialled ?? hello.member.gossip
            return refuse(
                id,
                "\(address) belongs to cluster \"\(hello.cluster)\", this node to \"\(cluster)\"; give both the same "
                    + "--cluster, or correct --join", logThrottle.isDue(peer, now: now) ? .warning : .debug, now: now,
                into: &effects)
        }
        guard let version = protocols.highestCommon(with: hello.protocols) else {
            let why = "\(peer) speaks protocol \(hello.protocols), this node \(protocols); upgrade the older one"
            return refuseVersion(of: peer, on: id, why, now: now, into: &effects)
        }
        guard peer != me else {
            // The peer has this node's id. Either this node dialled itself, because it is one of its own seeds, or, if
            // the nonce differs, the peer runs from a copy of its data directory.
            if let address = links[at].dialled {
                targets.removeAll { $0.address == address }
                effects.append(.own(address))
            }
            if hello.member.nonce != links[at].sent.member.nonce { effects.append(.clone(hello)) }
            return close(id, now: now, into: &effects)
        }
        guard hello.clusterID == clusterID else {
            if hello.clusterID != nil, clusterID != nil { refused += 1 }
            effects.append(.foreign(hello, dialled: links[at].dialled))
            return close(id, now: now, into: &effects)
        }
        let dialler = links[at].dialled != nil ? me : peer
        let other = Peer(
            replica: peer, address: hello.member.gossip, version: version, nonce: hello.member.nonce,
            serial: dialler == me ? links[at].sent.serial : hello.serial)
        let old = links.first { $0.peer == peer }
        if let old, let known = old.established {
            let isFresh = now.milliseconds(since: old.openedAt) < profile.dialIntervalMs * 2
            let oldDialler = old.dialled != nil ? me : peer
            // Both ends must keep the same link, although they may see the handshakes in different orders.
            let staysOld =
                dialler == oldDialler
                ? known.nonce == other.nonce && known.serial > other.serial : oldDialler == min(me, peer)
            if isFresh, staysOld { return close(id, now: now, into: &effects) }
        }
        // The new link is established first, so that closing the old one does not count as losing the peer.
        links[at].handshake = .established(other)
        if let old { close(old.id, now: now, into: &effects) }
        guard let new = links.firstIndex(where: { $0.id == id }) else { return }
        let dialled = links[new].dialled
        for i in targets.indices where targets[i].replica == peer || (dialled != nil && targets[i].dialled == dialled) {
            targets[i].dialled = nil
            targets[i].isVerified = true
        }
        effects.append(.up(id, hello, sent: links[new].sent))
    }

    /// Dials peers without a link, and closes connections without a hello.
    package mutating func tick(now: Instant, into effects: inout [Effect]) {
        let next = due ?? nextDue()
        due = next
        guard let at = next.at, at <= now else { return }
        for i in targets.indices
        where targets[i].dialled == nil && targets[i].nextDial <= now && link(to: targets[i].replica) == nil {
            targets[i].dialled = targets[i].address
            effects.append(.dial(targets[i].address))
        }
        for link in links
        where link.peer == nil
            && now.milliseconds(since: link.openedAt) >= profile.dialIntervalMs * Self.helloTimeoutIntervals
        {
            refuse(
                link.id, "the handshake timed out", link.dialled == nil ? .warning : .debug, now: now, into: &effects)
        }
    }

    /// Closes a link because of the peer's versions.
    mutating func refuseVersion(
        of peer: ReplicaID, on id: LinkID, _ why: String, now: Instant, into effects: inout [Effect]
    ) {
        incompatible += 1
        refuse(peer, on: id, why, now: now, into: &effects)
    }

    /// Closes a link to a peer that has sent its hello. Repetitions are logged at debug level.
    mutating func refuse(_ peer: ReplicaID, on id: LinkID, _ why: String, now: Instant, into effects: inout [Effect]) {
        if let at = links.firstIndex(where: { $0.id == id && $0.peer == nil }) { links[at].handshake = .greeted }
        let shouldLog = logThrottle.isDue(peer, now: now)
        refuse(id, why, shouldLog ? .warning : .debug, now: now, into: &effects)
    }

    private mutating func refuse(
        _ id: LinkID, _ why: String, _ severity: Severity = .warning, now: Instant, into effects: inout [Effect]
    ) {
        refused += 1
        effects.append(.log(severity, "link \(id.rawValue) refused: \(why)"))
        close(id, now: now, into: &effects)
    }

    mutating func close(_ id: LinkID, now: Instant, into effects: inout [Effect]) {
        closed(id, now: now, into: &effects)
        effects.append(.hangUp(id))
    }

    private mutating func jitter() -> UInt64 { rng.below(max(1, profile.dialIntervalMs / 4)) }
}

extension Mesh {
    /// Traps if the links or targets contradict each other (`Cluster.checkInvariants`).
    func checkInvariants() {
        var peers = Set<ReplicaID>(minimumCapacity: links.count)
        for link in links {
            switch link.handshake {
            case .awaitingHello: break
            case .greeted: preconditionFailure("link \(link.id.rawValue) is neither accepted nor refused")
            case .established(let peer):
                let isFirst = peers.insert(peer.replica).inserted
                precondition(isFirst, "link \(link.id.rawValue) is the second one to \(peer.replica)")
                precondition(peer.replica != me, "link \(link.id.rawValue) leads to this node, \(me)")
            }
        }
        let pending = links.count - peers.count
        precondition(pending <= Self.maximumPendingHandshakes, "\(pending) connections without a hello")
        precondition(visits.count <= Self.maximumVisits, "\(visits.count) visits")
        precondition(!isLeaving || targets.isEmpty, "a leaving node has \(targets.count) targets")
        var previous: ReplicaID?
        for target in targets {
            if let previous { precondition(previous < target.replica, "target \(target.replica) follows \(previous)") }
            previous = target.replica
        }
    }
}
