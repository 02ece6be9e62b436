import JSON
import ServiceKit

/// One fact about an operation of a function: that it has begun, or how it has ended (docs/reference/journal.md).
struct JournalEntry: Equatable, JSONRecord {
    enum Kind: String, CaseIterable, Sendable {
        /// Runs in the worker.
        case step
        /// A child execution.
        case call
        case sleep, receive, question
        /// A decision of the function, such as the winner of a race.
        case marker
        /// The function runs again from its beginning.
        case attempt
        /// The first entry of an emptied journal.
        case restart
        /// An operator has accepted the earlier entries, even if the code no longer matches them.
        case accept

        /// Whether the worker only begins it, and the node supplies the outcome.
        var isWait: Bool { self == .call || self == .sleep || self == .receive || self == .question }
        /// False for entries about the journal as a whole.
        var isOperation: Bool { isWait || self == .step || self == .marker }
    }

    enum Status: String, CaseIterable, Sendable {
        case open, completed, failed, cancelled
        /// The function has given it up, like the loser of a race.
        case abandoned
        /// Removes the operation, so that it can run again.
        case reset
    }

    static let nameType = JSONType<Name>.name(bytes: 1...1_024)
    static let maximumPreviewBytes = 256

    var name: Name = ""
    var kind = Kind.step
    var status = Status.completed
    var arguments: String?, preview: String?
    var input: JSONValue?, value: JSONValue?
    var error: WorkFailure?
    var metadata: JSONValue?
    /// By the worker's clock, in milliseconds since the Unix epoch.
    var startedMs: UInt64?
    var timeoutMs: UInt64?
    var isCleanup = false, isShielded = false, isDetached = false
    var version: Name?, topic: Name?
    /// The agent that held the task and sent the entry. Nil for the node's own entries, and for those that a node of
    /// release 0.3.0 has recorded. It is stored with each entry, so that a fork's copy keeps it.
    var author: Name?
    var child: Name?
    var consumed: [Name] = []
    /// The events that a call has delivered. For a restart, those of all earlier journals.
    var events: [EventMark] = []
    /// For a restart: the children of detached calls that were still running.
    var survivors: [Name] = []
    /// For a restart: the messages that earlier journals have received, and that are not deleted yet. The oldest first.
    var messages: [RetainedMessage] = []

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, nameType, "Identifies the operation in its journal."),
        .field("kind", \.kind, .choice), .field("status", \.status, .choice),
        .ifSet("arguments", \.arguments, .text(bytes: 1...128), "A digest of the arguments."),
        .ifSet("preview", \.preview, .text(bytes: 0...maximumPreviewBytes), "The arguments, for people."),
        .ifSet("input", \.input, .json, "The input of a call or a restart, a question, or a step's full arguments."),
        .ifSet("value", \.value, .json, "The result; omitted if it is null."), .ifSet("error", \.error, .record),
        .ifSet("metadata", \.metadata, .object, "The worker's own fields."), .ifSet("started_at", \.startedMs, .time),
        .ifSet(
            "timeout_ms", \.timeoutMs, .integer(0...1 << 40),
            "The length of a `sleep`, the limit of a `receive` or `question`, or an `attempt`'s time for cleanup."),
        .field("cleanup", \.isCleanup, .bool, "It began while an exception was propagating.").omitting(json: "false"),
        .field("shielded", \.isShielded, .bool, "It continues after a cancellation.").omitting(json: "false"),
        .field("detached", \.isDetached, .bool, "The call may outlive its caller.").omitting(json: "false"),
        .ifSet("version", \.version, .name(bytes: 1...64), "The version of an `attempt`'s code."),
        .ifSet("topic", \.topic, .name, "The topic of the messages that a `receive` takes."),
        .ifSet(
            "written_by", \.author, .anyName, "The agent that wrote it. The node sets it, except on its own entries."),
        .ifSet("execution_id", \.child, .anyName, "The child of a call. The node sets it."),
        .field("consumed", \.consumed, .list(of: .anyName), "The events or messages that ended it. The node sets them.")
            .omitting(json: "[]"),
        .field("events", \.events, .list(of: .record), "The node's record of received events.").omitting(json: "[]"),
        .field(
            "survivors", \.survivors, .list(of: .anyName), "The children that outlive a restart. The node sets them."
        )
        .omitting(json: "[]"),
        .field("messages", \.messages, .list(of: .record), "The node's record of messages received before a restart.")
            .omitting(json: "[]"),
    ]

    init() {}

    init(_ name: Name, _ kind: Kind, _ status: Status) {
        (self.name, self.kind, self.status) = (name, kind, status)
    }

    /// Applies a later entry of the same operation. Unset fields keep their values, but a new status clears the outcome.
    ///
    /// The author is the agent that wrote the status. A wait that the node has ended keeps the agent that began it.
    mutating func update(with later: JournalEntry) {
        if later.status != status || status == .open { author = later.author ?? (kind.isWait ? author : nil) }
        if later.status != status { (status, value, error, consumed, events) = (later.status, nil, nil, [], []) }
        arguments = later.arguments ?? arguments
        preview = later.preview ?? preview
        input = later.input ?? input
        value = later.value ?? value
        error = later.error ?? error
        metadata = later.metadata ?? metadata
        startedMs = later.startedMs ?? startedMs
        if !later.consumed.isEmpty { (consumed, events) = (later.consumed, later.events) }
        if later.isCleanup { isCleanup = true }
        if later.isShielded { isShielded = true }
    }
}
