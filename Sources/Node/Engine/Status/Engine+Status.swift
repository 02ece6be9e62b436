import CRDT
import Gossip
import JSON

/// What a node says about itself and its cluster.
extension Engine {
    /// Other members that are alive.
    private var peersAlive: Int {
        cluster.membership.members.count { $0.state == .alive && $0.replica != settings.replica }
    }

    /// Appends the members of `/health` that the engine knows.
    package func describe(
        _ problem: HealthProblem?, _ out: inout JSONObjectWriter, now: Instant, into bytes: inout [UInt8]
    ) {
        out.add("status", problem?.rawValue ?? "ok", into: &bytes)
        if let problem { out.add("reason", problem.reason, into: &bytes) }
        out.add("version", Self.version, into: &bytes)
        out.add("name", settings.name, into: &bytes)
        out.add("replica", settings.replica.description, into: &bytes)
        out.add("cluster", settings.cluster, into: &bytes)
        out.add("uptime_s", Int(now.milliseconds(since: startedAt) / 1_000), into: &bytes)
        out.add("joined", hasJoined, into: &bytes)
        out.add("insecure", settings.isInsecure, into: &bytes)
        out.add("sealed", cluster.secrets.map { !$0.isOptional } ?? false, into: &bytes)
        out.add("peers_alive", peersAlive, into: &bytes)
        out.add("peers_seen", cluster.membership.members.count - 1, into: &bytes)
        out.add("peers_linked", cluster.mesh.linkedPeers.count, into: &bytes)
        out.add("repairing", cluster.replication.isRepairing, into: &bytes)
        out.add("durable", journal != nil, into: &bytes)
        if let journal { out.add("unsynced_bytes", journal.unsyncedBytes, into: &bytes) }
        out.add("events", index.eventCount, into: &bytes)
        out.add("log_bytes", cluster.log.heldBytes, into: &bytes)
        out.add("waiting_bytes", cluster.replication.waitingBytes, into: &bytes)
        out.add("signals", signals.count, into: &bytes)
        out.add("sessions", sessions.count, into: &bytes)
        out.add("sessions_elsewhere", presence.remoteCount, into: &bytes)
        out.add("local_health", Int(cluster.membership.localHealth.multiplier), into: &bytes)
        out.add("clock_behind_peers_ms", Int(cluster.clock.medianAheadMs), into: &bytes)
        out.add("clock_corrections", cluster.clock.corrections, into: &bytes)
        let skews = cluster.skews.map { skew in
            JSONValue.object([
                ("name", .string(skew.name)), ("replica", .string(skew.peer.description)),
                ("ahead_ms", .number(Int(skew.aheadMs))), ("message", .string(skew.description)),
            ])
        }
        out.key("clock_skews", into: &bytes)
        bytes += JSONValue.array(skews).encoded()
    }

    /// Whether this node is in touch with the cluster that it is to join; true for one that begins a cluster.
    package var hasJoined: Bool { !settings.joins || cluster.membership.hasJoined }

    /// Whether this node is to join a cluster, and has never met a member of it.
    package var isStranger: Bool { cluster.membership.me.isPending && !hasJoined }

    /// The number of nodes that majorities assume at least. A node that has never met its cluster is no majority of it.
    package var leastClusterSize: Int { max(settings.clusterSize, isStranger ? 2 : 1) }

    /// The other members with this name or id; several may have one name.
    func others(named name: String) -> [Member] {
        listedMembers.filter { $0.replica != replica && ($0.name == name || $0.replica.description == name) }
    }

    /// The members that `/api/cluster` lists, ordered by replica: the roster, and the others that are in the table.
    var listedMembers: [Member] {
        let absent = cluster.membership.absentMembers.filter { !cluster.removed.contains($0.replica) }
        return (cluster.membership.members + absent).sorted { $0.replica < $1.replica }
    }

    /// Takes a dead member off the roster, by its name or id: it will not come back.
    package mutating func remove(member name: String, _ reaction: inout Reaction) throws(NodeError) {
        let named = others(named: name)
        guard name != settings.name || !named.isEmpty else {
            throw .conflict("\(name.shown) is the node that was asked, and it is alive")
        }
        guard !named.isEmpty else { throw .notFound("no member is called \(name.shown); GET /api/cluster lists them") }
        let gone = named.filter { !$0.isPresent }
        guard let member = gone.first else {
            throw .conflict("\(name.shown) is \(named[0].state), and only dead members can be removed; stop it first")
        }
        guard gone.count == 1 else {
            throw .conflict(
                "\(gone.count) dead members are called \(name.shown); name one by its replica: "
                    + gone.map(\.replica.description).joined(separator: ", "))
        }
        try removeFromRoster(member, &reaction)
        receive(.remove(member.replica), RawSpan(), &reaction)
    }

    package func showCluster(_ request: RequestID, _ reaction: inout Reaction) {
        let start = reaction.bytes.count
        var out = JSONObjectWriter(&reaction.bytes)
        out.add("name", settings.name, into: &reaction.bytes)
        out.add("replica", settings.replica.description, into: &reaction.bytes)
        out.key("members", into: &reaction.bytes)
        reaction.bytes.append(UInt8(ascii: "["))
        let roster = cluster.roster
        let (members, electorate) = (Set(roster.members.map(\.replica)), Set(roster.electorate.map(\.replica)))
        let voters = Set(roster.voters.map(\.replica))
        for (i, member) in listedMembers.enumerated() {
            if i > 0 { reaction.bytes.append(UInt8(ascii: ",")) }
            let id = member.replica
            let role =
                voters.contains(id)
                ? "voter" : electorate.contains(id) ? "pending" : members.contains(id) ? "nonvoter" : "none"
            append(member, role: role, into: &reaction.bytes)
        }
        reaction.bytes.append(UInt8(ascii: "]"))
        out.add("reachable", cluster.membership.aliveCount, into: &reaction.bytes)
        out.add("cluster", settings.cluster, into: &reaction.bytes)
        out.close(into: &reaction.bytes)
        reaction.effects.append(.reply(request, Reply(status: 200), body: start..<reaction.bytes.count))
    }

    private func append(_ member: Member, role: String, into bytes: inout [UInt8]) {
        var out = JSONObjectWriter(&bytes)
        out.add("name", member.name, into: &bytes)
        out.add("replica", member.replica.description, into: &bytes)
        out.add("state", "\(member.state)", into: &bytes)
        out.add("roster", role, into: &bytes)
        if member.isImpaired, member.isPresent { out.add("impaired", true, into: &bytes) }
        if let url = member.url { out.add("url", url, into: &bytes) }
        out.add("gossip", member.gossip.description, into: &bytes)
        out.add("incarnation", member.incarnation.description, into: &bytes)
        if let found = cluster.membership.finding(member.replica) { out.add("found", found.rawValue, into: &bytes) }
        out.key("read", into: &bytes)
        let isMe = member.replica == settings.replica
        let read = isMe ? cluster.log.vector : cluster.replication.vector(of: member.replica)
        var vector = JSONObjectWriter(&bytes)
        for entry in read?.entries ?? [] { vector.add(entry.replica.description, Int(entry.sequence), into: &bytes) }
        vector.close(into: &bytes)
        out.close(into: &bytes)
    }
}
