import JSON
import ServiceKit
import Spending

/// An agent's report about a task, whichever route or command it came by.
enum Statement: Sendable {
    case complete(CompletionReport)
    case fail(FailureReport)
    case suspend(SuspensionReport)
    case heartbeat(isWaiting: Bool?)
    case checkpoint(JSONValue)
    case remark(Remark)

    /// Whether the agent is done with the task.
    var isFinal: Bool {
        switch self {
        case .complete, .fail, .suspend: true
        case .heartbeat, .checkpoint, .remark: false
        }
    }
}

/// A report that is published as an event.
enum Remark: Sendable {
    case output(JSONValue, from: OutputOrigin)
    case question(JSONValue)
    case log(LogLine)
}

protocol ReportBody: JSONRecord {
    /// The last segment of its path, and its type on `/ws`.
    static var verb: StaticString { get }
    /// The status in the response, and the type of the reply on `/ws`.
    static var done: StaticString { get }
    var token: FencingToken? { get }
    var statement: Statement { get }
}

/// A report over HTTP.
struct TaskReport<Body: ReportBody>: JSONRecord {
    var task: Name = ""
    var agent: Name?
    var body = Body()

    static var fields: [JSONField<Self>] {
        [.required("id", \.task, .anyName, "The task's id."), .agent(\.agent), .inline(\.body)]
    }
}

/// A report on `/ws`.
struct ReportCommand<Body: ReportBody>: JSONRecord {
    var report = TaskReport<Body>()

    static var fields: [JSONField<Self>] {
        [.required("task", \.report.task, .name), .agent(\.report.agent), .inline(\.report.body)]
    }
}

extension JSONField {
    package static func agent(_ path: Path<Name?>) -> Self {
        ifSet("agent_id", path, .name, "The agent; by default the caller.")
    }

    fileprivate static func usage(_ path: Path<[ReportedCall]>) -> Self {
        let one = ReportedCall.jsonType
        let calls = JSONType.either(one, .list(of: one, count: 0...ReportedCall.maximumCount))
        return field(
            "usage", path, calls.converting(read: { $0.all }, write: { .second($0) }),
            "One model call or a list of them. Leave out calls through a gateway.")
    }

    fileprivate static func journal(_ path: Path<JournalCommit.ID?>) -> Self {
        ifSet("journal", path, .record, "The head of the journal that has led to this report.")
    }

    fileprivate static func token(_ path: Path<FencingToken?>, isRequired: Bool = false) -> Self {
        (isRequired ? required : field)("token", path, .optional(.record), "The token that came with the task.")
    }
}

struct CompletionReport: ReportBody {
    static let verb: StaticString = "complete", done: StaticString = "completed"
    var token: FencingToken?
    var result: JSONValue?
    var journal: JournalCommit.ID?
    var parts: [TaskPart] = []
    var metadata: JSONValue?
    var usage: [ReportedCall] = []

    static let fields: [JSONField<Self>] = [
        .token(\.token, isRequired: true),
        .field(
            "result", \.result, .optional(.json),
            "The result, which may be null. If it is missing, the attempt's `output`."),
        .field("parts", \.parts, TaskPart.list, "Text, data and files that belong to the result."),
        .ifSet("metadata", \.metadata, .object, "The agent's own fields."), .usage(\.usage), .journal(\.journal),
    ]

    var statement: Statement { .complete(self) }
}

struct FailureReport: ReportBody {
    static let verb: StaticString = "fail", done: StaticString = "failed"
    var token: FencingToken?
    var reason: String?
    var error: WorkFailure?
    var operations: [Name] = []
    var cleanedUp = false, pause = false
    var isLost = false, isReturned = false, mayRetry = true
    var retryMs: UInt64?
    var journal: JournalCommit.ID?
    var usage: [ReportedCall] = []

