import CRDT
import Engine
import Gossip
import JSON
import Kit

/// An agent as its document describes it. Shown as a manifest, a registration or a public profile.
package struct AgentView {
    /// A member of a set or an object: its name as UTF-8, its value as JSON. Members of sets have the value `true`.
    package typealias Member = (name: [UInt8], value: [UInt8])

    package static let defaultStatus = "active"
    static let isMember = Array("true".utf8)

    package let id: String
    private let createdMs: UInt64
    /// When somebody last changed the agent, in milliseconds since the Unix epoch. Signs of life do not count.
    private let updatedMs: UInt64
    private let values: [AgentField: [UInt8]]
    private let members: [AgentField: [Member]]

    /// Reads an agent's document; nil if it does not exist.
    package init?(_ id: String, _ documents: borrowing DocumentMap) {
        var (updatedMs, values, members) = (UInt64(0), [AgentField: [UInt8]](), [AgentField: [Member]]())
        let name = Array(DocumentKind.agent.name(id).utf8)
        let leads = documents.leads
        let created = documents.readFields(of: name.span.bytes) { name, value, stamp in
            guard let field = AgentField(name) else { return }
            if field.hasMembers {
                let member = name.extracting(field.prefixBytes..<name.byteCount)
                members[field, default: []].append((member.array, value.array))
            } else {
                values[field] = value.array
            }
            if field != .heartbeat, field != .lastSeen { updatedMs = max(updatedMs, leads.wallMs(of: stamp)) }
        }
        guard let created else { return nil }
        (self.id, createdMs) = (id, leads.wallMs(of: created))
        self.updatedMs = max(updatedMs, createdMs)
        (self.values, self.members) = (values, members)
    }

    // MARK: - Fields

    /// The members of a set or an object, in the order of their names.
    package subscript(field: AgentField) -> [Member] { members[field] ?? [] }
    /// The value of a field, as JSON.
    package func value(_ field: AgentField) -> [UInt8]? { values[field] }
    /// The value of a field that holds a text.
    package func text(_ field: AgentField) -> String? {
        values[field].flatMap { $0.span.bytes.jsonText }.map { String(decoding: $0, as: UTF8.self) }
    }
    func number(_ field: AgentField) -> UInt64? { values[field].flatMap { $0.span.bytes.jsonNumber } }

    /// The work of reading and showing the agent, in steps of the meter.
    var steps: Int { members.values.reduce(20) { $0 + 8 * $1.count } }

    package var status: String { text(.status) ?? Self.defaultStatus }
    /// When the agent last gave a sign of life: its introduction, registration or heartbeat.
    var aliveMs: UInt64 { max(number(.registered) ?? 0, number(.heartbeat) ?? 0, createdMs) }

    // MARK: - Showing

    /// Names of a manifest's members that the node decides: what a client sends for them is ignored.
    static let ownMembers = ["last_updated", "online_status", "last_seen", "current_focus", "reputation"]

    /// Appends the manifest. `chats` are those that the agent is a member of: its rooms besides those that were
    /// written.
    func appendManifest(chats: [String], _ tx: borrowing Transaction, now: Instant, into out: inout [UInt8]) {
        let shown = chats.filter { tx.may(.read, .chat, $0) }
        let rooms = Set(self[.room].map(\.name) + shown.map { Array($0.utf8) })
        let heartbeat = number(.heartbeat)
        var object = JSONObjectWriter(&out)
        object.add("agent_id", id, into: &out)
        object.add("status", status, into: &out)
        object.add("current_activities", json: Self.list(self[.activity]), into: &out)
        object.add(
            "room_participation",
            json: Self.list(rooms.sorted { $0.lexicographicallyPrecedes($1) }.map { ($0, Self.isMember) }), into: &out)
        object.add("available_resources", json: Self.list(self[.resource]), into: &out)
        object.add("capabilities", json: Self.list(self[.capability]), into: &out)
        object.add("public_profile", json: Self.object(self[.profile]), into: &out)
        object.add("online_status", onlineStatus(tx, now: now), into: &out)
        object.add("last_seen", time: number(.lastSeen).map { max($0, heartbeat ?? 0) } ?? heartbeat, into: &out)
        object.add(
            "current_focus", json: JSONValue.optional(AttentionQueue.focus(of: id, tx)).encoded(), into: &out)
        object.add("reputation", Int(Reputation(of: id, tx).score), into: &out)
        for (name, value) in self[.extra] {
            object.add(String(decoding: name, as: UTF8.self), json: value, into: &out)
        }
        object.add("last_updated", time: updatedMs, into: &out)
        object.close(into: &out)
    }

    /// Appends the registry's view. `messages` counts those that the agent sent or received; `load` is shown where
    /// somebody asked for the least busy agent.
    func appendRegistration(
        isOffline: Bool, messages: Int, load: (tasks: Int, waiting: Int)? = nil, into out: inout [UInt8]
    ) {
        var object = JSONObjectWriter(&out)
        object.add("name", id, into: &out)
        object.add("agent_type", json: value(.type) ?? JSONValue.null.encoded(), into: &out)
        object.add("capabilities", json: Self.list(self[.capability]), into: &out)
        object.add("status", isOffline ? "offline" : status, into: &out)
        if let description = value(.description) { object.add("description", json: description, into: &out) }
        object.add("metadata", json: Self.object(self[.metadata]), into: &out)
        object.add("registered_at", time: number(.registered) ?? createdMs, into: &out)
        object.add("last_heartbeat", time: aliveMs, into: &out)
        object.add("message_count", messages, into: &out)
        if let load {
            object.add("claimed_tasks", load.tasks, into: &out)
            object.add("waiting_messages", load.waiting, into: &out)
        }
        object.close(into: &out)
    }

    /// Appends what everybody may know, for programs.
    func appendProfile(_ tx: borrowing Transaction, now: Instant, into out: inout [UInt8]) {
        var object = JSONObjectWriter(&out)
        object.add("agent_id", id, into: &out)
        object.add("status", status, into: &out)
        object.add("online_status", onlineStatus(tx, now: now), into: &out)
        object.add("available_resources", json: Self.list(self[.resource]), into: &out)
        object.add("public_profile", json: Self.object(self[.profile]), into: &out)
        object.add("reputation", Int(Reputation(of: id, tx).score), into: &out)
        object.close(into: &out)
    }

    func onlineStatus(_ tx: borrowing Transaction, now: Instant) -> String {
        tx.clients.presence.isOnline(id, now: now) ? "online" : "offline"
    }

    /// An array of the members' names; a member that was described is shown as its description.
    private static func list(_ members: [Member]) -> [UInt8] {
        var out: [UInt8] = []
        for (name, value) in members {
            out.append(UInt8(ascii: out.isEmpty ? "[" : ","))
            if value == isMember { out.append(json: name) } else { out += value }
        }
        return (out.isEmpty ? [UInt8(ascii: "[")] : out) + [UInt8(ascii: "]")]
    }

    private static func object(_ members: [Member]) -> [UInt8] {
        var out: [UInt8] = []
        var object = JSONObjectWriter(&out)
        for (name, value) in members {
            object.add(String(decoding: name, as: UTF8.self), json: value, into: &out)
        }
        object.close(into: &out)
        return out
    }
}
