import JSON
import Kit

extension Agents {
    package static let routes: [Endpoint<AgentRequest>] = manifests + registry

    private static let manifestTag = Tag(name: "Agents", label: "agents")
    private static let registryTag = Tag(name: "Registry", label: "agents")

    // MARK: - Manifests

    private static let manifests: [Endpoint<AgentRequest>] = [
        Endpoint(
            method: .get, path: "/api/manifests", tag: manifestTag,
            summary: "Find agents by status, resource or capability",
            about: "In the order of their ids. All conditions have to hold.",
            parameters: [
                .query("status", .text(), "Only agents with this status."),
                .query("resource", .text(), "Only agents that have this available resource."),
                .query("capability", .text(), "Only agents that have this capability, or a resource of that name."),
                .query("after", .text(), "Only agents whose ids follow this one: the next page."), limit,
            ],
            answers: [.ok("Manifests.", .array(.named("Manifest")))],
            make: { _, query, _ in
                .manifests(
                    status: query["status"], resource: query["resource"], capability: query["capability"],
                    after: query["after"], limit: try query.page().limit)
            }),
        Endpoint(
            method: .put, path: "/api/manifests/{agent_id}", tag: manifestTag,
            summary: "Introduce an agent, or replace its manifest",
            about: """
                Members that the body does not name are removed, except capabilities; without a status it is `active`. \
                Only fields that differ are written, so what another node changes at the same time in others stays. A \
                new agent is published as `AgentIntroduced` on the topic `AgentLifecycle`, another status as \
                `AgentStatusUpdated` on `AgentStatusUpdates`.
                """,
            parameters: [agentID],
            body: Operation.Content(schema: .object([.orNull("status", status)] + draft, names: 1...1_024)),
            answers: [
                .ok("The manifest, replaced.", .named("Manifest")),
                .created("The manifest of an agent that is new.", .named("Manifest")), notYourself,
                .refusal(413, "Too much for one write."), full,
            ],
            make: { path, _, _ in .introduce(path["agent_id"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/manifests/{agent_id}", tag: manifestTag, summary: "An agent's manifest",
            parameters: [agentID], answers: [.ok("The manifest.", .named("Manifest")), unknown],
            make: { path, _, _ in .manifest(path["agent_id"] ?? "") }),
        Endpoint(
            method: .patch, path: "/api/manifests/{agent_id}", tag: manifestTag, summary: "Change parts of a manifest",
            about: "A merge patch (RFC 7396): null removes, objects are merged, an array takes the place of the set.",
            parameters: [agentID],
            body: Operation.Content(schema: .object([.maybe("status", status)] + draft, names: 1...1_024)),
            answers: [
                .ok("The manifest, changed.", .named("Manifest")), notYourself, unknown,
                .refusal(413, "Too much for one write."),
            ],
            make: { path, _, _ in .patch(path["agent_id"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/manifests/{agent_id}", tag: manifestTag, summary: "Retire an agent",
            about: """
                The agent leaves its chats and gives back its turns and tasks, and its sessions end at every node. \
                Published as `AgentRetired` on `AgentLifecycle`.
                """,
            parameters: [agentID], answers: [.noContent("It is gone."), notYourself, unknown],
            make: { path, _, _ in .retire(path["agent_id"] ?? "") }),
        Endpoint(
            method: .get, path: "/agents/{agent_id}", tag: manifestTag, summary: "An agent's public profile",
            about: "A page for browsers (`Accept: text/html`), JSON for programs.", parameters: [agentID],
            answers: [.ok("The profile.", .named("Profile")), unknown],
            make: { path, _, head in .profile(path["agent_id"] ?? "", asPage: head.wantsPage) }),
    ]

    // MARK: - The registry

    private static let registry: [Endpoint<AgentRequest>] = [
        Endpoint(
            method: .post, path: "/api/registry/agents", tag: registryTag, summary: "Register an agent",
            about: """
                If the agent is registered already, what the body names is replaced, and the rest stays. Capabilities \
                are texts, or objects that name themselves (`name`) and are kept as they are.
                """,
            body: Operation.Content(schema: .named("RegistrationDraft")),
            answers: [
                .ok("Registered again.", .named("Registration")), .created("Registered.", .named("Registration")),
                notYourself, full,
            ],
            make: { _, _, _ in .register }),
        Endpoint(
            method: .get, path: "/api/registry/agents", tag: registryTag,
            summary: "Find agents by type, status and capability",
            about: "In the order of their names. All conditions have to hold.",
            parameters: [
                .query("type", .text(), "Only agents of this type."),
                .query(
                    "status", .text(),
                    "Only agents with this status; agents without a sign of life count as `offline`."),
                capability, .query("after", .text(), "Only agents whose names follow this one: the next page."), limit,
            ],
            answers: [.ok("Registrations.", .array(.named("Registration")))],
            make: { _, query, _ in
                .registered(
                    type: query["type"], status: query["status"], capability: query["capability"],
                    after: query["after"], limit: try query.page().limit)
            }),
        Endpoint(
            method: .get, path: "/api/registry/agents/{name}", tag: registryTag, summary: "One agent's registration",
            parameters: [name], answers: [.ok("The registration.", .named("Registration")), unknown],
            make: { path, _, _ in .registration(path["name"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/registry/agents/{name}", tag: registryTag, summary: "Retire an agent",
            about: "The same as deleting its manifest.", parameters: [name],
            answers: [.noContent("It is gone."), notYourself, unknown],
            make: { path, _, _ in .retire(path["name"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/registry/agents/{name}/heartbeat", tag: registryTag, summary: "A sign of life",
            about: """
                An agent that was offline is active again. Heartbeats are written every 10 s at most, so send one \
                every 10 s to 100 s.
                """,
            parameters: [name], answers: [.ok("The registration.", .named("Registration")), notYourself, unknown],
            make: { path, _, _ in .heartbeat(path["name"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/registry/agents/{name}/status", tag: registryTag, summary: "Say how an agent is",
            parameters: [name],
            body: Operation.Content(schema: .object([.required("status", workStatus)], isOpen: false)),
            answers: [.ok("The registration.", .named("Registration")), notYourself, unknown],
            make: { path, _, _ in .setStatus(path["name"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/capabilities", tag: registryTag, summary: "What agents can do, and who can do it",
            about: "In the order of the names. An agent can do what its capabilities include, too.",
            parameters: [.query("after", .text(), "Only those whose names follow this one: the next page."), limit],
            answers: [.ok("The capabilities.", .array(.named("Capability")))],
            make: { _, query, _ in .capabilities(after: query["after"], limit: try query.page().limit) }),
        Endpoint(
            method: .put, path: "/api/capabilities/{name}", tag: registryTag,
            summary: "Say which capabilities one includes",
            about: "These, and no others: whoever can do it is found for them, too.",
            parameters: [.path("name", .name, "The capability.")],
            body: Operation.Content(schema: .object([.required("includes", newSet)], isOpen: false)),
            answers: [
                .ok("The capability.", .named("Capability")),
                .refusal(507, "There are as many with relations as may be."),
            ], make: { path, _, _ in .relate(path["name"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/registry/least-busy", tag: registryTag, summary: "The agent that has least to do",
            about: """
                Of those that are not offline: not busy before busy, then the fewest claimed tasks, waiting direct \
                messages, and direct messages at all. Of several that tie, rendezvous hashing of `key` chooses.
                """,
            parameters: [
                capability,
                .query(
                    "key", .text(), "What the agent is wanted for: different keys spread over the agents that tie."),
            ],
            answers: [
                .ok("The agent, and what it has to do.", .named("Load")),
                .refusal(404, "No agent is there that could."),
            ],
            make: { _, query, _ in .leastBusy(capability: query["capability"], key: query["key"]) }),
    ]

    // MARK: - Shared

    static let agentID = Operation.Parameter.path(
        "agent_id", .name, "The agent's id, 1 to 1,024 bytes; a slash comes as `%2F`.")
    static let unknown = Operation.Answer.refusal(404, "No agent of this id was introduced.")
    static let notYourself = Operation.Answer.refusal(403, "The request comes from another agent.")
    private static let full = Operation.Answer.refusal(507, "There are as many agents as may be.")
    private static let name = Operation.Parameter.path(
        "name", .name, "The agent's name, which is its id; a slash comes as `%2F`.")
    private static let capability = Operation.Parameter.query(
        "capability", .text(), "Only agents that have this capability, or a manifest's resource of that name.")
    private static let limit = Operation.Parameter.query(
        "limit", .integer(1...Int.max), "At most so many, 100 by default, 1,000 ever.")

    // MARK: - Schemas

    private static let set = Schema.array(.text())
    private static let capabilities = Schema.array(.any)
    private static let newSet = Schema.array(.name, length: 0...1_000)
    private static let newCapabilities = Schema.array(
        .anyOf([.name, .object([.required("name", .name)])]), length: 0...1_000)
    private static let status = Schema.text(length: 1...1_024, about: "Any text, `active` by default.")
    private static let workStatus = Schema.text(choices: ["active", "idle", "busy", "offline"])

    /// What both a whole manifest and a patch may hold. An `agent_id` among it has to be the one of the path.
    private static let draft: [Schema.Property] = [
        .orNull("current_activities", newSet), .orNull("room_participation", newSet),
        .orNull("available_resources", newSet), .orNull("capabilities", newCapabilities),
        .orNull("public_profile", .object([], names: 1...1_024)),
    ]

    private static let registration: [Schema.Property] = [
        .required("name", .text()), .required("agent_type", .optional(.text())),
        .required("capabilities", capabilities),
        .required("status", .text(about: "`offline` after 300 s without a heartbeat or a session.")),
        .maybe("description", .text()), .required("metadata", .object([])), .required("registered_at", .time),
        .required("last_heartbeat", .time),
        .required(
            "message_count", .integer(0...Int.max, about: "Direct messages sent and received that this node knows.")),
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "Manifest",
            schema: .object([
                .required("agent_id", .text()), .required("status", .text()), .required("current_activities", set),
                .required("room_participation", set), .required("available_resources", set),
                .required("capabilities", capabilities), .required("public_profile", .object([])),
                .required(
                    "online_status",
                    .text(choices: ["online", "offline"], about: "Whether it is connected to any node.")),
                .required("last_seen", .optional(.time)),
                .required("current_focus", .optional(.text(about: "The dialogue that it attends to."))),
                .required("reputation", .integer(about: "What speaks for it, less what speaks against it.")),
                .required("last_updated", .time),
            ])),
        NamedSchema(
            name: "Capability",
            schema: .object([
                .required("name", .text()), .required("description", .optional(.text())), .required("includes", set),
                .required("included_in", set),
                .required("agents", set, "Who can do it: the first 100."),
            ])),
        NamedSchema(
            name: "Profile",
            schema: .object([
                .required("agent_id", .text()), .required("status", .text()),
                .required("online_status", .text(choices: ["online", "offline"])),
                .required("available_resources", set), .required("public_profile", .object([])),
                .required("reputation", .integer()),
            ])),
        NamedSchema(
            name: "RegistrationDraft",
            schema: .object(
                [
                    .orNull("name", .name, "Required, unless the request names its agent (`Hypha-Agent`)."),
                    .orNull("agent_type", .name), .orNull("capabilities", newCapabilities),
                    .orNull("status", workStatus), .orNull("metadata", .object([], names: 1...1_024)),
                    .orNull("description", .text()),
                ], names: 1...1_024)),
        NamedSchema(name: "Registration", schema: .object(registration)),
        NamedSchema(
            name: "Load",
            schema: .object(
                registration + [.required("claimed_tasks", .count), .required("waiting_messages", .count)])),
    ]
}
