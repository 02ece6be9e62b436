import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The measurements that need clocks and sockets, which the server attaches to `/health` and `/metrics`.
package struct ServerStatus: Sendable {
    let connections: Int
    /// The longest event loop iteration of the last ten seconds.
    let longestTurnMicroseconds: UInt64
    /// The data that a tenant's core still lacks, or a disk fault that it has found. The node's own core notices such a
    /// fault only when it writes.
    let tenantProblem: HealthProblem?
    /// The levels of the server's own limits.
    let levels: [Level]
    /// The warnings of the node and of all its tenants.
    let warnings: [HealthWarning]
    let writeMetrics: @Sendable (borrowing Cluster, inout MetricsWriter) -> Void

    package init(
        connections: Int, longestTurnMicroseconds: UInt64, tenantProblem: HealthProblem?, levels: [Level],
        warnings: [HealthWarning],
        writeMetrics: @escaping @Sendable (borrowing Cluster, inout MetricsWriter) -> Void
    ) {
        (self.connections, self.longestTurnMicroseconds) = (connections, longestTurnMicroseconds)
        (self.tenantProblem, self.writeMetrics) = (tenantProblem, writeMetrics)
        (self.levels, self.warnings) = (levels, warnings)
    }
}

/// The routes for the node's health, metrics, members and presence. They need the engine itself, to which
/// services have no access.
extension NodeCore {
    typealias Entry = (Operation, Endpoint.Target)

    static func route<Input: JSONRecord, Output>(
        _ method: Method, _ path: String, _ summary: String, about: String = "", label: String, needs: [Need],
        statuses: KeyValuePairs<Int, String> = [:], audit: Audit? = nil,
        with change: (inout Operation) -> Void = { _ in },
        _ handler: @escaping @Sendable (inout NodeCore, Input, Request, inout Reaction) throws -> Response<Output>
    ) -> Entry {
        let layout = RequestLayout<Input>(method, path)
        var operation = Operation(
            method, path, summary, about: about, tag: Tag("Cluster and node", label: label, readsAgent: false),
            needs: needs, traits: RequestTraits(.status, isList: Output.self is any Sequence.Type, needsState: false),
            statuses: statuses, audit: audit, input: layout, output: Output.self)
        change(&operation)
        let target = Endpoint.Target.node { (core, request, body, reaction) throws(NodeError) in
            let input = try layout.read(request.parameters, body: body, .strict)
            do { return try handler(&core, input, request, &reaction).outcome } catch { throw NodeError(error) }
        }
        return (operation, target)
    }

    static var statusRoutes: [(Operation, Endpoint.Target)] {
        [health("/health"), health("/api/health")] + memberRoutes + keyRoutes + [metrics, usageRoute] + presenceRoutes
    }

    mutating func audit(_ type: String, _ subject: String, _ reaction: inout Reaction) throws {
        try withTransaction(&reaction) { $0.audit(type, ["name": .string(subject)] as JSONValue) }
    }

    // MARK: - Health and metrics

    package var readings: Readings { Readings(levels: services.levels(engine), engine) }

    private struct Health: JSONView {
        let engine: EngineHealth, groups: Int, server: ServerStatus?, warnings: [HealthWarning]

        static let schemaName: String? = "Health"
        static let fields: [JSONField<Self>] = [
            .inline(computed: \.engine), .computed("groups", \.groups, .count),
            .computed("connections", { $0.server?.connections ?? 0 }, .count),
            .computed("loop_lag_ms", { Double($0.server?.longestTurnMicroseconds ?? 0) / 1_000 }, .number),
            .computed(
                "warnings", \.warnings, JSONType<[HealthWarning]>.record,
                "Conditions that need an operator, but do not change `status`. Details need `read cluster status`."),
        ]
    }

    private static func health(_ path: String) -> Entry {
        route(.get, path, "Check the node's health", label: "health", needs: []) {
            $0.attachment = ServerStatus.self
            $0.respond(503, "The node should not receive traffic; `status` gives the reason.", Health.self)
        } _: { (core, _: NoInput, request, reaction) -> Response<Health> in
            let server = request.attachment as? ServerStatus
            let engine = EngineHealth(core.engine, now: reaction.now, problem: server?.tenantProblem)
            let warnings = server?.warnings.visible(
                to: core.engine.kernel.currentRequest.caller, in: core.engine.kernel.settings.tenant)
            let health = Health(
                engine: engine, groups: core[Queues.self].count, server: server, warnings: warnings ?? [])
            return .with(Reply(status: engine.isHealthy ? 200 : 503), health)
        }
    }

    /// The Prometheus text format 0.0.4.
    private struct Exposition: TextBody {
        static let mediaType = "text/plain"
        static let content = Reply.Content.metrics
        let bytes: [UInt8]
    }

