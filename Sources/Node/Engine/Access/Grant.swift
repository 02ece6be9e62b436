import CRDT
import JSON

/// A permission or a denial: `[not] VERB KIND PATTERN`, as in `write topic jobs.>` or `not read context pay`.
package struct Grant: Hashable, Sendable, CustomStringConvertible {
    package enum Verb: String, CaseIterable, Sendable {
        case read, write
        /// Act as an agent: send under its name, and take or change its resources.
        case act
        /// Make changes that affect the whole cluster, or change the work and the queue groups of other callers.
        case manage
        /// Publish on a topic or in a scope with any agent's name as the source, as a bridge does.
        case relay
        /// Call a model. For tasks: read the work in which one takes part, and the definition of a workflow.
        case use
        /// The parts of `write task`: define one's own workflows and schedules, start executions and post tasks, and do
        /// tasks as their agent.
        case define, start, work
    }

    /// The kind of resource that a pattern names.
    package enum Kind: String, CaseIterable, Sendable {
        /// Scopes of SEMP events and signals.
        case scope
        /// Topics of bus events.
        case topic
        /// Namespaces of shared context.
        case context
        /// Chats, by id. The agent's role in the chat also applies.
        case chat
        /// Posted tasks by id, and workflows with their executions and steps by name.
        case task
        /// Queue groups, by name.
        case group
        /// `graph` for SEMP's graph, and `TENANT.USER` for the memory that adapters keep per user.
        case memory
        /// Agents, by id. To write to an agent is to send it messages.
        case agent
        /// Parts of the cluster, such as `status`, `audit`, `budgets` and `gateway` (docs/reference/access.md).
        case cluster
        /// Models, by the name in a request.
        case model
        /// Blobs, by digest.
        case blob
        /// Capabilities, as `CapabilityGrant` spells them. To work for one is to offer it, and to take its tasks.
        case capability
    }

    /// Whether this is a `not` grant, which overrides other grants.
    package let isDenial: Bool
    package let verb: Verb
    package let kind: Kind
    /// Matches resource names as canonical JSON text.
    package let pattern: AddressPattern

    package init(_ verb: Verb, _ kind: Kind, _ pattern: AddressPattern, isDenial: Bool = false) {
        (self.verb, self.kind, self.pattern, self.isDenial) = (verb, kind, pattern, isDenial)
    }

    /// Parses a grant. `{me}` in the pattern is replaced by `me`.
    package init(_ text: String, me: String? = nil) throws(NodeError) {
        var words = text.split(separator: " ")[...]
        isDenial = words.first == "not"
        if isDenial { words = words.dropFirst() }
        func refusal(_ message: String) -> NodeError { .invalid("grant \(text.shown): \(message)") }
        guard words.count == 3 else {
            throw refusal("expected [not] VERB KIND PATTERN, as in `write topic jobs.>`")
        }
        let (first, second, name) = (words.removeFirst(), words.removeFirst(), words.removeFirst())
        guard let verb = Verb(rawValue: String(first)) else {
            throw refusal(
                "unknown verb \(String(first).shown); expected one of \(Self.list(Verb.allCases.map(\.rawValue)))")
        }
        guard let kind = Kind(rawValue: String(second)) else {
            throw refusal(
                "unknown kind \(String(second).shown); expected one of \(Self.list(Kind.allCases.map(\.rawValue)))")
        }
        // Substitute segment by segment, so that a star in the caller's name does not become a wildcard.
        var segments: [AddressPattern.Segment] = []
        for (i, part) in name.split(separator: ".", omittingEmptySubsequences: false).enumerated() {
            guard !part.isEmpty, segments.last != .tail else {
                throw refusal(
                    "a pattern has dot-separated segments; * matches one segment, and a final > matches the rest")
            }
            switch part {
            case "*": segments.append(.any)
            case ">": segments.append(.tail)
            case "{me}" where me != nil:
                let text = JSONText.canonical(kind == .memory ? Self.segment(me!) : me!)
                let own = text.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false)
                segments += own.map { .text(Array($0)) }
            default: segments.append(.text(JSONText.canonical(String(part))))
            }
            guard i < 64 else { throw refusal("a pattern has at most 64 segments") }
        }
        (self.verb, self.kind, pattern) = (verb, kind, AddressPattern(segments))
    }

    private static func list(_ words: [String]) -> String { words.joined(separator: ", ") }

    /// Escapes a name as a single pattern segment. The tenants and users in `memory` grants are written this way.
    package static func segment(_ name: String) -> String {
        var text: [UInt8] = []
        for byte in name.utf8 {
            switch byte {
            case UInt8(ascii: "."): text += "%2E".utf8
            case UInt8(ascii: "%"): text += "%25".utf8
            case UInt8(ascii: "*"): text += "%2A".utf8
            case UInt8(ascii: ">"): text += "%3E".utf8
            default: text.append(byte)
            }
        }
        return String(decoding: text, as: UTF8.self)
    }

    /// Whether this grant has the same verb and kind as another, and a pattern that is at least as wide.
    package func includes(_ other: Grant) -> Bool {
        isDenial == other.isDenial && verb == other.verb && kind == other.kind && pattern.covers(other.pattern)
    }

    package var description: String {
        "\(isDenial ? "not " : "")\(verb) \(kind) \(String(decoding: pattern.text, as: UTF8.self))"
    }
}

