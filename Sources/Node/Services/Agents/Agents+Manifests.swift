import Chats
import Engine
import JSON
import Kit

/// The input of `PUT` and `PATCH` on a manifest. In a double optional, the outer nil means that the field is absent,
/// and the inner nil that it is null.
struct ManifestDraft: JSONRecord {
    var path = AgentPath(), status: String?
    var activities: [Name]??, rooms: [Name]??, resources: [Name]??, capabilities: [AgentView.Member]??
    var profile: AgentChanges.Fields??, extra: AgentChanges.Fields = [], ignored: JSONValue?

    private static let status = JSONType<String>.shortText.converting(
        read: { Optional($0) }, write: { $0 ?? AgentView.defaultStatus })
    private static let names = JSONType<[Name]??>.optional(
        .nullable(.distinct(.name, count: 0...AgentChanges.maximumSetMembers)))
    static let fields: [JSONField<Self>] =
        [
            .inline(\.path),
            .field(
                "status", \.status, status, "Any text. A patch cannot remove it."
            ).refusingNull,
            .field("current_activities", \.activities, names), .field("room_participation", \.rooms, names),
            .field("available_resources", \.resources, names),
            .field("capabilities", \.capabilities, .optional(.nullable(AgentCapability.list))),
            .field("public_profile", \.profile, .optional(.nullable(.freeFields))), .rest(\.extra),
        ] + JSONField.readOnly(\.ignored)

    /// `agent_id` may repeat the path. It is not declared, because a schema cannot express that.
    mutating func validate() throws(NodeError) {
        guard let index = extra.firstIndex(where: { $0.key == "agent_id" }) else { return }
        let named = extra.remove(at: index).value
        guard named != .null, named != .name(path.agent) else { return }
        throw .invalid(field: "agent_id", "the path names \(path.agent.shown); leave it out, or name the same agent")
    }
}

extension JSONField {
    /// The manifest fields that the node sets, plus the read-only fields in `more`.
    static func readOnly(_ ignored: Path<JSONValue?>, also more: [String] = []) -> [Self] {
        (["last_updated", "online_status", "last_seen", "current_focus", "reputation"] + more).map {
            field($0, ignored, .optional(.json), "Read-only. It is ignored, so that a client can send back a response.")
        }
    }
}

extension JSONType<AgentChanges.Fields> {
    static let freeFields = Self.entries(of: .json, keyBytes: 1...Name.maximumBytes)
}

/// Manifests: `PUT` replaces one, `PATCH` changes the fields that it names.
extension Agents {
    mutating func write(_ draft: ManifestDraft, isPatch: Bool, _ tx: inout Transaction) throws(NodeError) -> Response<
        Manifest
    > {
        let agent = draft.path.agent
        try tx.caller.check(is: agent)
        var changes = AgentChanges(of: agent, tx)
        if isPatch, changes.view == nil { throw .unknownAgent(agent) }
        /// Nil if a patch leaves the field as it is.
        func value<Value>(_ given: Value??, or empty: Value) -> Value? {
            isPatch && given == nil ? nil : (given ?? nil) ?? empty
        }
        if let status = draft.status ?? (isPatch ? nil : AgentView.defaultStatus) {
            changes.set(.status, .string(status))
        }
        if let set = value(draft.activities, or: []) { changes.replace(.activity, with: set) }
        let chats = try tx.with(Chats.self) { $0.chats(of: agent, $1) }
        if let set = value(draft.rooms, or: []) {
            // A client may send back the chats from a response. Store a chat as a room only if it was already stored.
            let shown = Set(chats).subtracting(changes.view?.names(.room) ?? [])
            changes.replace(.room, with: set.filter { !shown.contains($0) })
        }
        if let set = value(draft.resources, or: []) { changes.replace(.resource, with: set) }
        // Capabilities also belong to the registry, so a manifest without them leaves them unchanged.
        if let set = draft.capabilities { changes.replace(.capability, with: set ?? []) }
        if isPatch, case let patch?? = draft.profile {
            try changes.merge(.profile, with: patch, in: "public_profile")
        } else if let profile = value(draft.profile, or: []) {
            try changes.replace(.profile, with: profile, in: "public_profile")
        }
        if isPatch {
            try changes.merge(.extra, with: draft.extra, in: "the manifest")
        } else {
            try changes.replace(.extra, with: draft.extra, in: "the manifest")
        }
        let (view, reply) = try write(changes, by: tx.caller, &tx)
        return .with(reply, Manifest(view, chats: chats, tx))
    }

    static func manifest(_ view: AgentView, _ tx: inout Transaction) throws(NodeError) -> Manifest {
        try tx.with(Chats.self) { Manifest(view, chats: $0.chats(of: view.id, $1), $1) }
    }
}
