import Engine
import JSON
import ServiceKit
import Work

extension Agents {
    static let tag = Tag("Agents")

    package static let unknown = "No agent with this id is registered."
    package static let otherAgent = "The request comes from another agent."
    package static let full = "The limit of agents is reached."
    private static let tooLarge = "The change is too large for one write."

    package static let routes = manifestRoutes + promptRoutes + [activityRoute]

    private static let activityRoute = Route<Self>(
        .get, "/api/activity/agents", "List the agents' running steps and outcomes",
        about: """
            Ordered by id. The outcomes are those of posted tasks, and of the attempts in finished executions that are \
            still kept. `steps` covers up to 1,000 running executions.
            """, tag: Workflows.tag, needs: [.all(.use, .task, ">"), .all(.read, .agent, ">")]
    ) { (agents: inout Self, page: Page<Name>, tx) -> Response<[AgentActivity]> in
        let registered = agents.ids(for: page, tx)
        return try tx.with(Workflows.self) { try Activities.activity(of: registered, page, &$0.executions, $1) }
    }

    private static let manifestRoutes: [Route<Self>] = [
        Route(
            .get, "/api/agents", "Find agents by status, type, resource or capability",
            about: "Ordered by id. All conditions must hold.", tag: tag, needs: [.read(.agent)]
        ) { (agents, filter: AgentFilter, tx) in try agents.list(filter, &tx) { try manifest($1, &$2) } },
        Route(
            .put, "/api/agents/{agent_id}", "Register an agent, or replace its manifest",
            about: """
                Fields that the body omits are removed, unless `merge` is true. Only fields that differ are written, so \
                concurrent changes of other fields at other nodes are kept. A new agent is published as \
                `AgentIntroduced` on the topic `AgentLifecycle`, a new status as `AgentStatusUpdated` on \
                `AgentStatusUpdates`.
                """,
            tag: tag, needs: [.act(as: "{agent_id}")],
            statuses: [
                200: "The changed manifest.", 201: "The manifest of a new agent.", 403: otherAgent, 413: tooLarge,
                507: full,
            ], audit: .exempt(.agentState)
        ) { (agents, registration: AgentRegistration, tx) in
            try agents.write(registration.draft, registration.merges ? .merge : .replace, &tx)
        }.with { $0.body?.isRequired = true },
        Route(
            .get, "/api/agents/{agent_id}", "Get an agent's manifest", tag: tag,
            needs: [.read(.agent, "{agent_id}")], statuses: [404: unknown]
        ) { (_, path: AgentPath, tx) in .ok(try manifest(AgentView(existing: path.agent, tx), &tx)) },
        Route(
            .patch, "/api/agents/{agent_id}", "Change parts of a manifest",
            about: "A merge patch (RFC 7396): null removes a field, objects are merged, and an array replaces the set.",
            tag: tag, needs: [.act(as: "{agent_id}")],
            statuses: [200: "The changed manifest.", 403: otherAgent, 404: unknown, 413: tooLarge],
            audit: .exempt(.agentState)
        ) { try $0.write($1, .patch, &$2) }.with { $0.body?.isRequired = true },
        Route(
            .delete, "/api/agents/{agent_id}", "Retire an agent",
            about: """
                The agent leaves its chats and releases its turns and tasks, and its sessions end at every node. \
                Its mailbox stays for a week. Published as `AgentRetired` on `AgentLifecycle`.
                """,
            tag: tag, needs: [.act(as: "{agent_id}")], statuses: [403: otherAgent, 404: unknown],
            audit: .unlessOwn("agent.retired")
        ) { (agents, path: AgentPath, tx) -> Response<NoContent> in
            .noContent(stamp: try agents.retire(path.agent, by: tx.caller, &tx))
        },
        Route(
            .post, "/api/agents/{agent_id}/heartbeat", "Send a heartbeat",
            about: """
                An agent that was offline becomes active. At most one heartbeat is written every 10 s, so send one \
                every 10 s to 100 s.
                """,
            tag: tag, needs: [.act(as: "{agent_id}")], traits: .end,
            statuses: [200: "The manifest.", 403: otherAgent, 404: unknown], audit: .exempt(.agentState)
        ) { (agents, path: AgentPath, tx) in
            let (view, reply) = try agents.heartbeat(of: path.agent, by: tx.caller, &tx)
            return .with(reply, try manifest(view, &tx))
        },
        Route(
            .get, "/agents/{agent_id}", "Get an agent's public profile",
            about: "A page for browsers (`Accept: text/html`), and JSON for other clients.", tag: tag,
            needs: [.read(.agent, "{agent_id}")], statuses: [404: unknown]
        ) { (_, request: ProfileRequest, tx) -> Response<Profile> in
            let view = try AgentView(existing: request.path.agent, tx)
            guard request.accept.contains("text/html") else { return .ok(Profile(view, tx)) }
            return Response.ok(HTMLPage(bytes: Array(view.page(tx).utf8))).widened()
        }.responding(200, "The profile as a page.", HTMLPage.self),
        Route(
            .get, "/api/capabilities", "List capabilities and their agents",
            about: "Ordered by name. An agent also has every capability that one of its own includes.", tag: tag,
            needs: [.read(.agent)]
        ) { try $0.listCapabilities($1, $2) },
        Route(
            .put, "/api/capabilities/{name}", "Set the capabilities that a capability includes",
            about: """
                Replaces the list. Agents with this capability are also found for the included ones. The caller needs \
                `work capability` for all of them, and only an operator can change an operator's list.
                """,
            tag: tag, needs: [.write(.cluster, "registry")],
            statuses: [200: "The capability.", 507: "The limit of relations is reached."],
            audit: .unlessOwn("capability.set", with: ["includes"])
        ) { try $0.relate($1, &$2) },
        Route(
            .get, "/api/least-busy-agent", "Find the least busy agent",
            about: """
                Considers the agents that are present. It prefers those whose status is not busy, then those with \
                the fewest claimed tasks, waiting direct messages, and direct messages in total. Rendezvous hashing \
                of `key` breaks a tie.
                """,
            tag: tag, needs: [.read(.agent)],
            statuses: [200: "The agent and its load.", 404: "No agent qualifies."]
        ) { (agents, query: LeastBusyQuery, tx) in try agents.leastBusy(query, &tx) { try manifest($1, &$2) } },
    ]
}

