import CRDT
import Engine
import JSON

/// A parsed agent document. Manifests, public profiles and the adapters' agent formats are rendered from it.
package struct AgentView: Sendable {
    /// An element of a set or a field of an object, with its value as JSON. Elements of sets have the value `true`.
    package typealias Member = (name: Name, value: [UInt8])

    package static let defaultStatus = "active"
    static let isMember = Array("true".utf8)

    package let id: Name
    package let createdMs: UInt64
    /// When the agent was last changed, in milliseconds since the Unix epoch. Heartbeats do not count.
    let updatedMs: UInt64
    private let unwrittenHeartbeatMs: UInt64?
    /// Sorted by field, and then by name. A field with a single value has an empty name.
    private let entries: [(field: AgentField, member: Member)]

    /// Reads an agent's document; nil if it does not exist.
    package init?(_ id: Name, _ tx: borrowing Transaction) {
        self.init(id, tx.documents, heartbeatMs: tx.agents.heartbeats.latest(of: id, nowMs: tx.nowMs))
    }

    private init?(_ id: Name, _ documents: borrowing DocumentMap, heartbeatMs: UInt64?) {
        unwrittenHeartbeatMs = heartbeatMs
        var (updatedMs, entries) = (UInt64(0), [(field: AgentField, member: Member)]())
        entries.reserveCapacity(16)
        let (name, leads) = (DocumentKind.agent.name(id), documents.leads)
        let created = documents.readFields(of: name.utf8.span.bytes, inOrder: false) { name, value, stamp in
            guard let field = AgentField(name) else { return }
            let member = field.hasMembers ? Name(name.extracting(droppingFirst: field.prefixBytes).string) : ""
            entries.append((field, (member, value.array)))
            if !field.isSignOfLife { updatedMs = max(updatedMs, leads.wallMs(of: stamp)) }
        }
        entries.sort { $0.field == $1.field ? $0.member.name < $1.member.name : $0.field.rawValue < $1.field.rawValue }
        guard let created else { return nil }
        (self.id, createdMs) = (id, leads.wallMs(of: created))
        self.updatedMs = max(updatedMs, createdMs)
        self.entries = entries
    }

    /// Reads an agent's document. Throws 404 if the agent is not registered.
    package init(existing id: Name, _ tx: borrowing Transaction) throws(NodeError) {
        guard let view = AgentView(id, tx) else { throw .unknownAgent(id) }
        self = view
    }

    // MARK: - Fields

    /// The elements of a set or the fields of an object, sorted by name.
    package subscript(field: AgentField) -> [Member] {
        field.hasMembers ? range(of: field).map { entries[$0].member } : []
    }
    /// The value of a field, as JSON.
    package func value(_ field: AgentField) -> [UInt8]? {
        field.hasMembers ? nil : range(of: field).first.map { entries[$0].member.value }
    }
    package func text(_ field: AgentField) -> String? {
        value(field).flatMap { $0.span.bytes.jsonText }.map { String(decoding: $0, as: UTF8.self) }
    }
    package func number(_ field: AgentField) -> UInt64? { value(field).flatMap { $0.span.bytes.jsonNumber } }

    private func range(of field: AgentField) -> Range<Int> {
        let start = entries.partitionPoint { $0.field.rawValue >= field.rawValue }
        return start..<entries.partitionPoint { $0.field.rawValue > field.rawValue }
    }

    /// The estimated CPU cost of reading and rendering the agent, in the steps that `Meter` counts.
    var steps: Int { 200 + 8 * entries.count { $0.field.hasMembers } }

    package var status: String { text(.status) ?? Self.defaultStatus }
    /// When the agent was last known to be alive, in milliseconds since the Unix epoch: the latest of its creation, its
    /// last registration and its last heartbeat.
    package var aliveMs: UInt64 { max(number(.registered) ?? 0, heartbeatMs ?? 0, createdMs) }

    /// The time of the last heartbeat that this node knows of.
    var heartbeatMs: UInt64? {
        // The table may still have one of an earlier agent with this id.
        [number(.heartbeat), number(.beating), unwrittenHeartbeatMs.flatMap { $0 > createdMs ? $0 : nil }].compactMap(
            \.self
        ).max()
    }

    func onlineStatus(_ tx: borrowing Transaction) -> String {
        tx.clients.presence.isOnline(id, now: tx.now) || Agents.isRunByGateway(id, tx) ? "online" : "offline"
    }

    func names(_ field: AgentField) -> [Name] { range(of: field).map { entries[$0].member.name } }

    /// The capabilities as JSON: the full record for those with a description, and only the name for the others.
    package var capabilities: [Encoded<AgentCapability>] {
        self[.capability].map { Encoded(bytes: $1 == Self.isMember ? $0.encoded() : $1) }
    }
}
