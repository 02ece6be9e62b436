import CRDT
import Engine
import JSON
import ServiceKit

/// A worker's request to extend the journal of its task.
struct JournalAppend: JSONRecord {
    struct NewEntry: JSONRecord {
        var entry = JournalEntry(), call = CallRequest()

        static let fields: [JSONField<Self>] = [.inline(\.entry), .inline(\.call)]
    }

    /// The same request on `/ws`, where `ready` replaces the long poll.
    struct Message: JSONRecord {
        var request = JournalAppend()

        static let fields: [JSONField<Self>] = [.required("task", \.request.task, .name), .inline(\.request.body)]
    }

    struct Body: JSONRecord {
        var agent: Name?
        var token = FencingToken.lowest
        var after: JournalCommit.ID?
        var entries: [NewEntry] = []
        var collects = false

        static let fields: [JSONField<Self>] = [
            .agent(\.agent), .required("token", \.token, .record, "The token that came with the task."),
            .ifSet("after", \.after, .record, "The head of the journal; null if it is empty."),
            .field("entries", \.entries, .list(of: .record, count: 0...JournalAppend.maximumEntries)),
            .field("collect", \.collects, .bool, "Also record and return the outcomes of waits that have ended."),
        ]
    }

    static let maximumEntries = 100

    var task: Name = ""
    var body = Body()
    var waitMs = 0

    static let fields: [JSONField<Self>] = [
        .required("id", \.task, .anyName, "The task's id."), .inline(\.body), .waitMs(\.waitMs),
    ]

    func validate() throws(NodeError) {
        guard waitMs == 0 || body.collects && body.entries.isEmpty else {
            throw .invalid(field: "wait_ms", "needs collect: true, and excludes entries")
        }
    }

    /// Identifies the request among those that name the same head. Another attempt never repeats it.
    func digest(under claim: TaskClaim) -> String {
        let text = body.entries.map(\.entry).encoded()
        let seed = UInt64(claim.firstToken.rawValue) << 1 | (body.collects ? 1 : 0)
        return String(XXH64.hash(text.span.bytes, seed: seed), radix: 36)
    }
}

struct RecordedEntry: JSONRecord {
    var entry = JournalEntry()
    var atMs: UInt64 = 0

    static let schemaName: String? = "JournalEntry"
    static let fields: [JSONField<Self>] = [.inline(\.entry), .field("recorded_at", \.atMs, .time)]
}

/// Entries of a line, as the response to a read or an append.
struct JournalPage: JSONRecord {
    var head: JournalCommit.ID?
    var entries: [RecordedEntry] = []
    var hasMore = false, isPartial = false, isNearlyFull = false
    var cancellation: Cancellation?

    static let schemaName: String? = "JournalPage"
    static let fields: [JSONField<Self>] = [
        .field("head", \.head, .nullable(.record), "Send it as `after` with the next request."),
        .field("entries", \.entries, .list(of: .record)),
        .field("has_more", \.hasMore, .bool, "Whether the next request would return further entries."),
        .field("partial", \.isPartial, .bool, "A partition has cost a completed task the beginning of its journal.")
            .omitting(json: "false"),
        .field("nearly_full", \.isNearlyFull, .bool, "After an append: begin no further step, except for cleanup.")
            .omitting(json: "false"),
        .ifSet("cancellation", \.cancellation, .record, "After an append: the task has to clean up and end."),
    ]
}

extension NodeError {
    static func journalChanged(_ state: TaskState) -> NodeError {
        NodeError(
            .journalChanged,
            "the head of the journal of task \(state.id.shown) is \(state.record.line.head?.text ?? "null"); read the "
                + "journal again, and run the function from its beginning")
    }
}
