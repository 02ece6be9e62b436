import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// A `Permit`, by its id.
    package static let permit = DocumentKind(rawValue: "permit")
}

/// The place of a task or an execution in the queue for a concurrency key, or for an agent with a cluster-wide limit.
///
///     waiting ──────────────────────────────────────► granted ── no longer needed ──► (deleted)
///        └── strict ──► proposed ── majority stores it ──┘
struct Permit: Equatable, JSONRecord {
    enum Work: Hashable, Sendable {
        /// A posted task or a step.
        case task(Name)
        case execution(Name)

        /// Reads the id of a permit, which may have been deleted.
        init?(permit id: Name) {
            let words = id.text.utf8.split(separator: UInt8(ascii: " "), maxSplits: 2, omittingEmptySubsequences: false)
            guard words.count == 3 else { return nil }
            let name = Name(bytes: words[2])
            self = words[1].elementsEqual("task".utf8) ? .task(name) : .execution(name)
        }

        var id: Name {
            switch self {
            case .task(let id), .execution(let id): id
            }
        }

        var text: String {
            switch self {
            case .task(let id): "task \(id)"
            case .execution(let id): "execution \(id)"
            }
        }
    }

    enum Resource: String, CaseIterable, Sendable { case key, agent }
    enum State: String, CaseIterable, Sendable { case waiting, proposed, granted }

    /// The key of its document: a stamp, by which ids sort, and its `Work`. No id is used twice, so a grant that crosses
    /// a release cannot apply to a later request.
    var id: Name = ""
    var resource = Resource.key
    /// The key or the agent.
    var name: Name = ""
    /// The `Owner.key` of a concurrency key. Each owner has its own keys, so no caller can block those of another.
    var owner: Name = ""
    /// The document of its work.
    var document = ""
    var isStrict = false
    /// For an agent: the priority and the creation time of the task. A key is granted in the order of the ids alone.
    var priority = 0, createdMs: UInt64 = 0
    var state = State.waiting
    /// The node that has written this state, and the time, in milliseconds since the Unix epoch.
    var node = ReplicaID(0), atMs: UInt64 = 0

    static let stored = Stored(.permit, "state", jsonType)
    static let fields: [JSONField<Self>] = [
        .required("resource", \.resource, .choice), .required("name", \.name, .anyName),
        .field("owner", \.owner, .anyName), .required("document", \.document, .text), .flag("strict", \.isStrict),
        .field("priority", \.priority, .integer(-100...100)).omitting(json: "0"),
        .field("created", \.createdMs, .count).omitting(json: "0"), .required("state", \.state, .choice),
        .required("node", \.node, .replica), .field("at", \.atMs, .count),
    ]

    init() {}

    /// A request for one of an agent's slots.
    init(forAgent agent: Name, _ task: TaskState) {
        (resource, name, document, isStrict) = (.agent, agent, task.address.document, task.terms.strict)
        (priority, createdMs) = (task.terms.settings.priority, task.createdMs)
    }

    static func id(for work: Work, at stamp: HybridTimestamp) -> Name {
        let time = String(stamp.time, radix: 16)
        return "\(String(repeating: "0", count: 16 - time.utf8.count))\(time)\(stamp.replica) \(work.text)"
    }

    var work: Work? { Work(permit: id) }

    /// The name of its `PermitQueue`.
    var queue: Name {
        switch resource {
        case .key: "key/\(owner.text.utf8.count)/\(owner)/\(name)"
        case .agent: Self.queue(ofAgent: name)
        }
    }

    static func queue(ofAgent agent: Name) -> Name { "agent/\(agent)" }
}

extension JSONField {
    /// The field of the requests that post a task or start an execution.
    static func concurrencyKey(_ path: Path<Name?>) -> Self {
        ifSet(
            "concurrency_key", path, .name(bytes: 1...256),
            "A caller's tasks and executions with the same key run one at a time, in order, in the whole cluster.")
    }
}