    private static var metrics: Entry {
        route(.get, "/metrics", "Get the Prometheus metrics", label: "metrics", needs: [.read(.cluster, "status")]) {
            $0.attachment = ServerStatus.self
        } _: { (core, _: NoInput, request, reaction) -> Response<Exposition> in
            var out = MetricsWriter()
            core.engine.measure(now: reaction.now, into: &out)
            core.services.measure(into: &out, &core.engine, &reaction)
            let server = request.attachment as? ServerStatus
            let levels = core.readings.levels + (server?.levels ?? [])
            out.family("limit_used", .gauge, "The used amount of a limit.")
            for level in levels { out.sample(["limit": level.name], level.used) }
            out.family("limit_size", .gauge, "The size of a limit.")
            for level in levels { out.sample(["limit": level.name], level.limit) }
            server?.warnings.writeMetrics(in: core.engine.kernel.settings.tenant, into: &out)
            server?.writeMetrics(core.engine.kernel.cluster, &out)
            return .ok(Exposition(bytes: out.bytes)).changingHead { $0.namesAccount = true }
        }
    }

    // MARK: - Members

    static let forOperator = "The operator's token is required; `hypha key show --token` prints it."

    private struct NamedMember: JSONRecord {
        var name = ""
        var isForced = false
        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .text, "The member's name or replica id."),
            .field("force", \.isForced, .bool, "Remove the member although this node reaches no majority.").inQuery,
        ]
    }

    private struct Founded: JSONView {
        let id: ClusterID

        static let fields: [JSONField<Self>] = [.computed("cluster_id", \.id.description, .text)]
    }

    private struct GivenUpDisk: JSONView {
        let successor: String

        static let fields: [JSONField<Self>] = [.computed("successor", \.successor, .text)]
    }

    private static var memberRoutes: [Entry] {
        let list = route(.get, "/api/cluster", "List the members", label: "cluster", needs: [.read(.cluster, "status")])
        {
            (core, _: NoInput, _, _) in .ok(MemberList(core.engine))
        }
        let found = route(
            .post, "/api/cluster", "Found a cluster",
            about: """
                Makes this empty node the first voter of a new cluster, which other nodes can then join. Send it once, \
                to one node. Two clusters never merge.
                """, label: "cluster", needs: [.manage("members")],
            statuses: [
                201: "The cluster is founded.", 401: forOperator, 409: "The node already belongs to a cluster.",
            ], audit: .byHandler(["cluster.founded"])
        ) { (core, _: NoInput, _, reaction) -> Response<Founded> in
            let id = try core.engine.found(&reaction)
            try core.audit("cluster.founded", id.description, &reaction)
            return .created(Founded(id: id))
        }
        let remove = route(
            .delete, "/api/cluster/members/{name}", "Remove a dead member",
            about: """
                The member no longer counts toward `ack=majority` and strict requests, and another node takes over \
                its shares of credits and budgets. If it has already spent them, accounts can be overdrawn. If it \
                returns, its writes are merged, but it accepts no new ones. A removal with `force` is cancelled if the \
                unreachable voters turn out to be a running majority, or have removed a member themselves. Without a \
                majority, `force` and the name of a running replacement give up the disk that it has replaced.
                """, label: "cluster", needs: [.manage("members")],
            statuses: [
                200: "The earlier disk of `successor` is given up, and that node stays a member.",
                204: "The member is removed.",
                401: forOperator, 403: "The request is for a tenant.", 404: "There is no such member.",
                409: "The member is alive, several dead members have this name, or this node reaches no majority.",
            ], audit: .byHandler(["member.removed"])
        ) { (core, member: NamedMember, _, reaction) -> Response<GivenUpDisk> in
            let successor = try core.engine.remove(member: member.name, force: member.isForced, &reaction)
            try core.audit("member.removed", member.name, &reaction)
            guard let successor else { return .noContent() }
            return .ok(GivenUpDisk(successor: successor))
        }
        return [list, found, remove] + upgradeRoutes
    }

    // MARK: - Presence

    private struct NamedAgent: JSONRecord {
        var agent: Name = ""
        static let fields: [JSONField<Self>] = [.required("agent_id", \.agent, .anyName, "The agent.")]
    }

    private static var presenceRoutes: [Entry] {
        let list = route(.get, "/api/presence", "List the connected agents", label: "presence", needs: [.read(.agent)])
        { (core, page: Page<Name>, _, reaction) -> Response<[AgentPresence]> in
            let names = AgentPresence.names(after: page.cursor, atMost: page.lookahead, core.engine, now: reaction.now)
            return try page.response(of: names, core.engine.kernel.meter, position: \.self) {
                AgentPresence($0, core.engine, now: reaction.now)
            }
        }
        let one = route(
            .get, "/api/presence/{agent_id}", "Show where an agent is connected", label: "presence",
            needs: [.read(.agent, "{agent_id}")], statuses: [404: "The agent is not connected to any node."]
        ) { (core, named: NamedAgent, _, reaction) -> Response<AgentPresence> in
            guard let found = AgentPresence(named.agent, core.engine, now: reaction.now) else {
                throw NodeError.notFound(
                    "agent \(named.agent.shown) is not connected to any known node")
            }
            return .ok(found)
        }
        return [list, one]
    }
}