    static let fields: [JSONField<Self>] = [
        .token(\.token, isRequired: true), .ifSet("reason", \.reason, .shortText),
        .ifSet("error", \.error, .record, "Shown as `failure`. Its `message` is the default of `reason`."),
        .field(
            "operations", \.operations, .list(of: JournalEntry.nameType, count: 0...1_000),
            "The failed operations of the journal, which a retry runs again."),
        .field(
            "cleaned_up", \.cleanedUp, .bool,
            "True if the function may have undone earlier operations. The task is then never retried."),
        .field(
            "pause", \.pause, .bool,
            "True for a bug: the step waits for a worker with another `version`, or for `resume`."),
        .field("lost", \.isLost, .bool, "True if the agent is gone, which does not count as a failed attempt."),
        .field(
            "returned", \.isReturned, .bool,
            "With `lost`: the agent gives the task back in good order, which does not count toward `losses`."),
        .ifSet("retry_after_ms", \.retryMs, .integer(0...86_400_000), "The pause before the next attempt."),
        .field("retry", \.mayRetry, .bool, "False if the task should not be retried."), .usage(\.usage),
        .journal(\.journal),
    ]

    var statement: Statement { .fail(self) }

    func validate() throws(NodeError) {
        guard retryMs == nil || mayRetry else { throw .invalid(field: "retry_after_ms", "excludes retry: false") }
        guard !pause || mayRetry && !isLost && !cleanedUp && retryMs == nil else {
            throw .invalid(field: "pause", "cannot be combined with lost, cleaned_up, retry or retry_after_ms")
        }
        guard !isReturned || isLost else { throw .invalid(field: "returned", "needs lost: true") }
        guard !cleanedUp || !isLost else { throw .invalid(field: "cleaned_up", "excludes lost") }
        guard !isLost || mayRetry && retryMs == nil else {
            throw .invalid(
                field: "lost",
                "cannot be combined with retry or retry_after_ms; a lost task is offered again immediately")
        }
    }
}

struct SuspensionReport: ReportBody {
    static let verb: StaticString = "suspend", done: StaticString = "suspended"
    var token: FencingToken?
    var journal: JournalCommit.ID?
    var usage: [ReportedCall] = []

    static let fields: [JSONField<Self>] = [.token(\.token, isRequired: true), .journal(\.journal), .usage(\.usage)]

    var statement: Statement { .suspend(self) }
}

struct HeartbeatReport: ReportBody {
    static let verb: StaticString = "heartbeat", done: StaticString = "renewed"
    var token: FencingToken?
    var isWaiting: Bool?

    static let fields: [JSONField<Self>] = [
        .token(\.token, isRequired: true),
        .ifSet("waiting", \.isWaiting, .bool, "The time from true until false does not count toward `timeout_ms`."),
    ]

    var statement: Statement { .heartbeat(isWaiting: isWaiting) }
}

struct CheckpointReport: ReportBody {
    static let verb: StaticString = "checkpoint", done: StaticString = "noted"
    var token: FencingToken?
    var value = JSONValue.null

    static let fields: [JSONField<Self>] = [.token(\.token), .field("value", \.value, .json)]

    var statement: Statement { .checkpoint(value) }
}

struct LogReport: ReportBody {
    static let verb: StaticString = "log", done: StaticString = "logged"
    var token: FencingToken?
    var line = LogLine()

    static let fields: [JSONField<Self>] = [.inline(\.line), .token(\.token)]

    var statement: Statement { .remark(.log(line)) }
}

struct OutputReport: ReportBody {
    static let verb: StaticString = "output", done: StaticString = "published"
    var token: FencingToken?
    var text: String?
    var data: JSONValue?
    var origin = OutputOrigin()

    static let fields: [JSONField<Self>] = [
        .ifSet("text", \.text, .text), .ifSet("data", \.data, .json, "An alternative to `text`."), .token(\.token),
        .inline(\.origin),
    ]

    var statement: Statement { .remark(.output(text.map { .string($0) } ?? data ?? .null, from: origin)) }

    mutating func validate() throws(NodeError) {
        guard text != nil || data != nil else {
            throw .invalid(field: "text", "required, the output; or data, any JSON")
        }
        guard text == nil || data == nil else { throw .invalid(field: "data", "excludes text") }
    }
}

struct QuestionReport: ReportBody {
    static let verb: StaticString = "ask", done: StaticString = "asked"
    var token: FencingToken?
    var question = Either<String, JSONValue>.first("")

    static let fields: [JSONField<Self>] = [
        .required("question", \.question, .either(.text, .object)), .token(\.token),
    ]

    var statement: Statement {
        switch question {
        case .first(let text): .remark(.question(.string(text)))
        case .second(let object): .remark(.question(object))
        }
    }
}
