import CRDT
import Engine
import JSON
import Kit

/// How turns are taken in a chat.
struct TurnRules: Equatable, Sendable {
    enum Order: String, CaseIterable, Sendable {
        /// The agent that has waited longest is next.
        case fifo
        /// The highest priority is next, then the longest wait.
        case priority
    }

    var order = Order.fifo
    /// How long a turn lasts at most, in milliseconds.
    var slotMs: UInt64 = 60_000
    /// The member that grants turns; nil if the next agent in the queue gets the turn when it is free.
    var moderator: String?
    /// Nobody speaks without the turn, not even while nobody has it.
    var required = false
    /// Turns are granted only where more than half of the cluster is reachable.
    var strict = false
    /// After so many messages a turn ends; nil for no bound.
    var messages: Int?

    /// The shortest and the longest turn, in milliseconds.
    static let slots = 100...86_400_000
    static let messageCounts = 1...10_000

    init() {}

    /// Reads the field of a document. A missing member has its default.
    init(_ value: JSONValue) {
        order = value["order"]?.string.flatMap { Order(rawValue: $0) } ?? .fifo
        if let ms = value["slot_ms"]?.double.flatMap({ Int(exactly: $0) }), Self.slots.contains(ms) {
            slotMs = UInt64(ms)
        }
        moderator = value["moderator"]?.string
        required = value["required"] == .bool(true)
        strict = value["strict"] == .bool(true)
        messages = value["max_messages"]?.double.flatMap { Int(exactly: $0) }.flatMap {
            Self.messageCounts.contains($0) ? $0 : nil
        }
    }

    /// Other rules, changed by the members of a request's body.
    init(_ old: TurnRules, changedBy body: RequestBody) throws(NodeError) {
        self = old
        if let word = try body.text("order") {
            guard let order = Order(rawValue: word) else {
                throw .invalid(field: "order", "expected fifo or priority, found \(word.shown)")
            }
            self.order = order
        }
        if let ms = try body.number("slot_ms", Self.slots) { slotMs = UInt64(ms) }
        if let name = try body.text("moderator") { moderator = name }
        if body.isNull("moderator") { moderator = nil }
        if let required = try body.bool("required") { self.required = required }
        if let strict = try body.bool("strict") { self.strict = strict }
        if let messages = try body.number("max_messages", Self.messageCounts) { self.messages = messages }
        if body.isNull("max_messages") { messages = nil }
        let known = ["order", "slot_ms", "moderator", "required", "strict", "max_messages", "agent_id"]
        if let other = body.others(known).first {
            throw .invalid("\(other.key.shown): expected order, slot_ms, moderator, required, strict or max_messages")
        }
    }

    var fields: [(key: String, value: JSONValue)] {
        [
            ("order", .string(order.rawValue)), ("slot_ms", .number(Int(slotMs))), ("moderator", .optional(moderator)),
            ("required", .bool(required)), ("strict", .bool(strict)),
            ("max_messages", messages.map { .number($0) } ?? .null),
        ]
    }
}

/// What one node last decided about the turn. A node writes only its own decision.
struct TurnGrant: Equatable, FencedDecision {
    enum State: String, Sendable {
        /// The agent has the turn.
        case granted
        /// The agent gave it back.
        case released
        /// Somebody took it from the agent.
        case revoked
        /// Its time was over.
        case expired
        /// The other side of a partition had granted it under a higher token.
        case superseded
    }

    let node: ReplicaID
    let agent: String
    let token: FencingToken
    let lease: Lease
    var state: State
    var seen = SeenTokens()
    var isProposal = false
    /// For a proposal: the moderator or operator who has made it.
    var proposer: String?
    var ending: Ending?
    var confirmed: GrantVersion?
    /// When this was written, in milliseconds since the Unix epoch; 0 if it was not yet.
    var writtenMs: UInt64 = 0

    init(
        node: ReplicaID, agent: String, token: FencingToken, lease: Lease, state: State, seen: SeenTokens = SeenTokens()
    ) {
        (self.node, self.agent, self.token, self.lease, self.state) = (node, agent, token, lease, state)
        self.seen = seen
    }

    /// Reads the field of a document; nil for what no node writes.
    init?(node: ReplicaID, _ value: JSONValue) {
        guard let agent = value["agent"]?.string, let token = FencingToken(value["token"]),
            let until = value["until"]?.whole, until < 1 << 48,
            let state = value["state"]?.string.flatMap({ State(rawValue: $0) })
        else { return nil }
        self.init(
            node: node, agent: agent, token: token, lease: Lease(untilMs: until), state: state,
            seen: SeenTokens(value["seen"]))
        (isProposal, proposer) = (value["proposal"] != nil, value["proposal"]?.string)
        (ending, confirmed) = (Ending(value["ends"]), GrantVersion(value["confirmed"]))
    }

