import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit

extension DocumentKind {
    /// One run of a workflow.
    static let execution = DocumentKind(rawValue: "execution")
    /// A workflow by name: each version of its definition, and which one is new.
    static let workflow = DocumentKind(rawValue: "workflow")
}

extension HybridTimestamp {
    /// Before any write.
    static let none = HybridTimestamp(time: 0, replica: ReplicaID(0))
}

/// The document `execution/<id>`. Every field has one writer, so the sides of a partition overwrite nothing. That writer
/// is a log, so a disk image cannot overwrite the results of the node whose id it shares. Only claims belong to nodes.
///
/// | field | written by | value |
/// |---|---|---|
/// | `terms` | who accepted it | `ExecutionTerms` |
/// | `claim/<node>/<part>` | a node that decided | `PartClaim`: who does a part, or until when it waits |
/// | `result/<log>/<part>` | the node at which the agent answered | `PartResult` |
/// | `note/<log>/<part>` | the node at which the agent spoke | `{basis, value}`: the checkpoint for the next attempt |
/// | `usage/<log>/<part>` | the node that a gateway told | model usage: `[{model, promptTokens, …}]` |
/// | `wish/<log>` | the node that was asked | `{state, by, at}`: cancelled, paused or running |
/// | `orphan/<log>` | a node that decided | whether its parent no longer leads to it; the latest counts |
/// | `end/<log>` | a node that decided | `ExecutionEnd` |
///
/// A part is a step, `step.3` for the fourth element of its list, or `undo.step`. Claims, results, notes and endings count
/// only while their `Basis` holds.
enum ExecutionField {
    static let terms = "terms"
    static let claim = "claim/"
    static let result = "result/"
    static let note = "note/"
    static let usage = "usage/"
    static let wish = "wish/"
    static let orphan = "orphan/"
    static let end = "end/"

    /// The name of the field that this node writes now.
    static func own(_ prefix: String, _ part: String? = nil, _ tx: borrowing Transaction) -> String {
        "\(prefix)\(prefix == claim ? tx.cluster.me : tx.cluster.myLog)" + (part.map { "/\($0)" } ?? "")
    }

    /// Takes `<prefix><writer>[/<part>]` apart.
    static func split(_ name: String, _ prefix: String) -> (writer: ReplicaID, part: String)? {
        guard name.utf8.starts(with: prefix.utf8) else { return nil }
        let rest = name.dropping(bytes: prefix.utf8.count)
        guard let writer = ReplicaID(text: String(rest.prefix(16))) else { return nil }
        return (writer, rest.utf8.count > 17 ? rest.dropping(bytes: 17) : "")
    }
}

/// What was asked for when an execution began.
struct ExecutionTerms: Equatable, Sendable {
    let workflow: String
    /// The version of the definition.
    let version: String
    let input: JSONValue
    let by: String
    /// The caller who started it, its parent or its schedule.
    let author: Author
    /// The callers who defined the workflows above it and, last, its own workflow (`Mandate`).
    let definers: [Author]
    /// The workflow itself, for an execution that brings its own.
    var definition: JSONValue?
    /// The execution whose results it began with.
    var forkOf: String?
    /// The schedule that began it, and the time for which it did, in milliseconds since the Unix epoch.
    var schedule: String?
    var scheduledMs: UInt64 = 0
    /// The part of another execution that waits for this one, `ID/PART`, and how deep it lies.
    var parent: String?
    var depth = 0
    /// The basis of that part.
    var basis = Basis.start
    /// The most executions that it and its descendants may start. A parent divides its allowance evenly among its
    /// children, so the size of a tree is limited without any node having to count it.
    var descendants = Workflows.maximumDescendants
}

extension ExecutionTerms {
    init?(_ value: JSONValue) {
        guard let workflow = value["workflow"]?.string, let version = value["version"]?.string else { return nil }
        let author = Author(value["author"])
        self.init(
            workflow: workflow, version: version, input: value["input"] ?? .null, by: value["by"]?.string ?? "",
            author: author, definers: value["definers"]?.elements?.map { Author($0) } ?? [author],
            definition: value["definition"], forkOf: value["fork_of"]?.string, parent: value["parent"]?.string)
        (schedule, scheduledMs) = (value["schedule"]?.string, value["scheduled_at"]?.whole ?? 0)
        depth = Int(value["depth"]?.whole ?? 0)
        basis = Basis(value["basis"]) ?? .start
        if let given = value["descendants"]?.whole { descendants = Int(given) }
    }

