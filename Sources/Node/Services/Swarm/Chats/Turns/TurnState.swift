import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// The speaker turns of a chat, by `ChatKey`.
    static let turn = DocumentKind(rawValue: "turn")
}

/// How turns are taken in a chat.
struct TurnRules: JSONRecord, Equatable {
    enum Order: String, CaseIterable, Sendable {
        /// The agent that has waited longest is next.
        case fifo
        /// The highest priority is next, then the longest wait.
        case priority
    }

    var order = Order.fifo, slotMs: UInt64 = 60_000, moderator: Name?, required = false, strict = false, messages: Int?

    static let slot = JSONType<UInt64>.integer(100...86_400_000)
    static let messageCount = JSONType<Int>.integer(1...10_000)
    static let fields: [JSONField<Self>] = [
        .field("order", \.order, .choice, "Which agent is next: `fifo` by default."),
        .field("slot_ms", \.slotMs, slot, "How long a turn lasts at most: 60,000 by default."),
        .field("moderator", \.moderator, .optional(.name), "The member that grants turns; none by default."),
        .field("required", \.required, .bool, "Agents need the turn to send a message, even while it is free."),
        .field("strict", \.strict, .bool, "Turns are granted only where more than half of the cluster is reachable."),
        .field("max_messages", \.messages, .optional(messageCount), "A turn ends after this many messages."),
    ]
}

/// One node's latest decision about the turn. A node writes only its own decision.
struct TurnGrant: JSONRecord, Equatable, FencedDecision {
    enum State: String, CaseIterable, Sendable {
        case granted, released, revoked, expired
        /// The other side of a partition granted the turn under a higher token.
        case superseded
    }

    /// The deciding node. It is stored in the field's name, not in its value.
    var node = ReplicaID(0)
    var agent: Name = ""
    var token = FencingToken.lowest
    var lease = Lease(untilMs: 0)
    var state = State.granted
    var atMs: UInt64 = 0
    var seen = SeenTokens()
    var isProposal = false
    /// For a proposal: the moderator or operator that made it.
    var proposer: Name?
    /// Whether the agent has asked for this turn. A moderator can also grant one unasked.
    var isRequested = false
    var holder: TurnHolder?
    var ending: Ending?
    var confirmed: GrantVersion?
    /// The time of the write, in milliseconds since the Unix epoch; 0 if not yet written.
    var writtenMs: UInt64 = 0
    /// The stamp of the write; nil if not yet written.
    var stamp: HybridTimestamp?

    /// The stored form of `isProposal` and `proposer`: the proposer's name, or `true` if the node proposed by itself.
    private var proposal: Either<Name, Bool>? {
        get { isProposal ? proposer.map { .first($0) } ?? .second(true) : nil }
        set {
            isProposal = newValue != nil
            if case .first(let name) = newValue { proposer = name }
        }
    }

    static let fields: [JSONField<Self>] = [
        .required("agent", \.agent, .anyName), .required("token", \.token, .record),
        .required(
            "until", \.lease,
            JSONType<UInt64>.integer(0...1 << 48 - 1).converting(read: { Lease(untilMs: $0) }, write: { $0.untilMs })),
        .required("state", \.state, .choice), .field("at", \.atMs, .count), .field("seen", \.seen, .record),
        .field("proposal", \.proposal, .optional(.either(.anyName, .bool))).omittingNull,
        .field("requested", \.isRequested, .bool).omitting(json: "false"), .ifSet("holder", \.holder, .record),
        .field("ends", \.ending, .optional(.record)).omittingNull,
        .field("confirmed", \.confirmed, .optional(.record)).omittingNull,
    ]

    func holds(at nowMs: UInt64) -> Bool { state == .granted && lease.runs(at: nowMs) }

    /// Whether this is the turn that a client asks for. One that a moderator has granted unasked is for all of the agent's.
    func isFor(_ agent: Name, holder id: Name?) -> Bool { self.agent == agent && (!isRequested || holder?.id == id) }
}

/// The document `turn/<chat>`.
struct TurnState: Equatable, Sendable {
    /// An agent that waits for the turn. Its name is stored in the field name.
    struct Waiting: JSONRecord, Equatable {
        var agent: Name = "", sinceMs: UInt64 = 0, priority = TurnState.defaultPriority, holder: TurnHolder?

        static let fields: [JSONField<Self>] = [
            .required("stamp", \.sinceMs, .count), .field("priority", \.priority, .integer),
            .ifSet("holder", \.holder, .record),
        ]
    }

