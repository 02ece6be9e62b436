import Chats
import Engine
import JSON
import ServiceKit

/// The input of `PUT` and `PATCH` on a manifest. In a double optional, the outer nil means that the field is absent,
/// and the inner nil that it is null.
struct ManifestDraft: JSONRecord {
    var path = AgentPath(), status: String?, type: String??, description: String??, price: Int??
    var clusterConcurrency: Int??, taskDefaults: TaskDefaults??
    var activities: [Name]??, rooms: [Name]??, resources: [Name]??, capabilities: [AgentCapability]??
    var profile: AgentChanges.Fields??, metadata: AgentChanges.Fields??, claimedTasks = 0

    private static let status = JSONType<String>.shortText.converting(
        read: { Optional($0) }, write: { $0 ?? AgentView.defaultStatus })
    private static let names = JSONType<[Name]??>.optional(
        .nullable(.distinct(.name, count: 0...AgentChanges.maximumSetMembers)))

    static let requestSchemaName: String? = "ManifestDraft"
    static let fields: [JSONField<Self>] = [
        .inline(\.path), .field("status", \.status, status, "Any text. A patch cannot remove it.").refusingNull,
        .field("agent_type", \.type, .optional(.nullable(.shortText))),
        .field("description", \.description, .optional(.nullable(.text))),
        .field("price", \.price, .optional(.nullable(.count)), "The credits that the agent charges for a task."),
        .field(
            "cluster_concurrency", \.clusterConcurrency, .optional(.nullable(.integer(1...100_000))),
            "The most tasks that all workers of the agent may hold together."),
        .field(
            "task_defaults", \.taskDefaults, .optional(.nullable(.record)),
            "Settings for its tasks and steps that do not set them. A patch replaces the whole object."),
        .field("current_activities", \.activities, names), .field("room_participation", \.rooms, names),
        .field("available_resources", \.resources, names),
        .field("capabilities", \.capabilities, .optional(.nullable(AgentCapability.list))),
        .field("public_profile", \.profile, .optional(.nullable(.freeFields)), "Free-form data for its public page."),
        .field("metadata", \.metadata, .optional(.nullable(.freeFields)), "Other free-form data."),
        .field("claimed_tasks", \.claimedTasks, .count).echoed,
        .readOnly(ManifestView.fieldNames + ["waiting_messages", "last_updated", "last_seen"]),
    ]
}

/// The input of `PUT` on a manifest.
struct AgentRegistration: JSONRecord {
    var draft = ManifestDraft(), merges = false

    static let requestSchemaName = ManifestDraft.requestSchemaName
    static let fields: [JSONField<Self>] = [
        .inline(\.draft),
        .field("merge", \.merges, .bool, "Apply the body as a merge patch, so that the fields it omits stay.").inQuery,
    ]
}

extension Agents {
    enum ManifestWrite {
        /// Registers the agent, and removes the fields that the draft omits.
        case replace
        /// Registers the agent, and keeps those fields.
        case merge
        /// Changes the given fields of a registered agent. This is no sign of life.
        case patch
    }

    mutating func write(
        _ draft: ManifestDraft, _ kind: ManifestWrite, _ tx: inout Transaction
    ) throws(NodeError) -> Response<ManifestView> {
        let (agent, isPatch) = (draft.path.agent, kind != .replace)
        try tx.caller.check(is: agent)
        var changes = AgentChanges(of: agent, tx)
        if kind == .patch, changes.view == nil { throw .unknownAgent(agent) }
        /// Returns the value to store for a field, or nil if a patch omits the field, which leaves it unchanged. A
        /// field that is null, or that a replacement omits, is reset to `empty`.
        func value<Value>(_ given: Value??, or empty: Value) -> Value? {
            isPatch && given == nil ? nil : (given ?? nil) ?? empty
        }
        let wasOffline = changes.view.map { $0.status == PresenceRecord.offlineStatus } ?? true
        let resetsStatus = kind == .replace || kind == .merge && wasOffline
        if AgentStatus.isDerived(draft.status, claimedTasks: draft.claimedTasks) {
            changes.set(.status, .string(changes.view?.status ?? AgentView.defaultStatus))
        } else if let status = draft.status ?? (resetsStatus ? AgentView.defaultStatus : nil) {
            changes.set(.status, .string(status))
        }
        if !isPatch || draft.type != nil { changes.set(.type, .optional(draft.type ?? nil)) }
        if !isPatch || draft.description != nil { changes.set(.description, .optional(draft.description ?? nil)) }
        if !isPatch || draft.price != nil { changes.set(.price, (draft.price ?? nil).map { .number($0) } ?? .null) }
        if !isPatch || draft.clusterConcurrency != nil {
            changes.set(.clusterConcurrency, (draft.clusterConcurrency ?? nil).map { .number($0) } ?? .null)
        }
        if !isPatch || draft.taskDefaults != nil {
            changes.set(.taskDefaults, (draft.taskDefaults ?? nil)?.json ?? .null)
        }
        if let set = value(draft.activities, or: []) { changes.replace(.activity, with: set) }
        let chats = try tx.with(Chats.self) { $0.chats(of: agent, $1) }
        if let set = value(draft.rooms, or: []) {
            // Responses list the agent's chats as rooms, and a client may send that list back. Do not store those chats
            // as rooms.
            let shown = Set(chats).subtracting(changes.view?.names(.room) ?? [])
            changes.replace(.room, with: set.filter { !shown.contains($0) })
        }
        if let set = value(draft.resources, or: []) { changes.replace(.resource, with: set) }
        if let set = value(draft.capabilities, or: []) { changes.replace(capabilities: set) }
        let objects = [(AgentField.profile, draft.profile, "public_profile"), (.metadata, draft.metadata, "metadata")]
        for (field, given, name) in objects {
            if isPatch, case let patch?? = given {
                try changes.merge(field, with: patch, in: name)
            } else if let object = value(given, or: []) {
                try changes.replace(field, with: object, in: name)
            }
        }
        if kind != .patch, !tx.clients.presence.isConnected(agent) { changes.renew(.registered, tx) }
        let (view, reply) = try write(changes, by: tx.caller, &tx)
        return .with(reply, ManifestView(view, chats: chats, tx))
    }

    static func manifest(_ view: AgentView, _ tx: inout Transaction) throws(NodeError) -> ManifestView {
        try tx.with(Chats.self) { ManifestView(view, chats: $0.chats(of: view.id, $1), $1) }
    }
}
