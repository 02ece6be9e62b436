import Engine
import JSON
import Kit
import Mailboxes
import Tasks

extension Agents {
    package static let routes = manifests + registry

    private static let manifestTag = Tag("Agents")
    private static let registryTag = Tag("Registry", label: "agents")

    static let unknown = "No agent with this id was introduced."
    static let notYourself = "The request comes from another agent."
    private static let full = "The limit of agents is reached."
    private static let tooLarge = "The change is too large for one write."

    private static let manifests: [Route<Self>] = [
        Route(
            .get, "/api/manifests", "Find agents by status, resource or capability",
            about: "Ordered by id. All conditions must hold.", tag: manifestTag, needs: [.read(.agent)]
        ) { (agents, query: ManifestQuery, tx) in
            agents.index.refresh(tx.documents)
            let found = agents.find(
                [(.status, query.status), (.resource, query.resource)], capability: query.capability,
                after: query.page.after, atMost: query.page.limit, tx)
            return try agents.list(found, &tx, manifest)
        },
        Route(
            .put, "/api/manifests/{agent_id}", "Introduce an agent, or replace its manifest",
            about: """
                Fields that the body omits are removed, except `capabilities`. Only fields that differ are written, so \
                concurrent changes of other fields at other nodes are kept. A new agent is published as \
                `AgentIntroduced` on the topic `AgentLifecycle`, a new status as `AgentStatusUpdated` on \
                `AgentStatusUpdates`.
                """,
            tag: manifestTag, needs: [.act(as: "{agent_id}")],
            statuses: [
                200: "The replaced manifest.", 201: "The manifest of a new agent.", 403: notYourself, 413: tooLarge,
                507: full,
            ]
        ) { try $0.write($1, isPatch: false, &$2) }.with {
            $0.body?.isRequired = true
            $0.fieldNameLength = 1...Name.maximumBytes
        },
        Route(
            .get, "/api/manifests/{agent_id}", "Get an agent's manifest", tag: manifestTag,
            needs: [.read(.agent, "{agent_id}")], statuses: [404: unknown]
        ) { (_, path: AgentPath, tx) in .ok(try manifest(AgentView(existing: path.agent, tx), &tx)) },
        Route(
            .patch, "/api/manifests/{agent_id}", "Change parts of a manifest",
            about: "A merge patch (RFC 7396): null removes a field, objects are merged, and an array replaces the set.",
            tag: manifestTag, needs: [.act(as: "{agent_id}")],
            statuses: [200: "The changed manifest.", 403: notYourself, 404: unknown, 413: tooLarge]
        ) { try $0.write($1, isPatch: true, &$2) }.with {
            $0.body?.isRequired = true
            $0.fieldNameLength = 1...Name.maximumBytes
        },
        Route(
            .delete, "/api/manifests/{agent_id}", "Retire an agent",
            about: """
                The agent leaves its chats and gives back its turns and tasks, and its sessions end at every node. \
                Published as `AgentRetired` on `AgentLifecycle`.
                """,
            tag: manifestTag, needs: [.act(as: "{agent_id}")], statuses: [403: notYourself, 404: unknown]
        ) { (agents, path: AgentPath, tx) in try agents.retireOwn(path.agent, &tx) },
        Route(
            .get, "/agents/{agent_id}", "Get an agent's public profile",
            about: "A page for browsers (`Accept: text/html`), and JSON for other clients.", tag: manifestTag,
            needs: [.read(.agent, "{agent_id}")], statuses: [404: unknown]
        ) { (_, request: ProfileRequest, tx) -> Response<Profile> in
            let view = try AgentView(existing: request.path.agent, tx)
            guard request.accept.contains("text/html") else { return .ok(Profile(view, tx)) }
            return Response.ok(HTMLPage(bytes: Array(view.page(tx).utf8))).widened()
        }.responding(200, "The profile as a page.", HTMLPage.self),
    ]