/// All grants of a caller. Anything that is not granted is refused, and `not` is stronger than any other grant.
///
/// Some names are reserved: the namespaces of shared context that are private to one agent or hold conversations, and for
/// writers the scopes by which nodes route tasks. A pattern that starts with a wildcard does not grant them, as in MQTT `#` does not match `$SYS` (MQTT 5.0, section 4.7.2). So
/// `read context >` excludes `agent.ada`, and `read context agent.>` includes it. Denials match every name.
/// `write cluster tokens` and `read cluster secrets` are reserved in the same way. A reserved pattern must be decided by its first segment.
package struct Grants: Sendable {
    /// The namespaces that belong to one agent each.
    private static let agentNamespaces = AddressPattern([.text(Array("agent".utf8)), .tail])
    /// The namespaces in which the conversations of all callers are stored.
    private static let conversations = AddressPattern([.text(Array("conversations".utf8)), .tail])
    /// The parts of the cluster for `write cluster tokens` and `manage cluster access`.
    private static let tokens = AddressPattern([.text(Array("tokens".utf8))])
    private static let access = AddressPattern([.text(Array("access".utf8))])
    /// The part of the cluster that a caller must be able to read to obtain a cluster key.
    package static let secrets = "secrets"
    /// The topics on which changes to the agents' private context namespaces are published.
    static let agentNamespaceTopics = AddressPattern(
        SystemTopic.contextPrefix.utf8.split(separator: UInt8(ascii: ".")).map { .text(Array($0)) }
            + agentNamespaces.segments)

    /// The scopes in which nodes record the outcomes of tasks (`RoutingScope`).
    private static let routingScopes = AddressPattern([.text(Array(RoutingScope.firstSegment.utf8)), .tail])

    /// The granted, denied and reserved names for one verb and kind.
    struct Rule: Sendable {
        /// Whether all names are allowed, so that no pattern needs to be checked.
        var isOpen = false
        var granted: [AddressPattern] = []
        var denied: [AddressPattern] = []
        var reserved: [AddressPattern] = []

        mutating func add(_ pattern: AddressPattern, isDenial: Bool) {
            if isDenial { denied.append(pattern) } else { granted.append(pattern) }
        }

        func allows(_ name: RawSpan) -> Bool {
            if isOpen { return true }
            let isReserved = reserved.contains { $0.matches(name) }
            return granted.contains { $0.matches(name) && !(isReserved && $0.startsWithWildcard) }
                && !denied.contains { $0.matches(name) }
        }

        func allows(all pattern: AddressPattern) -> Bool {
            if isOpen { return true }
            for names in reserved where names.overlaps(pattern) {
                let isNamed = granted.contains { !$0.startsWithWildcard && ($0.covers(names) || $0.covers(pattern)) }
                guard isNamed else { return false }
            }
            return granted.contains { $0.covers(pattern) } && !denied.contains { $0.overlaps(pattern) }
        }
    }

    package let all: [Grant]
    /// Indexed by verb and kind, so that a check tests few patterns.
    let rules: [Rule]

    package init(_ all: [Grant]) {
        var rules = Array(repeating: Rule(), count: Grant.Verb.allCases.count * Grant.Kind.allCases.count)
        for grant in all + Self.implied(by: all) {
            rules[Self.place(grant.verb, grant.kind)].add(grant.pattern, isDenial: grant.isDenial)
        }
        for verb in Grant.Verb.allCases {
            rules[Self.place(verb, .context)].reserved = [Self.agentNamespaces, Self.conversations]
        }
        for verb in [Grant.Verb.write, .relay] { rules[Self.place(verb, .scope)].reserved = [Self.routingScopes] }
        rules[Self.place(.write, .cluster)].reserved = [Self.tokens]
        rules[Self.place(.read, .cluster)].reserved = [AddressPattern([.text(Array(Self.secrets.utf8))])]

        for at in rules.indices {
            let isOpen = rules[at].allows(all: .everything)
            rules[at].isOpen = isOpen
        }
        self.all = all
        self.rules = rules
    }

    /// The narrower grants that `write task` and `read task` stand for. A worker sees the tasks that it is given, so
    /// `work` follows only from `write` with `read` or `use`, and a denial of any of them denies it.
    /// `manage cluster access` includes `write cluster tokens`.
    static func implied(by all: [Grant]) -> [Grant] {
        let tasks = all.filter { $0.kind == .task }
        let (reads, writes) = (tasks.filter { $0.verb == .read || $0.verb == .use }, tasks.filter { $0.verb == .write })
        var implied = (reads + writes).filter(\.isDenial).map { Grant(.work, .task, $0.pattern, isDenial: true) }
        implied += reads.filter { $0.verb == .read }.map { Grant(.use, .task, $0.pattern, isDenial: $0.isDenial) }
        for write in writes {
            implied += [Grant.Verb.define, .start].map { Grant($0, .task, write.pattern, isDenial: write.isDenial) }
            for read in reads where !read.isDenial && !write.isDenial {
                if let both = read.pattern.intersection(write.pattern) { implied.append(Grant(.work, .task, both)) }
            }
        }
        let managing = all.filter { $0.verb == .manage && $0.kind == .cluster && $0.pattern.covers(access) }
        if !managing.isEmpty, !managing.contains(where: \.isDenial) { implied.append(Grant(.write, .cluster, tokens)) }
        return implied
    }

    /// The `work` grants of some kinds; nil if they allow everything.
    package func workScope(for kinds: [Grant.Kind]) -> WorkScope? {
        var grants: [Grant] = []
        for kind in kinds {
            let rule = rules[Self.place(.work, kind)]
            guard !rule.isOpen else { continue }
            let denied = rule.granted.isEmpty ? [.everything] : rule.denied
            grants +=
                rule.granted.map { Grant(.work, kind, $0) } + denied.map { Grant(.work, kind, $0, isDenial: true) }
        }
        return WorkScope(grants: grants)
    }

    /// The grants that decide which events the caller sees; nil if it sees all. Subscribers with equal results can
    /// share a delivery channel. Grants of the kinds `memory`, `model`, `blob` and `capability` affect no event, so they
    /// are left out.
    package var reading: Grants? {
        let isOpen = Grant.Kind.allCases.allSatisfy {
            $0 == .memory || $0 == .model || $0 == .blob || $0 == .capability || rules[Self.place(.read, $0)].isOpen
        }
        guard !isOpen else { return nil }
        let takesPart = all.contains { $0.verb == .use && $0.kind == .task }
        return Grants(
            all.filter { $0.verb == .read ? $0.kind != .memory && $0.kind != .blob : takesPart && $0.concernsOwnWork })
    }

    /// The same grants without those that select the caller's own work, which differ for every agent of one role.
    var withoutOwnWork: Grants { Grants(all.filter { !$0.concernsOwnWork }) }

    /// The grants that have the same effect at a node that knows no owners of work (`ClusterFeature.ownedWork`). It reads
    /// them in forwarded requests, its events name no `EventReaders`, and its clients keep conversations as plain context.
    package var beforeOwnedWork: Grants {
        let added = all.filter { !$0.isDenial }.compactMap { grant -> Grant? in
            if grant.verb == .use, grant.kind == .task { return Grant(.read, .task, grant.pattern) }
            guard grant.kind == .context, grant.pattern.startsWithWildcard else { return nil }
            return grant.pattern.intersection(Self.conversations).map { Grant(grant.verb, .context, $0) }
        }
        return added.isEmpty ? self : Grants(all + added)
    }

    /// The agents that `act` grants name exactly.
    var namedAgents: [Name] {
        rules[Self.place(.act, .agent)].granted.compactMap { $0.address.flatMap { Name(canonical: $0.span.bytes) } }
    }

    /// The same grants without those for agents' own namespaces, which differ for every agent of one role.
    var withoutAgentNamespaces: Grants {
        Grants(all.filter { $0.isDenial || $0.kind != .context || !Self.agentNamespaces.covers($0.pattern) })
    }

    private static let kindCount = Grant.Kind.allCases.count

    @inline(__always) static func place(_ verb: Grant.Verb, _ kind: Grant.Kind) -> Int {
        verb.index * kindCount + kind.index
    }

    /// Whether a name, given as canonical JSON text, is granted. The tag of a `ChatKey` is ignored.
    package func allows(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: RawSpan) -> Bool {
        let at = Self.place(verb, kind)
        // Most checks end here, without a copy of the rule.
        guard !rules[at].isOpen, !rules[at].granted.isEmpty else { return rules[at].isOpen }
        return rules[at].allows(kind == .chat ? name.extracting(ChatKey.split(name).id) : name)
    }

    /// Whether all names that match a pattern are granted.
    package func allows(_ verb: Grant.Verb, _ kind: Grant.Kind, all pattern: AddressPattern) -> Bool {
        rules[Self.place(verb, kind)].allows(all: pattern)
    }

    /// Whether all names that match a pattern are granted, apart from the reserved ones.
    func allows(_ verb: Grant.Verb, _ kind: Grant.Kind, allUnreserved pattern: AddressPattern) -> Bool {
        var rule = rules[Self.place(verb, kind)]
        rule.reserved = []
        return rule.allows(all: pattern)
    }

    /// Whether anything of a kind is granted.
    package func allowsSome(_ verb: Grant.Verb, _ kind: Grant.Kind) -> Bool {
        !rules[Self.place(verb, kind)].granted.isEmpty
    }
}