    static let rulesField = Stored(.turn, "rules", TurnRules.jsonType)
    static let queueTable = Table(.turn, "queue", Waiting.jsonType)
    /// The values of `requestNodes`, each as a replica id of 16 hexadecimal digits.
    static let requestTable = Table(.turn, "asked", .text)
    /// The last decision of each node about who has the turn. The key is `<node>` or `<node>/<log>`.
    static let grantTable = Table(.turn, "grant", TurnGrant.jsonType)
    /// The field that names the preferred coordinator, as a replica id of 16 hexadecimal digits (not JSON).
    static let coordinatorField = "owner"
    static let maximumQueue = 1_000
    static let priorities = 0...10
    static let defaultPriority = 5

    var rules = TurnRules()
    var coordinator: ReplicaID?
    /// Waiting agents, in the order in which they get the turn.
    private(set) var queue: [Waiting] = []
    /// For each agent that holds or awaits the turn without a connection: the node that took its request.
    var requestNodes: [Name: ReplicaID] = [:]
    /// Sorted by node.
    private(set) var grants: [TurnGrant] = []
    /// When the document was last written, in milliseconds since the Unix epoch; 0 for never.
    var updatedMs: UInt64 = 0

    init() {}

    init(of chat: Name, _ tx: borrowing Transaction) throws(NodeError) {
        try self.init(tx.documents.fields(of: DocumentKind.turn.name(chat)))
    }

    init(_ fields: [DocumentMap.Field]) throws(NodeError) {
        updatedMs = fields.map(\.wallMs).max() ?? 0
        coordinator = fields.first { $0.name == Self.coordinatorField }.flatMap {
            ReplicaID(text: Name(bytes: $0.value).text)
        }
        rules = try Self.rulesField.value(in: fields) ?? TurnRules()
        queue = try Self.queueTable.entries(in: fields).map {
            Waiting(agent: $0.key, sinceMs: $0.value.sinceMs, priority: $0.value.priority, holder: $0.value.holder)
        }
        for entry in try Self.requestTable.entries(in: fields) {
            requestNodes[entry.key] = ReplicaID(text: entry.value)
        }
        grants = try Self.grantTable.decisions(in: fields).map { node, entry in
            var grant = entry.value
            (grant.node, grant.writtenMs, grant.stamp) = (node, entry.field.wallMs, entry.field.stamp)
            return grant
        }
        sortQueue()
    }

    /// The decision in force among those of all nodes: normally the one with the highest fencing token.
    var highest: TurnGrant? { grants.highest }
    /// The current grant, even if its lease has run out: only the coordinator expires it.
    var granted: TurnGrant? { highest.flatMap { $0.state == .granted ? $0 : nil } }
    var proposal: TurnGrant? { granted.flatMap { $0.isProposal ? $0 : nil } }
    /// The current grant, if it is confirmed and its lease has not run out.
    func holder(at nowMs: UInt64) -> TurnGrant? {
        granted.flatMap { !$0.isProposal && $0.lease.runs(at: nowMs) ? $0 : nil }
    }
    /// When the coordinator must expire the turn, in milliseconds since the Unix epoch.
    var dueMs: UInt64? { proposal == nil ? granted?.lease.untilMs : nil }
    /// The agents that have the turn or wait for it.
    var agents: [Name] { (granted.map { [$0.agent] } ?? []) + queue.map(\.agent) }

    func position(of agent: Name) -> Int? { queue.firstIndex { $0.agent == agent } }
    func place(of agent: Name) -> Waiting? { queue.first { $0.agent == agent } }

    // MARK: - Changing

    mutating func set(_ grant: TurnGrant) {
        grants.removeAll { $0.node == grant.node }
        grants.append(grant)
        grants.sort { $0.node < $1.node }
    }

    mutating func set(_ waiting: Waiting) {
        queue.removeAll { $0.agent == waiting.agent }
        queue.append(waiting)
        sortQueue()
    }

    mutating func removeFromQueue(_ agent: Name) { queue.removeAll { $0.agent == agent } }

    mutating func sortQueue() {
        let byPriority = rules.order == .priority
        queue.sort { a, b in
            if byPriority, a.priority != b.priority { return a.priority > b.priority }
            if a.sinceMs != b.sinceMs { return a.sinceMs < b.sinceMs }
            return a.agent < b.agent
        }
    }
}