    var json: JSONValue {
        var members: [(key: String, value: JSONValue)] = [
            ("workflow", .string(workflow)), ("version", .string(version)), ("input", input), ("by", .string(by)),
            ("author", author.json),
        ]
        if definers != [author] { members.append(("definers", .array(definers.map(\.json)))) }
        if let parent {
            members += [("parent", .string(parent)), ("depth", .number(depth)), ("descendants", .number(descendants))]
        }
        if basis != .start { members.append(("basis", basis.json)) }
        if let definition { members.append(("definition", definition)) }
        if let schedule { members += [("schedule", .string(schedule)), ("scheduled_at", .number(Int(scheduledMs)))] }
        if let forkOf { members.append(("fork_of", .string(forkOf))) }
        return .object(members)
    }
}

/// What a node decided last about one part of an execution.
struct PartClaim: FencedDecision, Equatable {
    enum State: String, Sendable {
        /// An agent does it, or another execution.
        case running
        /// It is tried again at `untilMs`, or time, an answer or an event has to come until then.
        case waiting
        /// All attempts have failed.
        case failed
    }

    let node: ReplicaID
    var token: FencingToken
    var state: State
    var agent = ""
    /// The connection over which the agent works; nil for one that asks for work by HTTP, and while it is gone.
    var seat: ConsumerID?
    /// Until when the claim or the pause lasts, in milliseconds since the Unix epoch; 0 for ever.
    var untilMs: UInt64 = 0
    /// Which attempt it is, from 1 on, and how often its agent was lost: that is no failure.
    var attempt = 1
    var lost = 0
    var reason: String?
    /// When the attempt began.
    var atMs: UInt64 = 0
    var seen = SeenTokens()
    /// Other agents that had the part before, the latest last. Their results may still come.
    var earlierAgents: [String] = []
    var isProposal = false
    var confirmed: GrantVersion?
    var basis = Basis.start
    /// Tokens up to this one were given out on another basis.
    var voidToken: FencingToken?
    /// How many acts the decisions about the part have followed so far: grants to agents, and reported failures.
    var acts = 0
    /// It was concluded from a timer, a lost connection or a child's ending, and yields to a claim with more `acts`.
    var isProvisional = false
    /// For a failure: the `Execution.ending` of the child that has failed.
    var childEnding: Basis?

    /// No decision revokes a losing claim, because its agent's node withdraws it. So `seen` lists every claim.
    func holds(at nowMs: UInt64) -> Bool { false }

    init(node: ReplicaID, token: FencingToken, state: State) {
        (self.node, self.token, self.state) = (node, token, state)
    }

    init?(node: ReplicaID, _ value: JSONValue) {
        guard let token = FencingToken(value["token"]),
            let state = value["state"]?.string.flatMap({ State(rawValue: $0) })
        else { return nil }
        self.init(node: node, token: token, state: state)
        func number(_ name: String) -> UInt64 { value[name]?.whole ?? 0 }
        (agent, reason) = (value["agent"]?.string ?? "", value["reason"]?.string)
        (untilMs, atMs) = (number("until"), number("at"))
        (attempt, lost) = (max(1, Int(min(number("attempt"), 1 << 31))), Int(min(number("lost"), 1 << 31)))
        seen = SeenTokens(value["seen"])
        seat = ConsumerID(value)
        earlierAgents = value["earlier"]?.elements?.compactMap(\.string) ?? []
        (isProposal, confirmed) = (value["proposal"] == .bool(true), GrantVersion(value["confirmed"]))
        (basis, voidToken) = (Basis(value["basis"]) ?? .start, FencingToken(value["void"]))
        (acts, isProvisional) = (Int(min(number("acts"), 1 << 31)), value["provisional"] == .bool(true))
        childEnding = Basis(value["child"])
    }

    var json: JSONValue {
        var members: [(key: String, value: JSONValue)] = [
            ("token", .number(token.rawValue)), ("state", .string(state.rawValue)), ("agent", .string(agent)),
            ("until", .number(Int(untilMs))), ("attempt", .number(attempt)), ("at", .number(Int(atMs))),
        ]
        if let seat { members += seat.members }
        if isProposal { members.append(("proposal", .bool(true))) }
        if let confirmed { members.append(("confirmed", .object(confirmed.members))) }
        if basis != .start { members.append(("basis", basis.json)) }
        if let voidToken { members.append(("void", .number(voidToken.rawValue))) }
        if acts > 0 { members.append(("acts", .number(acts))) }
        if isProvisional { members.append(("provisional", .bool(true))) }
        if let childEnding { members.append(("child", childEnding.json)) }
        if lost > 0 { members.append(("lost", .number(lost))) }
        if let reason { members.append(("reason", .string(reason))) }
        let earlier = earlierAgents.filter { !$0.isSame(as: agent) }
        if !earlier.isEmpty { members.append(("earlier", .texts(earlier))) }
        if seen != SeenTokens() { members.append(("seen", seen.json)) }
        return .object(members)
    }
}

