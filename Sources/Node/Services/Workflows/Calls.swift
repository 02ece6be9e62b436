import CRDT
import JSON
import Kit
import Tasks

/// A child execution that the agent of a step has started. Workflows as code are built on calls
/// (docs/reference/workflows.md, "Calls").
struct Call: JSONRecord {
    static let prefix = "call/"

    var description: String?
    /// The agent's own fields.
    var metadata: JSONValue?
    /// A hash of the request, which distinguishes a retry from another call with the same name.
    var digest = Basis.start
    /// Above 0 if a deleted execution with the same id has left a child for a call with this name.
    var generation = 0

    static let fields: [JSONField<Self>] = [
        .ifSet("description", \.description, .text), .ifSet("metadata", \.metadata, .object),
        .field("digest", \.digest, .record), .field("generation", \.generation, .count).omitting(json: "0"),
    ]
}

/// The ending of a call, as it was given to the agent.
///
/// A merge can change the result of the child, for example when a node returns with an earlier result that it had not
/// replicated. The agent has already acted on this outcome, so a replay must receive it again. The copy also lets the
/// child be deleted while its parent runs for months.
struct CallOutcome: JSONRecord {
    static let prefix = "outcome/"
    /// The prefix for outcomes that a node has written without a majority. An `outcome/` field takes precedence.
    static let minorityPrefix = "minority-outcome/"

    var status = Execution.Status.failed
    var output = JSONValue.null
    var error: String?
    var atMs: UInt64 = 0
    /// The events that have ended the child's waits.
    var events: [UUID] = []

    static let fields: [JSONField<Self>] = [
        .required("status", \.status, .choice), .field("output", \.output, .json), .ifSet("error", \.error, .text),
        .field("at", \.atMs, .count), .field("events", \.events, .list(of: .uuid)).omitting(json: "[]"),
    ]
}

/// The calls of one execution, by `<part>/<basis>/<name>`.
struct Calls: Sendable {
    private(set) var started: [String: Call] = [:]
    /// The parts that have made calls.
    private(set) var parts: Set<String> = []
    private(set) var outcomes: [String: CallOutcome] = [:]
    private(set) var consumedEvents: Set<UUID> = []
    /// The name and stamp of the latest field with an outcome.
    private(set) var lastOutcome: (field: String, stamp: HybridTimestamp)?
    private var keysFromMajority: Set<String> = []

    static func key(_ name: String, of part: String, _ basis: Basis) -> String { "\(part)/\(basis.text)/\(name)" }
    static func part(ofKey key: String) -> String { Name(bytes: key.utf8.prefix { $0 != UInt8(ascii: "/") }).text }

    mutating func record(_ call: Call, key: String) {
        started[key] = call
        parts.insert(Self.part(ofKey: key))
    }

    mutating func record(_ outcome: CallOutcome, key: String, from field: DocumentMap.Field) {
        let isFromMajority = field.name.hasPrefix(CallOutcome.prefix)
        guard isFromMajority || !keysFromMajority.contains(key) else { return }
        if isFromMajority { keysFromMajority.insert(key) }
        if field.stamp > lastOutcome?.stamp ?? .none { lastOutcome = (field.name, field.stamp) }
        consumedEvents.subtract(outcomes.updateValue(outcome, forKey: key)?.events ?? [])
        consumedEvents.formUnion(outcome.events)
    }
}

extension ExecutionIndex.ParentLink {
    var callKey: String? { call.map { Calls.key($0, of: part, basis) } }
}

extension Execution {
    func callKey(_ name: String, of part: String) -> String { Calls.key(name, of: part, basis(ofPart: part) ?? .start) }

    /// The id of a call's execution; nil if the call is unknown.
    func child(forCall key: String) -> Name? {
        calls.started[key].map { child(forCall: key, generation: $0.generation) }
    }
    func child(forCall key: String, generation: Int) -> Name { Workflows.id(of: "\(id)/\(key)/\(generation)") }

    /// The id that agents and logs show: for a call, that of the calling execution.
    var shownID: Name { terms.call == nil ? id : parent?.id ?? id }

    /// Whether all open parts have been suspended by their agents.
    var areAllPartsSuspended: Bool {
        !calls.started.isEmpty && openParts.keys.allSatisfy { task($0)?.decision?.awaitedCalls.isEmpty == false }
    }
}
