import CRDT
import Gossip
import JSON

/// Identifies a session across the cluster.
package struct ConsumerID: Hashable, Comparable, Sendable {
    package let node: ReplicaID
    package let session: SessionID

    package init(node: ReplicaID, session: SessionID) { (self.node, self.session) = (node, session) }

    package static func < (a: Self, b: Self) -> Bool { (a.node, a.session) < (b.node, b.session) }
}

/// The sessions at all nodes: this node's own, and those that its peers report.
///
/// Presence is soft state. It is not written to the log, and lasts only as long as the node that reported it. A peer's
/// sessions are kept while it is a present member, with or without a link. After it is declared dead or restarts, they
/// stay visible for a grace period, so that an agent that reconnects elsewhere never appears offline.
package struct Presence: Sendable {
    /// How long an agent that has lost its connection stays present, and a worker keeps its tasks, in milliseconds.
    package static let reconnectMs: UInt64 = 10_000
    /// The maximum number of sessions that are kept per peer.
    static let maximumSessions = 65_536
    /// The maximum number of sessions that stay visible after their node is gone, and of agents that may reconnect.
    static let maximumLingering = 65_536
    /// Limits on one session: the length of its agent's name in bytes, and the number of its queue groups.
    static let maximumAgentBytes = 1_024
    package static let maximumGroups = 64
    /// The maximum length of a queue group's name in bytes, and the highest limit that a consumer may set on its
    /// in-flight events.
    package static let maximumGroupBytes = 128
    package static let maximumLimit = 10_000

    package struct Session: Equatable, Sendable {
        package var agent: Name?
        /// True for an event stream, false for `/ws`.
        package var isStream = false
        /// The time of connection, in milliseconds since the Unix epoch by its node's clock.
        package var sinceMs: UInt64 = 0
        /// The queue groups that the session consumes, each with its limit on in-flight events.
        package var groups: [String: Int] = [:]
        /// For a worker that may not do every task.
        package var workScope: WorkScope?

        /// Whether the session has an agent or a queue group. Only such sessions are reported to peers.
        package var isNamed: Bool { agent != nil || !groups.isEmpty }
    }

    /// The sessions that a peer has reported.
    package struct Peer: Sendable {
        package var nonce: UInt64
        package var isLinked = true
        package var sessions: [SessionID: Session] = [:]
        /// The parts received so far of a complete session list.
        var coming: [SessionID: Session]?
        /// When the peer stopped being a present member.
        var goneSince: Instant?
    }

    private struct Lingering: Sendable {
        let seat: ConsumerID
        let session: Session
        let until: Instant
    }

    /// A change that affects queue groups.
    package enum Change: Equatable, Sendable {
        case joined(ConsumerID, group: String, limit: Int)
        case left(ConsumerID, group: String)
        /// Whether this peer is now reachable.
        case linked(ReplicaID, Bool)
    }

    /// Metrics since the process started.
    package struct Counters: Sendable {
        var rosters = 0
        package var refused = 0
        var lingered = 0
    }

    private var me: ReplicaID
    package let graceMs: UInt64
    package private(set) var mine: [SessionID: Session] = [:]
    package private(set) var peers: [ReplicaID: Peer] = [:]
    /// By agent: the sessions of earlier runs of peers, during their grace period.
    private var lingering: [Name: [Lingering]] = [:]
    private(set) var lingeringCount = 0
    private var index = PresenceIndex()
    private(set) var reconnections = Reconnections()
    /// Agents whose grace period has ended since the last `takeDeparted`.
    private var departed: Set<Name> = []
    /// Local sessions whose changes have not been sent to the peers.
    private var changed: Set<SessionID> = []
    /// Changes that the queue groups have not taken yet.
    private var changes: [Change] = []
    /// When `expire` is due.
    package private(set) var wake: Instant?
    package private(set) var counters = Counters()
    /// The value of `Cluster.memberChanges` at the last call of `follow`.
    package private(set) var seenMembers = -1

    package init(me: ReplicaID, profile: Profile) {
        self.me = me
        // Five seconds on a LAN, and scaled with the other timeouts of the profile.
        graceMs = profile.suspicionMinMs * 5 / 4
    }

    /// Whether peers have to be sent changes of this node's sessions.
    var hasDelta: Bool { !changed.isEmpty }
    /// Whether there are changes that the queue groups have not taken yet.
    package var hasChanges: Bool { !changes.isEmpty }
    /// The number of local sessions that are reported to peers.
    var namedCount: Int { mine.values.count(where: \.isNamed) }
    /// The number of sessions that peers have reported.
    var remoteCount: Int { peers.values.reduce(0) { $0 + $1.sessions.count } }

    package mutating func takeChanges() -> [Change] {
        let taken = changes
        changes.removeAll(keepingCapacity: true)
        return taken
    }

    /// Every change of a session goes through this. Returns its previous state.
    @discardableResult private mutating func set(_ seat: ConsumerID, to session: Session?) -> Session? {
        let old = self[seat]
        if seat.node == me { mine[seat.session] = session } else { peers[seat.node]?.sessions[seat.session] = session }
        index.replace(old, with: session, at: seat)
        return old
    }

    private subscript(seat: ConsumerID) -> Session? {
        seat.node == me ? mine[seat.session] : peers[seat.node]?.sessions[seat.session]
    }

    // MARK: - Own sessions

    private func own(_ id: SessionID) -> ConsumerID { ConsumerID(node: me, session: id) }

    /// Changes one of this node's sessions. Returns false if it has ended, or stays the same.
    private mutating func update(_ id: SessionID, _ change: (inout Session) -> Void) -> Bool {
        guard var session = mine[id] else { return false }
        change(&session)
        guard session != mine[id] else { return false }
        set(own(id), to: session)
        changed.insert(id)
        return true
    }

    package mutating func open(_ id: SessionID, agent: Name?, isStream: Bool, nowMs: UInt64) {
        set(own(id), to: Session(isStream: isStream, sinceMs: nowMs))
        if let agent { identify(id, agent) }
    }

    package mutating func identify(_ id: SessionID, _ agent: Name) {
        let previous = mine[id]?.agent
        guard agent.text.utf8.count <= Self.maximumAgentBytes, update(id, { $0.agent = agent }) else { return }
        if let previous { reconnections.noteChange(of: previous) }
        if !id.isPoll { reconnections.noteChange(of: agent) }
        stopLingering(agent)
    }

    package mutating func join(_ id: SessionID, _ group: String, limit: Int) {
        if update(id, { $0.groups[group] = limit }) { changes.append(.joined(own(id), group: group, limit: limit)) }
    }

    package mutating func restrictWork(of id: SessionID, to scope: WorkScope) {
        _ = update(id) { $0.workScope = scope }
    }

    package mutating func leave(_ id: SessionID, _ group: String) {
        if update(id, { $0.groups[group] = nil }) { changes.append(.left(own(id), group: group)) }
    }

    package mutating func close(_ id: SessionID, now: Instant) {
        guard let session = set(own(id), to: nil) else { return }
        if let agent = session.agent { reconnections.noteLoss(of: agent, now: now) }
        if session.isNamed { changed.insert(id) }
        for group in session.groups.keys.sorted() { changes.append(.left(own(id), group: group)) }
    }

    // MARK: - Encoding

    /// Encodes the changes since the last call for the linked peers; empty if there are none.
    mutating func takeDelta() -> [[UInt8]] {
        guard !changed.isEmpty else { return [] }
        let ids = changed.sorted()
        changed.removeAll()
        return SessionList.encode(ids.map { id in (id, mine[id].flatMap { $0.isNamed ? $0 : nil }) }, isComplete: false)
    }

    /// Encodes all named sessions, for a peer that has just been linked.
    package func whole() -> [[UInt8]] {
        SessionList.encode(
            mine.filter(\.value.isNamed).sorted { $0.key < $1.key }.map { ($0.key, $0.value) }, isComplete: true)
    }

    // MARK: - Peers

    /// Handles a new link to a peer. A different nonce means that the peer has restarted and lost all its sessions.
    package mutating func linked(_ peer: ReplicaID, nonce: UInt64, now: Instant) {
        if let known = peers[peer], known.nonce != nonce {
            hide(peer, known, now: now)
            linger(peer, known, from: known.goneSince ?? now)
            remove(peer)
        }
        if peers[peer] == nil { peers[peer] = Peer(nonce: nonce) }
        peers[peer]?.isLinked = true
        peers[peer]?.coming = nil
        changes.append(.linked(peer, true))
        reconnections.expectSessions(forMs: graceMs, now: now)
        setWake()
    }

    package mutating func unlinked(_ peer: ReplicaID) {
        guard peers[peer] != nil else { return }
        peers[peer]?.isLinked = false
        peers[peer]?.coming = nil
        changes.append(.linked(peer, false))
        setWake()
    }

    /// Reads a session list. Throws if it is malformed, and keeps the sessions decoded before the error.
    package mutating func receiveUpdate(_ peer: ReplicaID, _ bytes: RawSpan, now: Instant) throws(DecodeError) {
        guard peers[peer] != nil else { return }
        counters.rosters += 1
        let (flags, entries) = try SessionList.decode(bytes)
        guard flags.contains(.whole) else {
            for (id, session) in entries { note(peer, id, session, now: now) }
            return
        }
        if flags.contains(.first) { peers[peer]?.coming = [:] }
        guard peers[peer]?.coming != nil else { throw .badValue(field: "order of the parts of a session list") }
        for (id, session) in entries {
            guard (peers[peer]?.coming?.count ?? 0) < Self.maximumSessions else {
                counters.refused += 1
                continue
            }
            peers[peer]?.coming?[id] = session
        }
        guard flags.contains(.last), let coming = peers[peer]?.coming else { return }
        peers[peer]?.coming = nil
        for id in (peers[peer]?.sessions ?? [:]).keys.sorted() where coming[id] == nil { note(peer, id, nil, now: now) }
        for (id, session) in coming.sorted(by: { $0.key < $1.key }) { note(peer, id, session, now: now) }
    }

    private mutating func note(_ peer: ReplicaID, _ id: SessionID, _ session: Session?, now: Instant) {
        let known = peers[peer]?.sessions[id]
        if known == nil, session != nil, (peers[peer]?.sessions.count ?? 0) >= Self.maximumSessions {
            counters.refused += 1
            return
        }
        let seat = ConsumerID(node: peer, session: id)
        set(seat, to: session)
        if let agent = session?.agent { stopLingering(agent) }
        guard peers[peer]?.goneSince == nil else { return }
        if known?.agent != session?.agent {
            if let agent = known?.agent { reconnections.noteLoss(of: agent, now: now) }
            if let agent = session?.agent, !id.isPoll { reconnections.noteChange(of: agent) }
        }
        for group in (known?.groups ?? [:]).keys.sorted() where session?.groups[group] == nil {
            changes.append(.left(seat, group: group))
        }
        for (group, limit) in (session?.groups ?? [:]).sorted(by: { $0.key < $1.key }) {
            changes.append(.joined(seat, group: group, limit: limit))
        }
    }

    /// Applies membership changes: a peer that is not a present member counts as gone.
    package mutating func follow(now: Instant, isPresent: (ReplicaID) -> Bool) {
        defer { setWake() }
        for id in peers.keys.sorted() {
            guard let peer = peers[id] else { continue }
            switch (isPresent(id), peer.goneSince) {
            case (true, .some):
                peers[id]?.goneSince = nil
                for (session, it) in peer.sessions.sorted(by: { $0.key < $1.key }) {
                    if let agent = it.agent { index.noteChange(of: agent) }
                    for (group, limit) in it.groups.sorted(by: { $0.key < $1.key }) {
                        changes.append(.joined(ConsumerID(node: id, session: session), group: group, limit: limit))
                    }
                }
            case (false, nil):
                peers[id]?.goneSince = now
                hide(id, peer, now: now)
                counters.lingered += peer.sessions.count
            case (true, nil), (false, .some): break
            }
        }
    }

    /// Removes a peer's sessions from their queue groups, and gives their agents time to reconnect.
    private mutating func hide(_ id: ReplicaID, _ peer: Peer, now: Instant) {
        guard peer.goneSince == nil else { return }
        reconnections.noteLoss(of: id, now: now)
        for (session, it) in peer.sessions.sorted(by: { $0.key < $1.key }) {
            if let agent = it.agent {
                reconnections.noteLoss(of: agent, now: now)
                index.noteChange(of: agent)
            }
            for group in it.groups.keys.sorted() {
                changes.append(.left(ConsumerID(node: id, session: session), group: group))
            }
        }
    }

    private mutating func linger(_ id: ReplicaID, _ peer: Peer, from since: Instant) {
        let until = since.advanced(milliseconds: graceMs)
        let named = peer.sessions.filter { $0.value.agent != nil }.sorted { $0.key < $1.key }
        for (session, it) in named.prefix(Self.maximumLingering - lingeringCount) {
            guard let agent = it.agent else { continue }
            let seat = ConsumerID(node: id, session: session)
            lingering[agent, default: []].append(Lingering(seat: seat, session: it, until: until))
            lingeringCount += 1
        }
        counters.lingered += named.count
    }

    // MARK: - Time

    /// Caches the end of the earliest grace period, because `wake` is read on every input.
    private mutating func setWake() {
        wake = lingering.values.joined().map(\.until).min()
        for peer in peers.values where !peer.isLinked {
            guard let until = peer.goneSince?.advanced(milliseconds: graceMs) else { continue }
            wake = min(wake ?? until, until)
        }
    }

    package mutating func expire(now: Instant) {
        guard let due = wake, due <= now else { return }
        defer { setWake() }
        for (agent, sessions) in lingering {
            let rest = sessions.filter { $0.until > now }
            lingeringCount -= sessions.count - rest.count
            lingering[agent] = rest.isEmpty ? nil : rest
            if rest.isEmpty { departed.insert(agent) }
        }
        for (id, peer) in peers where !peer.isLinked {
            guard let since = peer.goneSince, since.advanced(milliseconds: graceMs) <= now else { continue }
            for session in peer.sessions.values { if let agent = session.agent { departed.insert(agent) } }
            remove(id)
        }
    }

    // MARK: - By agent

    private mutating func remove(_ peer: ReplicaID) {
        for (id, session) in peers.removeValue(forKey: peer)?.sessions ?? [:] {
            index.replace(session, with: nil, at: ConsumerID(node: peer, session: id))
        }
    }

    private mutating func stopLingering(_ agent: Name) {
        lingeringCount -= lingering.removeValue(forKey: agent)?.count ?? 0
    }

    /// The agents whose grace period has ended since the last call, sorted.
    mutating func takeDeparted() -> [Name] {
        guard !departed.isEmpty else { return [] }
        defer { departed.removeAll() }
        return departed.sorted()
    }

    /// Whether `sessions(of:now:)` has any.
    package func isOnline(_ agent: Name, now: Instant) -> Bool {
        lingering[agent]?.contains { $0.until > now } == true
            || index.byAgent[agent]?.contains { isVisible($0.node, now: now) } == true
    }

    private func isVisible(_ node: ReplicaID, now: Instant) -> Bool {
        peers[node]?.goneSince.map { $0.advanced(milliseconds: graceMs) > now } ?? true
    }

    /// Whether an agent has a WebSocket or an event stream at this node, or at a peer that is alive or suspect. A long
    /// poll does not count, because its end says nothing about the agent.
    package func isConnected(_ agent: Name) -> Bool {
        index.byAgent[agent]?.contains { !$0.session.isPoll && isServing($0.node) } ?? false
    }

    /// Whether an agent has a connection or a long poll, or has lost one within `reconnectMs`.
    package func isAttached(_ agent: Name) -> Bool {
        reconnections.agents.contains(agent) || index.byAgent[agent]?.contains { isServing($0.node) } ?? false
    }

    /// The agents for which `isAttached` holds, in any order.
    package var attachedAgents: Set<Name> {
        Set(index.byAgent.keys.filter(isAttached)).union(reconnections.agents.ends.keys)
    }

    /// Whether a node is this one, or a peer that was alive or suspect within `reconnectMs`.
    package func isAttached(node: ReplicaID) -> Bool { isServing(node) || reconnections.nodes.contains(node) }

    /// False just after this node's start and after a new link, when an agent may seem absent only because its session is
    /// not known yet. Take nothing away from an agent then.
    package var isSettled: Bool { reconnections.isSettled }

    private func isServing(_ node: ReplicaID) -> Bool { node == me || peers[node].map { $0.goneSince == nil } ?? false }

    // MARK: - Reading

    /// The consumers of a group on all nodes, each with its limit on in-flight events.
    package func consumers(of group: String) -> [(seat: ConsumerID, limit: Int)] {
        (index.byGroup[group] ?? []).filter { isServing($0.node) }.sorted().compactMap { seat in
            self[seat]?.groups[group].map { (seat, $0) }
        }
    }

    /// The visible sessions of an agent, ordered by node and id. `isGone` marks those in their grace period.
    package func sessions(of agent: Name, now: Instant) -> [(seat: ConsumerID, session: Session, isGone: Bool)] {
        var found: [(seat: ConsumerID, session: Session, isGone: Bool)] = []
        for seat in index.byAgent[agent] ?? [] where isVisible(seat.node, now: now) {
            if let session = self[seat] { found.append((seat, session, !isServing(seat.node))) }
        }
        for it in lingering[agent] ?? [] where it.until > now { found.append((it.seat, it.session, true)) }
        // Once an agent has reconnected, its sessions at lost nodes are hidden.
        if found.contains(where: { !$0.isGone }) { found.removeAll(where: \.isGone) }
        return found.sorted { $0.seat < $1.seat }
    }

    /// The first agents after a name that are online and satisfy `isWanted`, sorted.
    package func onlineAgents(
        after start: Name? = nil, atMost most: Int = .max, now: Instant, where isWanted: (Name) -> Bool = { _ in true }
    ) -> [Name] {
        func isReached(_ agent: Name) -> Bool { start.map { $0 < agent } ?? true }
        func isListed(_ agent: Name) -> Bool { isOnline(agent, now: now) && isWanted(agent) }
        var found: [Name] = []
        index.agents.forEach(from: isReached) { agent in
            if isListed(agent) { found.append(agent) }
            return found.count < most
        }
        let others = lingering.keys.filter { index.byAgent[$0] == nil && isReached($0) && isListed($0) }
        return others.isEmpty ? found : Array((found + others).sorted().prefix(most))
    }

    /// Increases with each change of an agent's sessions, other than the end of a grace period.
    package var revision: Int { index.revision }

    /// The agents whose sessions have changed since a `revision`; nil if that is too long ago to tell.
    package func agents(changedSince revision: Int) -> Set<Name>? { index.agents(changedSince: revision) }

    /// Applies membership changes. The sessions of a node that is gone stay visible for a grace period. Returns whether
    /// there were any.
    mutating func advance(_ kernel: inout Kernel, _ reaction: inout Reaction) -> Bool {
        if wake.map({ $0 <= reaction.now }) ?? false {
            expire(now: reaction.now)
            for agent in takeDeparted() { kernel.notifications.occurrences.append(.departed(agent: agent)) }
        }
        reconnections.advance(now: reaction.now, into: &kernel.notifications.occurrences)
        // The node's id changes if it detects that it is a clone of another node. No client is connected at that point.
        me = kernel.replica
        guard seenMembers != kernel.cluster.memberChanges else { return false }
        seenMembers = kernel.cluster.memberChanges
        kernel.notifications.occurrences.append(.membersChanged)
        let members = kernel.cluster.membership
        follow(now: reaction.now) { members.member($0)?.isPresent ?? false }
        return true
    }
}