    var json: JSONValue {
        var fields: [(key: String, value: JSONValue)] = [
            ("agent", .string(agent)), ("token", .number(token.rawValue)), ("until", .number(Int(lease.untilMs))),
            ("state", .string(state.rawValue)), ("seen", seen.json),
        ]
        if isProposal { fields.append(("proposal", proposer.map { .string($0) } ?? .bool(true))) }
        if let ending { fields.append(("ends", ending.json)) }
        if let confirmed { fields.append(("confirmed", .object(confirmed.members))) }
        return .object(fields)
    }

    func holds(at nowMs: UInt64) -> Bool { state == .granted && lease.runs(at: nowMs) }
}

/// What the document `turn/<chat>` says of the turns in a chat.
///
/// | field | value |
/// |---|---|
/// | `rules` | JSON, see `TurnRules` |
/// | `queue/<agent>` | JSON `{stamp, priority}`: since when the agent waits, in milliseconds |
/// | `grant/<node>[/<log>]` | JSON `{agent, token, until, state, seen, proposal, ends, confirmed}`: that node's last decision |
/// | `owner` | 16 hexadecimal digits: the coordinator while that node is present |
struct TurnState: Equatable, Sendable {
    /// An agent that waits for the turn.
    struct Waiting: Equatable, Sendable {
        let agent: String
        let sinceMs: UInt64
        var priority: Int
    }

    static let rulesField = "rules"
    static let coordinatorField = "owner"
    static let queuePrefix = "queue/"
    static let grantPrefix = "grant/"
    /// The most agents that wait in one chat.
    static let maximumQueue = 1_000
    static let priorities = 0...10
    static let defaultPriority = 5

    var rules = TurnRules()
    var coordinator: ReplicaID?
    /// In the order in which they get the turn.
    private(set) var queue: [Waiting] = []
    /// By node.
    private(set) var grants: [TurnGrant] = []
    /// When the document was last written, in milliseconds since the Unix epoch; 0 for never.
    var updatedMs: UInt64 = 0

    init() {}

    init(of chat: String, _ tx: borrowing Transaction) {
        self.init(tx.documents.fields(of: DocumentKind.turn.name(chat)))
    }

    init(_ fields: [DocumentMap.Field]) {
        for field in fields {
            updatedMs = max(updatedMs, field.wallMs)
            if field.name == Self.coordinatorField {
                coordinator = ReplicaID(text: String(decoding: field.value, as: UTF8.self))
                continue
            }
            guard !field.name.utf8.starts(with: Self.grantPrefix.utf8), let value = try? JSONValue(field.value)
            else { continue }
            if field.name == Self.rulesField {
                rules = TurnRules(value)
            } else if field.name.utf8.starts(with: Self.queuePrefix.utf8) {
                let agent = field.name.dropping(bytes: Self.queuePrefix.utf8.count)
                guard let since = value["stamp"]?.whole else { continue }
                let priority = value["priority"]?.double.flatMap { Int(exactly: $0) } ?? Self.defaultPriority
                queue.append(Waiting(agent: agent, sinceMs: since, priority: priority))
            }
        }
        for stored in fields.decisions(Self.grantPrefix) {
            guard var grant = TurnGrant(node: stored.node, stored.value) else { continue }
            grant.writtenMs = stored.field.wallMs
            grants.append(grant)
        }
        sortQueue()
    }

    /// The decision that counts.
    var highest: TurnGrant? { grants.highest }
    /// The grant of the turn. Only the coordinator ends it when its time is over.
    var granted: TurnGrant? { highest.flatMap { $0.state == .granted ? $0 : nil } }
    var proposal: TurnGrant? { granted.flatMap { $0.isProposal ? $0 : nil } }
    /// The grant, if it is confirmed and its time is not over.
    func holder(at nowMs: UInt64) -> TurnGrant? {
        granted.flatMap { !$0.isProposal && $0.lease.runs(at: nowMs) ? $0 : nil }
    }
    /// When something is due at the coordinator, in milliseconds since the Unix epoch.
    var dueMs: UInt64? { proposal == nil ? granted?.lease.untilMs : nil }
    /// The agents that have the turn or wait for it.
    var agents: [String] { (granted.map { [$0.agent] } ?? []) + queue.map(\.agent) }

    func position(of agent: String) -> Int? { queue.firstIndex { $0.agent.isSame(as: agent) } }

    // MARK: - Changing

    mutating func set(_ grant: TurnGrant) {
        grants.removeAll { $0.node == grant.node }
        grants.append(grant)
        grants.sort { $0.node < $1.node }
    }

    mutating func set(_ waiting: Waiting) {
        queue.removeAll { $0.agent.isSame(as: waiting.agent) }
        queue.append(waiting)
        sortQueue()
    }

    mutating func removeFromQueue(_ agent: String) { queue.removeAll { $0.agent.isSame(as: agent) } }

    mutating func sortQueue() {
        let byPriority = rules.order == .priority
        queue.sort { a, b in
            if byPriority, a.priority != b.priority { return a.priority > b.priority }
            if a.sinceMs != b.sinceMs { return a.sinceMs < b.sinceMs }
            return a.agent.utf8.lexicographicallyPrecedes(b.agent.utf8)
        }
    }
}