package struct AgentPath: JSONRecord {
    package var agent: Name = ""

    package static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .name, "The agent's id; encode a slash as `%2F`.").alias("_id")
    ]

    package init() {}
}

private struct ProfileRequest: JSONRecord {
    var path = AgentPath(), accept = ""

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .field("Accept", \.accept, .text, "`text/html` selects the page.").inHeader,
    ]
}

package struct AgentFilter: JSONRecord {
    package var status: Name?, type: Name?, resource: Name?, capability: Name?, isAlive: Bool?, page = Page<Name>()

    package static let fields: [JSONField<Self>] = [
        .field("status", \.status, .optional(.anyName), "Only agents with this status."),
        .field("agent_type", \.type, .optional(.anyName), "Only agents of this type."),
        .field("resource", \.resource, .optional(.anyName), "Only agents with this available resource."),
        .capability(\.capability),
        .field(
            "alive", \.isAlive, .optional(.bool),
            "Only agents that are present, or only absent ones. An agent is present while it is connected and for 10 s "
                + "afterwards, or for 300 s after a registration or heartbeat without a connection, unless its status is "
                + "`offline`."),
        .inline(\.page),
    ]

    package init() {}
}

package struct LeastBusyQuery: JSONRecord {
    var capability: Name?, key: Name?

    package static let fields: [JSONField<Self>] = [
        .capability(\.capability),
        .field(
            "key", \.key, .optional(.anyName),
            "Identifies the work. Different keys are spread over equally busy agents."),
    ]

    package init() {}
}

extension JSONField {
    package static func capability(_ path: Path<Name?>) -> Self {
        field("capability", path, .optional(.anyName), "Only agents with this capability, or a resource of that name.")
    }
}
