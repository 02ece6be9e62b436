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

    package var me: ReplicaID
    package let graceMs: UInt64
    package private(set) var mine: [SessionID: Session] = [:]
    package private(set) var peers: [ReplicaID: Peer] = [:]
    private var lingering: [Lingering] = []
    /// The end of the grace period for each agent whose node is gone.
    private var lingeringAgents: [Name: Instant] = [:]
    /// The sessions of each agent at all nodes, visible or not.
    private var connectionsByAgent: [Name: [ConsumerID]] = [:]
    var reconnections = Reconnections()
    /// Agents whose grace period has ended since the last `takeDeparted`.
    private var departed: Set<Name> = []
    /// Local sessions whose changes have not been sent to the peers.
    private var changed: Set<SessionID> = []
    /// Changes that the queue groups have not taken yet.
    package private(set) var changes: [Change] = []
    /// When `expire` is due.
    package private(set) var wake: Instant?
    package var counters = Counters()
    /// The value of `Cluster.memberChanges` at the last call of `follow`.
    package var seenMembers = -1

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
    var lingeringCount: Int { lingering.count }

    package mutating func takeChanges() -> [Change] {
        let taken = changes
        changes.removeAll(keepingCapacity: true)
        return taken
    }

    // MARK: - Own sessions

    package mutating func open(_ id: SessionID, agent: Name?, isStream: Bool, nowMs: UInt64) {
        mine[id] = Session(isStream: isStream, sinceMs: nowMs)
        if let agent { identify(id, agent) }
    }

    package mutating func identify(_ id: SessionID, _ agent: Name) {
        guard mine[id] != nil, agent.text.utf8.count <= Self.maximumAgentBytes, mine[id]?.agent != agent else { return }
        let seat = ConsumerID(node: me, session: id)
        if let previous = mine[id]?.agent { reconnections.noteChange(of: previous) }
        if !id.isPoll { reconnections.noteChange(of: agent) }
        removeConnection(seat, mine[id]?.agent)
        mine[id]?.agent = agent
        self.seat(seat, agent)
        changed.insert(id)
        stopLingering(agent)
    }

    package mutating func join(_ id: SessionID, _ group: String, limit: Int) {
        guard mine[id] != nil, mine[id]?.groups[group] != limit else { return }
        mine[id]?.groups[group] = limit
        changed.insert(id)
        changes.append(.joined(ConsumerID(node: me, session: id), group: group, limit: limit))
    }

    package mutating func restrictWork(of id: SessionID, to scope: WorkScope) {
        guard mine[id] != nil, mine[id]?.workScope != scope else { return }
        mine[id]?.workScope = scope
        changed.insert(id)
    }

    package mutating func leave(_ id: SessionID, _ group: String) {
        guard mine[id]?.groups.removeValue(forKey: group) != nil else { return }
        changed.insert(id)
        changes.append(.left(ConsumerID(node: me, session: id), group: group))
    }

    package mutating func close(_ id: SessionID, now: Instant) {
        guard let session = mine.removeValue(forKey: id) else { return }
        if let agent = session.agent { reconnections.noteLoss(of: agent, now: now) }
        removeConnection(ConsumerID(node: me, session: id), session.agent)
        if session.isNamed { changed.insert(id) }
        for group in session.groups.keys.sorted() {
            changes.append(.left(ConsumerID(node: me, session: id), group: group))
        }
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
        removeConnection(seat, known?.agent)
        peers[peer]?.sessions[id] = session
        if let agent = session?.agent {
            self.seat(seat, agent)
            stopLingering(agent)
        }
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
            if let agent = it.agent { reconnections.noteLoss(of: agent, now: now) }
            for group in it.groups.keys.sorted() {
                changes.append(.left(ConsumerID(node: id, session: session), group: group))
            }
        }
    }

    private mutating func linger(_ id: ReplicaID, _ peer: Peer, from since: Instant) {
        let until = since.advanced(milliseconds: graceMs)
        let named = peer.sessions.filter { $0.value.agent != nil }.sorted { $0.key < $1.key }
        for (session, it) in named.prefix(Self.maximumLingering - min(lingering.count, Self.maximumLingering)) {
            lingering.append(Lingering(seat: ConsumerID(node: id, session: session), session: it, until: until))
            guard let agent = it.agent else { continue }
            lingeringAgents[agent] = max(lingeringAgents[agent] ?? until, until)
        }
        counters.lingered += named.count
    }

    // MARK: - Time

    /// Caches the end of the earliest grace period, because `wake` is read on every input.
    private mutating func setWake() {
        wake = lingering.map(\.until).min()
        for peer in peers.values where !peer.isLinked {
            guard let until = peer.goneSince?.advanced(milliseconds: graceMs) else { continue }
            wake = min(wake ?? until, until)
        }
    }

    package mutating func expire(now: Instant) {
        guard let due = wake, due <= now else { return }
        defer { setWake() }
        lingering.removeAll { $0.until <= now }
        for (agent, until) in lingeringAgents where until <= now {
            lingeringAgents[agent] = nil
            departed.insert(agent)
        }
        for (id, peer) in peers where !peer.isLinked {
            guard let since = peer.goneSince, since.advanced(milliseconds: graceMs) <= now else { continue }
            for session in peer.sessions.values { if let agent = session.agent { departed.insert(agent) } }
            remove(id)
        }
    }

    // MARK: - By agent

    private mutating func seat(_ seat: ConsumerID, _ agent: Name) {
        connectionsByAgent[agent, default: []].append(seat)
    }

    private mutating func removeConnection(_ seat: ConsumerID, _ agent: Name?) {
        guard let key = agent, var rest = connectionsByAgent.removeValue(forKey: key) else { return }
        if let at = rest.firstIndex(of: seat) {
            rest.swapAt(at, rest.count - 1)
            rest.removeLast()
        }
        if !rest.isEmpty { connectionsByAgent[key] = rest }
    }

    private mutating func remove(_ peer: ReplicaID) {
        for (id, session) in peers[peer]?.sessions ?? [:] {
            removeConnection(ConsumerID(node: peer, session: id), session.agent)
        }
        peers[peer] = nil
    }

    private mutating func stopLingering(_ agent: Name) {
        lingeringAgents[agent] = nil
        lingering.removeAll { $0.session.agent == agent }
    }

    /// The agents whose grace period has ended since the last call, sorted.
    mutating func takeDeparted() -> [Name] {
        guard !departed.isEmpty else { return [] }
        defer { departed.removeAll() }
        return departed.sorted()
    }

    /// Whether `sessions` would list this agent. The cost is linear in the agent's own sessions.
    package func isOnline(_ agent: Name, now: Instant) -> Bool {
        let key = agent
        if let until = lingeringAgents[key], until > now { return true }
        return connectionsByAgent[key]?.contains { seat in
            guard seat.node != me, let since = peers[seat.node]?.goneSince else { return true }
            return since.advanced(milliseconds: graceMs) > now
        } ?? false
    }

    /// Whether an agent has a WebSocket or an event stream at this node, or at a peer that is alive or suspect. A long
    /// poll does not count, because its end says nothing about the agent.
    package func isConnected(_ agent: Name) -> Bool {
        connectionsByAgent[agent]?.contains { !$0.session.isPoll && isServing($0.node) } ?? false
    }

    /// Whether an agent has a connection or a long poll, or has lost one within `reconnectMs`.
    package func isAttached(_ agent: Name) -> Bool {
        reconnections.agents.contains(agent) || connectionsByAgent[agent]?.contains { isServing($0.node) } ?? false
    }

    /// The agents for which `isAttached` holds, in any order.
    package var attachedAgents: Set<Name> {
        Set(connectionsByAgent.keys.filter(isAttached)).union(reconnections.agents.ends.keys)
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
        var found: [(seat: ConsumerID, limit: Int)] = []
        for (id, session) in mine {
            if let limit = session.groups[group] { found.append((ConsumerID(node: me, session: id), limit)) }
        }
        for (node, peer) in peers where peer.goneSince == nil {
            for (id, session) in peer.sessions {
                if let limit = session.groups[group] { found.append((ConsumerID(node: node, session: id), limit)) }
            }
        }
        return found.sorted { $0.seat < $1.seat }
    }

    /// All visible sessions, ordered by node and id. `isGone` marks those in their grace period.
    package func sessions(now: Instant) -> [(seat: ConsumerID, session: Session, isGone: Bool)] {
        var found: [(seat: ConsumerID, session: Session, isGone: Bool)] = []
        for (id, session) in mine where session.isNamed {
            found.append((ConsumerID(node: me, session: id), session, false))
        }
        for (node, peer) in peers {
            if let since = peer.goneSince, since.advanced(milliseconds: graceMs) <= now { continue }
            for (id, session) in peer.sessions {
                found.append((ConsumerID(node: node, session: id), session, peer.goneSince != nil))
            }
        }
        for it in lingering where it.until > now { found.append((it.seat, it.session, true)) }
        let live = Set(found.filter { !$0.isGone }.compactMap(\.session.agent))
        // Once an agent has reconnected, its sessions at lost nodes are hidden.
        found.removeAll { it in it.isGone && it.session.agent.map { live.contains($0) } ?? true }
        return found.sorted { $0.seat < $1.seat }
    }
}
