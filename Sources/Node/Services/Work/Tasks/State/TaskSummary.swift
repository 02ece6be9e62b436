import JSON

/// The facts about a posted task that lists, filters and deletion need. They stay in memory when the details of a
/// finished task move to the disk, so the stored names are short.
struct TaskSummary: Equatable, JSONRecord {
    var status = TaskState.Status.open
    var createdBy: Name = ""
    /// Its current or last agent; empty for none.
    var agent: Name = ""
    var skills: [Name] = []
    /// The only agents that may do it; empty for any.
    var reservedFor: [Name] = []
    var conversation: Name?
    /// See `TaskState.endedMs`.
    var endedMs: UInt64?
    /// The duration of the attempt that has completed it.
    var completedInMs: UInt64?

    static let fields: [JSONField<Self>] = [
        .required("status", \.status, .choice), .field("by", \.createdBy, .anyName),
        .field("agent", \.agent, .anyName), .field("skills", \.skills, .list(of: .anyName)).omitting(json: "[]"),
        .field("for", \.reservedFor, .list(of: .anyName)).omitting(json: "[]"),
        .field("conversation", \.conversation, .optional(.anyName)).omittingNull,
        .field("end", \.endedMs, .optional(.count)), .field("ms", \.completedInMs, .optional(.count)).omittingNull,
    ]
}

extension TaskSummary {
    init(_ state: TaskState) {
        self.init(
            status: state.status, createdBy: state.terms.createdBy, agent: state.agent ?? "",
            skills: state.terms.skills, reservedFor: state.terms.reservedFor,
            conversation: state.terms.input.conversation, endedMs: state.endedMs,
            completedInMs: state.result.map { $0.atMs - min($0.atMs, $0.startedMs) })
    }
}