// The position in `allCases` is the tag that an enum without payloads stores. Every check of a grant needs two, and a
// search would cost more than the check.
extension Grant.Verb {
    fileprivate var index: Int { Int(unsafeBitCast(self, to: UInt8.self)) }
}

extension Grant.Kind {
    fileprivate var index: Int { Int(unsafeBitCast(self, to: UInt8.self)) }
}

extension Grant {
    /// Whether it helps to decide if a caller is among the `EventReaders` of an event.
    fileprivate var concernsOwnWork: Bool { verb == .act || kind == .task && verb != .read }

    /// Appends the grant in binary form. Text would be ambiguous: a name substituted for `{me}` may look like a
    /// wildcard.
    func encode(into out: inout [UInt8]) {
        out += [isDenial ? 1 : 0, UInt8(verb.index), UInt8(kind.index)]
        out.append(varint: UInt64(pattern.segments.count))
        for segment in pattern.segments {
            switch segment {
            case .any: out.append(0)
            case .tail: out.append(1)
            case .text(let text):
                out.append(2)
                out.append(varint: UInt64(text.count))
                out += text
            }
        }
    }

    /// Decodes a grant that `encode` has written.
    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let (denial, verb, kind) = (try cursor.u8(bytes), Int(try cursor.u8(bytes)), Int(try cursor.u8(bytes)))
        guard denial <= 1, verb < Verb.allCases.count, kind < Kind.allCases.count else {
            throw .badValue(field: "grant")
        }
        var segments: [AddressPattern.Segment] = []
        for _ in 0..<(try cursor.varint(bytes)) {
            switch try cursor.u8(bytes) {
            case 0: segments.append(.any)
            case 1: segments.append(.tail)
            case 2: segments.append(.text(bytes.extracting(try cursor.block(bytes, limit: bytes.byteCount)).array))
            default: throw .badValue(field: "pattern")
            }
        }
        self.init(Verb.allCases[verb], Kind.allCases[kind], AddressPattern(segments), isDenial: denial == 1)
    }
}

