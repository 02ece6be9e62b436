import Agents
import Engine
import JSON
import Mailboxes
import ServiceKit

/// An agent registry for clients that expect agents as `AgentInfo` records. It has no state: a registration is another
/// view of an agent's manifest (docs/reference/agents.md).
package struct Registry: Service, ~Copyable {
    package init() {}

    private static let tag = Tag("Registry", label: "agents")
    private static let agent = "/compat/registry/agents/{agent_id}", owner = [Need.act(as: "{agent_id}")]
    private static let changed: KeyValuePairs = [
        200: "The registration.", 403: Agents.otherAgent, 404: Agents.unknown,
    ]

    package static let routes: [Route<Self>] = [
        Route(
            .post, "/compat/registry/agents", "Register an agent",
            about: "If the agent exists, the fields in the body are replaced and the others are kept.", tag: tag,
            needs: [],
            statuses: [200: "Registered again.", 201: "Registered.", 403: Agents.otherAgent, 507: Agents.full],
            audit: .exempt(.agentState)
        ) { try register($1, &$2) }.with { $0.body?.isRequired = true },
        Route(
            .get, "/compat/registry/agents", "Find agents by type, status and capability",
            about: "Ordered by name. All conditions must hold.", tag: tag, needs: [.read(.agent)]
        ) { (_, query: RegistryQuery, tx) in
            try tx.with(Agents.self) { try $0.list(query.filter, &$1) { try Registration($1, &$2) } }
        }.with { $0.listSource = Agents.self },
        Route(
            .get, agent, "Get an agent's registration", tag: tag, needs: [.read(.agent, "{agent_id}")],
            statuses: [404: Agents.unknown]
        ) { (_, path: AgentPath, tx) in
            try respond(&tx) { (try AgentView(existing: path.agent, $1), Reply(status: 200)) }
        },
        Route(
            .delete, agent, "Retire an agent", about: "The same as `DELETE /api/agents/{agent_id}`.", tag: tag,
            needs: owner, statuses: [403: Agents.otherAgent, 404: Agents.unknown], audit: .unlessOwn("agent.retired")
        ) { (_, path: AgentPath, tx) -> Response<NoContent> in
            .noContent(stamp: try tx.with(Agents.self) { try $0.retire(path.agent, by: $1.caller, &$1) })
        },
        Route(
            .post, agent + "/heartbeat", "Send a heartbeat",
            about: "The same as `POST /api/agents/{agent_id}/heartbeat`.", tag: tag, needs: owner, statuses: changed,
            audit: .exempt(.agentState)
        ) { (_, path: AgentPath, tx) in try respond(&tx) { try $0.heartbeat(of: path.agent, by: $1.caller, &$1) } },
        Route(
            .post, agent + "/status", "Set an agent's status", tag: tag, needs: owner, statuses: changed,
            audit: .exempt(.agentState)
        ) {
            try setStatus($1, &$2)
        },
        Route(
            .get, "/compat/registry/least-busy", "Find the least busy agent",
            about: "The same choice as `GET /api/least-busy-agent`.", tag: tag, needs: [.read(.agent)],
            statuses: [200: "The agent and its load.", 404: "No agent qualifies."]
        ) { (_, query: LeastBusyQuery, tx) in
            try tx.with(Agents.self) { try $0.leastBusy(query, &$1) { try Registration($1, &$2) } }
        },
    ]

    private static func register(_ draft: RegistrationDraft, _ tx: inout Transaction) throws -> Response<Registration> {
        guard let agent = try tx.caller.agent(or: draft.name, "name") else {
            throw NodeError.invalid(field: "name", "required, a non-empty string")
        }
        var changes = AgentChanges(of: agent, tx)
        let isBack = changes.view.map { $0.status == "offline" } ?? true
        // An agent of another protocol may have any status, which its registration can be sent back with.
        if let status = draft.status, !Registration.statuses.contains(status), status != changes.view?.status {
            throw NodeError.invalid(field: "status", "expected one of \(Registration.statuses.joined(separator: ", "))")
        }
        let given = AgentStatus.isDerived(draft.status, claimedTasks: draft.claimedTasks) ? nil : draft.status
        if let status = given ?? (isBack ? AgentView.defaultStatus : nil) {
            changes.set(.status, .string(status))
        }
        if let type = draft.type { changes.set(.type, .string(type)) }
        if let description = draft.description { changes.set(.description, .string(description)) }
        if let capabilities = draft.capabilities { changes.replace(capabilities: capabilities) }
        if let metadata = draft.metadata { try changes.replace(.metadata, with: metadata, in: "metadata") }
        changes.noteAlive(in: .registered, tx)
        return try respond(&tx) { agents, tx in
            var (view, reply) = try agents.write(changes, by: tx.caller, &tx)
            if changes.view?.value(.registered) == nil { reply.status = 201 }
            return (view, reply)
        }
    }

    private static func setStatus(_ change: StatusChange, _ tx: inout Transaction) throws -> Response<Registration> {
        try tx.caller.check(is: change.path.agent)
        var changes = AgentChanges(of: change.path.agent, tx)
        guard changes.view != nil else { throw NodeError.unknownAgent(change.path.agent) }
        changes.set(.status, .string(change.status))
        // A status update also counts as a heartbeat.
        if change.status != "offline" { changes.renew(.heartbeat, tx) }
        return try respond(&tx) { try $0.write(changes, by: $1.caller, &$1) }
    }

    /// Runs an operation of the `Agents` service and returns the resulting agent as a registration.
    private static func respond(
        _ tx: inout Transaction, _ operation: (inout Agents, inout Transaction) throws -> (AgentView, Reply)
    ) throws -> Response<Registration> {
        try tx.with(Agents.self) { agents, tx in
            let (view, reply) = try operation(&agents, &tx)
            return .with(reply, try Registration(view, &tx))
        }
    }
}

