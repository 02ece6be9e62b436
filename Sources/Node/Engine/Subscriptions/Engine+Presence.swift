import CRDT
import JSON
import Gossip

/// Who is connected: between peers, and for clients.
extension Engine {
    /// The most agents of one list.
    private static let maximumAgents = 10_000

    /// Follows the members: the sessions of a node that is gone are shown for a while, and then no more.
    mutating func advancePresence(_ reaction: inout Reaction) {
        if presence.wake.map({ $0 <= reaction.now }) ?? false {
            presence.expire(now: reaction.now)
            for agent in presence.takeDeparted() { occurrences.append(.departed(agent: agent)) }
        }
        // The id changes if the node turns out to be a copy. No client is connected then.
        presence.me = replica
        guard presence.seenMembers != cluster.memberChanges else { return }
        presence.seenMembers = cluster.memberChanges
        occurrences.append(.membersChanged)
        let members = cluster.membership
        presence.follow(now: reaction.now) { members.member($0)?.isPresent ?? false }
    }

    /// Tells the peers what changed of this node's sessions.
    mutating func sendPresence(_ reaction: inout Reaction) {
        let isWhole = cluster.isWholeDue(.presence)
        let changes = presence.takeDelta()
        announce(.presence, isWhole ? presence.whole() : changes, isWhole: isWhole, &reaction)
    }

    // MARK: - Requests

    package func listPresence(_ request: RequestID, _ reaction: inout Reaction) {
        var (names, sessions) = agents(now: reaction.now)
        names.removeAll { !may(.read, .agent, $0.text) }
        let start = reaction.bytes.count
        reaction.bytes.append(constant: "{\"agents\":[")
        for (i, agent) in names.prefix(Self.maximumAgents).enumerated() {
            if i > 0 { reaction.bytes.append(UInt8(ascii: ",")) }
            append(agent, sessions[agent] ?? [], into: &reaction.bytes)
        }
        reaction.bytes.append(constant: "],\"truncated\":")
        reaction.bytes.append(contentsOf: (names.count > Self.maximumAgents ? "true" : "false").utf8)
        reaction.bytes.append(constant: ",\"reachable\":")
        reaction.bytes.append(json: cluster.membership.aliveCount)
        reaction.bytes.append(UInt8(ascii: "}"))
        reaction.effects.append(.reply(request, Reply(status: 200), body: start..<reaction.bytes.count))
    }

    package func showPresence(
        _ request: RequestID, _ agent: Name, _ reaction: inout Reaction
    ) throws(NodeError) {
        guard let found = agents(now: reaction.now).sessions[agent] else {
            throw .notFound("no agent \(agent.shown) is connected to any node that this one hears of")
        }
        let start = reaction.bytes.count
        append(agent, found, into: &reaction.bytes)
        reaction.effects.append(.reply(request, Reply(status: 200), body: start..<reaction.bytes.count))
    }

    private typealias Shown = (seat: ConsumerID, session: Presence.Session, isGone: Bool)

    private func agents(now: Instant) -> (names: [Name], sessions: [Name: [Shown]]) {
        var found: [Name: [Shown]] = [:]
        for it in presence.sessions(now: now) {
            if let agent = it.session.agent { found[agent, default: []].append(it) }
        }
        return (found.keys.sorted(), found)
    }

    private func append(_ agent: Name, _ sessions: [Shown], into bytes: inout [UInt8]) {
        var out = JSONObjectWriter(&bytes)
        out.add("agent", agent.text, into: &bytes)
        out.key("sessions", into: &bytes)
        bytes.append(UInt8(ascii: "["))
        for (i, it) in sessions.enumerated() {
            if i > 0 { bytes.append(UInt8(ascii: ",")) }
            var session = JSONObjectWriter(&bytes)
            append(it.seat, &session, into: &bytes)
            session.add("form", it.session.isStream ? "stream" : "websocket", into: &bytes)
            session.key("since", into: &bytes)
            bytes.append(UInt8(ascii: "\""))
            ISOTime.write(milliseconds: it.session.sinceMs, into: &bytes)
            bytes.append(UInt8(ascii: "\""))
            session.add("node_gone", it.isGone, into: &bytes)
            session.key("groups", into: &bytes)
            bytes.append(UInt8(ascii: "["))
            for (j, group) in it.session.groups.keys.sorted().enumerated() {
                if j > 0 { bytes.append(UInt8(ascii: ",")) }
                bytes.append(json: group)
            }
            bytes.append(UInt8(ascii: "]"))
            session.close(into: &bytes)
        }
        bytes.append(UInt8(ascii: "]"))
        out.close(into: &bytes)
    }

    /// Which node a session is at, and its number there.
    package func append(_ seat: ConsumerID, _ out: inout JSONObjectWriter, into bytes: inout [UInt8]) {
        out.add("node", cluster.membership.member(seat.node)?.name ?? "", into: &bytes)
        out.add("replica", seat.node.description, into: &bytes)
        out.key("session", into: &bytes)
        bytes.append(json: seat.session.rawValue)
    }
}