extension Grants: Hashable {
    package static func == (a: Grants, b: Grants) -> Bool { a.all == b.all }
    package func hash(into hasher: inout Hasher) { hasher.combine(all) }
}

extension AddressPattern {
    /// Matches every name.
    package static let everything = AddressPattern([.tail])

    var startsWithWildcard: Bool { segments.first == .any || segments.first == .tail }

    /// Whether it matches every address that another pattern matches.
    func covers(_ other: AddressPattern) -> Bool {
        for (i, segment) in segments.enumerated() {
            guard i < other.segments.count else { return false }
            switch (segment, other.segments[i]) {
            case (.tail, _): return true
            case (_, .tail), (.text, .any): return false
            case (.any, _): break
            case (.text(let mine), .text(let theirs)): if mine != theirs { return false }
            }
        }
        return segments.count == other.segments.count
    }

    /// The pattern of the addresses that match both; nil if there are none.
    func intersection(_ other: AddressPattern) -> AddressPattern? {
        guard overlaps(other) else { return nil }
        var common: [Segment] = []
        for (mine, theirs) in zip(segments, other.segments) {
            if mine == .tail { return AddressPattern(common + other.segments[common.count...]) }
            if theirs == .tail { return AddressPattern(common + segments[common.count...]) }
            common.append(mine == .any ? theirs : mine)
        }
        return AddressPattern(common)
    }

    /// Whether some address matches both patterns.
    func overlaps(_ other: AddressPattern) -> Bool {
        for (mine, theirs) in zip(segments, other.segments) {
            switch (mine, theirs) {
            case (.tail, _), (_, .tail): return true
            case (.text(let a), .text(let b)): if a != b { return false }
            case (.any, _), (_, .any): break
            }
        }
        return segments.count == other.segments.count
    }
}