/// What an agent said about a part, at whichever node.
struct PartResult: Equatable, Sendable {
    let token: FencingToken
    let agent: String
    /// What came out; nil for a failure.
    var value: JSONValue?
    /// Why it failed, when to try again, and whether that is of any use.
    var reason: String?
    var retryMs: UInt64?
    var isFinal = false
    /// The agent has never heard of it: that is no failure.
    var isLost = false
    /// What models the agent asked for it.
    var usage: JSONValue = .null
    /// Nil for a result that a fork began with, which always counts.
    var basis: Basis?
    /// A hash of `value`. It is stored, so that reading an execution does not encode its results.
    private(set) var digest = Basis.start
    /// A timer has ended the part. Any other result outranks this one.
    var isTimeout = false
    /// For a child's output: its `Execution.ending`, and the `PartClaim.acts` of the part. Further acts make it void.
    var childEnding: Basis?
    var acts = 0
    /// When it was written.
    var stamp = HybridTimestamp.none
    /// The wall time of `stamp`.
    var atMs: UInt64 = 0

    init(token: FencingToken, agent: String, value: JSONValue?) {
        (self.token, self.agent, self.value) = (token, agent, value)
    }

    init?(_ json: JSONValue, at stamp: HybridTimestamp) {
        guard let token = FencingToken(json["token"]) else { return nil }
        let reason = json["reason"]?.string
        self.init(token: token, agent: json["agent"]?.string ?? "", value: reason == nil ? json["value"] ?? .null : nil)
        (self.reason, isFinal, self.stamp) = (reason, json["final"] == .bool(true), stamp)
        isLost = json["lost"] == .bool(true)
        retryMs = json["retry_ms"]?.whole
        usage = json["usage"] ?? .null
        (basis, digest) = (Basis(json["basis"]), Basis(json["digest"]) ?? .start)
        (childEnding, acts) = (Basis(json["child"]), Int(min(json["acts"]?.whole ?? 0, 1 << 31)))
        isTimeout = json["timeout"] == .bool(true)
    }

    var json: JSONValue {
        var members: [(key: String, value: JSONValue)] = [
            ("token", .number(token.rawValue)), ("agent", .string(agent)),
        ]
        if let value { members += [("value", value), ("digest", Basis(digesting: value).json)] }
        if let basis { members.append(("basis", basis.json)) }
        if isTimeout { members.append(("timeout", .bool(true))) }
        if let childEnding { members += [("child", childEnding.json), ("acts", .number(acts))] }
        if let reason { members.append(("reason", .string(reason))) }
        if let retryMs { members.append(("retry_ms", .number(Int(retryMs)))) }
        if isFinal { members.append(("final", .bool(true))) }
        if isLost { members.append(("lost", .bool(true))) }
        if usage != .null { members.append(("usage", usage)) }
        return .object(members)
    }
}

/// How a node has ended an execution. The output is not stored, because it follows from the results.
struct ExecutionEnd: Sendable {
    let status: Execution.Status
    var error: String?
    /// The course that led to a completion, or the failure of a step. `start` for a cancellation. Nil for an ending that
    /// the node has imposed, which always holds.
    var basis: Basis?
    /// It rests on a timeout or a pause, so it yields to an earlier cancellation.
    var isProvisional = false
    var atMs: UInt64 = 0
    var stamp = HybridTimestamp.none
}

extension ExecutionEnd {
    init?(_ value: JSONValue, _ field: DocumentMap.Field) {
        guard let status = value["status"]?.string.flatMap({ Execution.Status(rawValue: $0) }) else { return nil }
        self.init(
            status: status, error: value["error"]?.string, basis: Basis(value["basis"]),
            isProvisional: value["provisional"] == .bool(true), atMs: value["at"]?.whole ?? field.wallMs,
            stamp: field.stamp)
    }

    var json: JSONValue {
        var members: [(key: String, value: JSONValue)] = [
            ("status", .string(status.rawValue)), ("error", .optional(error)), ("at", .number(Int(atMs))),
        ]
        if let basis { members.append(("basis", basis.json)) }
        if isProvisional { members.append(("provisional", .bool(true))) }
        return .object(members)
    }
}