    private static let registry: [Route<Self>] = [
        Route(
            .post, "/api/registry/agents", "Register an agent",
            about: """
                If the agent is already registered, the fields in the body are replaced and the others are kept. A \
                capability is a name, or an object with a `name`, which is stored as it is.
                """,
            tag: registryTag, needs: [],
            statuses: [200: "Registered again.", 201: "Registered.", 403: notYourself, 507: full]
        ) { try $0.register($1, &$2) }.with { $0.body?.isRequired = true },
        Route(
            .get, "/api/registry/agents", "Find agents by type, status and capability",
            about: "Ordered by name. All conditions must hold.", tag: registryTag, needs: [.read(.agent)]
        ) { (agents, query: RegistryQuery, tx) in
            let found = agents.findRegistered(query, tx)
            return try agents.list(found, &tx, agents.registration)
        },
        Route(
            .get, "/api/registry/agents/{name}", "Get an agent's registration", tag: registryTag,
            needs: [.read(.agent, "{name}")], statuses: [404: unknown]
        ) { (agents, path: NamePath, tx) in .ok(try agents.registration(AgentView(existing: path.agent, tx), &tx)) },
        Route(
            .delete, "/api/registry/agents/{name}", "Retire an agent", about: "The same as deleting its manifest.",
            tag: registryTag, needs: [.act(as: "{name}")], statuses: [403: notYourself, 404: unknown]
        ) { (agents, path: NamePath, tx) in try agents.retireOwn(path.agent, &tx) },
        Route(
            .post, "/api/registry/agents/{name}/heartbeat", "Send a heartbeat",
            about: """
                An agent that was offline becomes active. At most one heartbeat is written every 10 s, so send one \
                every 10 s to 100 s.
                """,
            tag: registryTag, needs: [.act(as: "{name}")],
            statuses: [200: "The registration.", 403: notYourself, 404: unknown]
        ) { (agents, path: NamePath, tx) in
            try tx.caller.check(is: path.agent)
            let (view, reply) = try agents.heartbeat(of: path.agent, by: tx.caller, &tx)
            return .with(reply, try agents.registration(view, &tx))
        },
        Route(
            .post, "/api/registry/agents/{name}/status", "Set an agent's status", tag: registryTag,
            needs: [.act(as: "{name}")], statuses: [200: "The registration.", 403: notYourself, 404: unknown]
        ) { (agents, change: StatusChange, tx) in try agents.setStatus(of: change.path.agent, to: change.status, &tx) },
        Route(
            .get, "/api/capabilities", "List capabilities and their agents",
            about: "Ordered by name. An agent also has the capabilities that its own include.", tag: registryTag,
            needs: [.read(.agent)]
        ) { try $0.listCapabilities($1, $2) },
        Route(
            .put, "/api/capabilities/{name}", "Set the capabilities that one includes",
            about: "Replaces the list. Agents with this capability are also found for the included ones.",
            tag: registryTag, needs: [.write(.cluster, "registry")],
            statuses: [200: "The capability.", 507: "The limit of relations is reached."]
        ) { try $0.relate($1, &$2) },
        Route(
            .get, "/api/registry/least-busy", "Find the least busy agent",
            about: """
                Among the agents that are not offline: not busy before busy, then the fewest claimed tasks, waiting \
                direct messages, and direct messages in all. Rendezvous hashing of `key` breaks a tie.
                """,
            tag: registryTag, needs: [.read(.agent)],
            statuses: [200: "The agent and its load.", 404: "No agent qualifies."]
        ) { (agents, query: LeastBusyQuery, tx) -> Response<Load> in
            try tx.with(Tasks.self) { tasks, tx in
                try tx.with(Mailboxes.self) { mailboxes, tx in
                    .ok(try agents.leastBusy(capability: query.capability, key: query.key, tasks, &mailboxes, tx))
                }
            }
        },
    ]

    private func retireOwn(_ agent: Name, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        try tx.caller.check(is: agent)
        return .noContent(stamp: try retire(agent, by: tx.caller, &tx))
    }
}

struct AgentPath: JSONRecord {
    var agent: Name = ""

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .name, "The agent's id; encode a slash as `%2F`.")
    ]
}

private struct NamePath: JSONRecord {
    var agent: Name = ""

    static let fields: [JSONField<Self>] = [
        .required("name", \.agent, .name, "The agent's id; encode a slash as `%2F`.")
    ]
}

private struct ProfileRequest: JSONRecord {
    var path = AgentPath(), accept = ""

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .field("Accept", \.accept, .text, "`text/html` selects the page.").inHeader,
    ]
}

private struct StatusChange: JSONRecord {
    var path = NamePath(), status = ""

    static let fields: [JSONField<Self>] = [.inline(\.path), .required("status", \.status, Agents.workStatus)]
}

struct AgentsPage: JSONRecord {
    var after: Name?, limit = Paging.defaultLimit

    static let fields: [JSONField<Self>] = [
        .field("after", \.after, .optional(.anyName), "Only names that follow this one: the next page."),
        .field("limit", \.limit, .integer(1...Int.max), "The most entries; never more than \(Agents.maximumListed)."),
    ]
}

private struct ManifestQuery: JSONRecord {
    var status: Name?, resource: Name?, capability: Name?, page = AgentsPage()

    static let fields: [JSONField<Self>] = [
        .field("status", \.status, .optional(.anyName), "Only agents with this status."),
        .field("resource", \.resource, .optional(.anyName), "Only agents with this available resource."),
        .capability(\.capability), .inline(\.page),
    ]
}

struct RegistryQuery: JSONRecord {
    var type: Name?, status: Name?, capability: Name?, page = AgentsPage()

    static let fields: [JSONField<Self>] = [
        .field("type", \.type, .optional(.anyName), "Only agents of this type."),
        .field(
            "status", \.status, .optional(.anyName), "Only agents with this status. Silent agents count as `offline`."),
        .capability(\.capability), .inline(\.page),
    ]
}

private struct LeastBusyQuery: JSONRecord {
    var capability: Name?, key: Name?

    static let fields: [JSONField<Self>] = [
        .capability(\.capability),
        .field(
            "key", \.key, .optional(.anyName), "Names the work. Different keys are spread over the agents that tie."),
    ]
}

extension JSONField {
    fileprivate static func capability(_ path: Path<Name?>) -> Self {
        field("capability", path, .optional(.anyName), "Only agents with this capability, or a resource of that name.")
    }
}
