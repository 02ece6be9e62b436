import CRDT
import Chats
import Engine
import JSON
import Kit

/// Manifests: `PUT` replaces one, `PATCH` changes the members that it names.
extension Agents {
    mutating func writeManifest(
        _ agent: String, isPatch: Bool, _ call: Call, _ bytes: RawSpan, _ chats: inout Chats, _ tx: inout Transaction
    ) throws(NodeError) {
        guard (1...Name.maximumBytes).contains(agent.utf8.count) else {
            throw .invalid("agent_id: must have 1 to \(Name.maximumBytes) bytes")
        }
        let body = try RequestBody(bytes)
        var changes = AgentChanges(of: agent, tx)
        if isPatch, changes.view == nil { throw .unknownAgent(agent) }
        if let named = try body.text("agent_id"), !named.isSame(as: agent) {
            throw .invalid(field: "agent_id", "the path names \(agent.shown); leave it out, or name the same agent")
        }
        try read(body, isPatch: isPatch, chats: chats.chats(of: agent, tx), into: &changes)
        let (view, reply) = try write(changes, by: tx.caller, &tx)
        replyManifest(call, view, reply, &chats, &tx)
    }

    private static let members =
        AgentView.ownMembers + [
            "agent_id", "status", "current_activities", "room_participation", "available_resources", "capabilities",
            "public_profile",
        ]

    private func read(
        _ body: RequestBody, isPatch: Bool, chats: [String], into changes: inout AgentChanges
    ) throws(NodeError) {
        if isPatch, body.isNull("status") { throw .invalid(field: "status", "required, so null cannot remove it") }
        if let status = try body.text("status") ?? (isPatch ? nil : AgentView.defaultStatus) {
            changes.set(.status, .string(status))
        }
        func texts(_ name: StaticString) throws(NodeError) -> [String]? {
            try body.texts(name, most: AgentChanges.maximumSetMembers) ?? (isPatch && !body.isNull(name) ? nil : [])
        }
        if let set = try texts("current_activities") { changes.replace(.activity, with: set) }
        if let set = try texts("room_participation") {
            // A client may send back the chats that it was shown. They are written only if they were before.
            let shown = Set(chats.map { Array($0.utf8) }).subtracting((changes.view?[.room] ?? []).map(\.name))
            changes.replace(.room, with: set.filter { !shown.contains(Array($0.utf8)) })
        }
        if let set = try texts("available_resources") { changes.replace(.resource, with: set) }
        // Capabilities belong to the registry, too, so a manifest without them leaves them as they are.
        if let set = try AgentCapability.list(body) ?? (body.isNull("capabilities") ? [] : nil) {
            changes.replace(.capability, with: set)
        }
        let (profile, extra) = (try body.object("public_profile"), body.others(Self.members))
        if isPatch {
            if let profile {
                try changes.merge(.profile, with: profile, in: "public_profile")
            } else if body.isNull("public_profile") {
                changes.replace(.profile, with: [String]())
            }
            try changes.merge(.extra, with: extra, in: "the manifest")
        } else {
            try changes.replace(.profile, with: profile ?? [], in: "public_profile")
            try changes.replace(.extra, with: extra, in: "the manifest")
        }
    }

    func replyManifest(
        _ call: Call, _ view: AgentView, _ reply: Reply, _ chats: inout Chats,
        _ tx: inout Transaction
    ) {
        let (chats, now) = (chats.chats(of: view.id, tx), tx.now)
        reaction.reply(call.id, reply) { view.appendManifest(chats: chats, tx, now: now, into: &$0) }
    }
}