private struct Registration: JSONView {
    let agent: AgentView, status: AgentStatus, isOffline: Bool, messages: Int

    static let statuses = ["active", "idle", "busy", "offline"]
    static let workStatus = JSONType<String>.oneOf(statuses)
    static let schemaName: String? = "Registration"
    static let fields: [JSONField<Self>] = [
        .computed("name", \.agent.id, .anyName), .computed("agent_type", { $0.agent.text(.type) }, .optional(.text)),
        .computed("capabilities", \.agent.capabilities, .record),
        .computed(
            "status", { $0.isOffline ? "offline" : $0.status.text }, .text,
            "`offline` while the agent is not present."),
        .computed("description", { $0.agent.text(.description) }, .optional(.text)).omittingNull,
        .computed("metadata", { $0.agent[.metadata] }, .members),
        .computed("registered_at", { $0.agent.number(.registered) ?? $0.agent.createdMs }, .time),
        .computed("last_heartbeat", \.agent.aliveMs, .time),
        .computed("message_count", \.messages, .count, "Direct messages from and to it, as seen by this node."),
        .claimedTasks(\.status),
    ]

    init(_ agent: AgentView, _ tx: inout Transaction) throws {
        (self.agent, status, isOffline) = (agent, AgentStatus(of: agent, tx), !tx.agents.isPresent(agent.id))
        messages = try tx.with(Mailboxes.self) { $0.load(of: agent.id, $1).messages }
    }
}

private struct RegistrationDraft: JSONRecord {
    var name: Name?, type: String?, capabilities: [AgentCapability]?, status: String?, description: String?
    var metadata: AgentChanges.Fields?, claimedTasks = 0

    static let requestSchemaName: String? = "RegistrationDraft"
    static let fields: [JSONField<Self>] = [
        .field("name", \.name, .optional(.name), "Required, unless the request names its agent (`Hypha-Agent`)."),
        .field("agent_type", \.type, .optional(.shortText)),
        .field("capabilities", \.capabilities, .optional(AgentCapability.list)),
        .field("status", \.status, .optional(.text), "`active`, `idle`, `busy`, `offline`, or the current status."),
        .field("metadata", \.metadata, .optional(.freeFields)), .field("description", \.description, .optional(.text)),
        .field("claimed_tasks", \.claimedTasks, .count).echoed,
        .readOnly(Registration.fieldNames + ["waiting_messages"]),
    ]
}

private struct StatusChange: JSONRecord {
    var path = AgentPath(), status = ""

    static let fields: [JSONField<Self>] = [.inline(\.path), .required("status", \.status, Registration.workStatus)]
}

private struct RegistryQuery: JSONRecord {
    var filter = AgentFilter()

    static let fields: [JSONField<Self>] = [
        .field("type", \.filter.type, .optional(.anyName), "Only agents of this type."),
        .field(
            "status", \.filter.status, .optional(.anyName),
            "Only agents with this status. Expired agents are `offline`."),
        .capability(\.filter.capability), .inline(\.filter.page),
    ]

    mutating func validate() {
        filter.isAlive = filter.status.map { $0 != "offline" }
        if filter.isAlive == false { filter.status = nil }
    }
}
