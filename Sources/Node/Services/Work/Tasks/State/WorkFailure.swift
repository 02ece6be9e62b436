import JSON
import ServiceKit

/// Why an operation or a task has failed, in a form that programs can read.
struct WorkFailure: Equatable, JSONRecord {
    enum Code: String, CaseIterable, Sendable {
        /// The work itself has reported an error.
        case failed
        case timeout, cancelled, deadline
        /// A child was deleted before its outcome was read.
        case deleted
        /// A limit has refused the operation or its value.
        case limit
        /// The code does not match the journal.
        case mismatch
        /// An exception outside any operation.
        case bug

        /// The code for work that the node has refused with an error.
        init(_ error: NodeError) {
            self = error.code == .tooLarge || error.code == .limitReached ? .limit : .failed
        }
    }

    private static let maximumDetailBytes = 16 << 10

    var code = Code.failed
    var message = ""
    var type: String?
    var details: JSONValue?
    var step: Name?
    var traceback: String?

    static let schemaName: String? = "Failure"
    static let fields: [JSONField<Self>] = [
        .field("code", \.code, .choice), .required("message", \.message, .text(bytes: 0...8_192)),
        .ifSet("type", \.type, .shortText, "The class of the exception."),
        .ifSet("fields", \.details, .object, "The fields of the exception."),
        .ifSet("step", \.step, JournalEntry.nameType, "The operation or step that has failed."),
        .ifSet("traceback", \.traceback, .text(bytes: 0...16_384)),
    ]

    init() {}

    /// Shortens a message that could not be read back.
    init(_ code: Code, _ message: String, step: Name? = nil) {
        (self.code, self.step) = (code, step)
        self.message = String(decoding: message.utf8.prefix(8_000), as: UTF8.self)
    }

    init(_ error: NodeError) { self.init(Code(error), SecretScrubber.clean(error.message)) }

    /// Without secrets, and within the limits of `fields`, which the replacement of a short secret could exceed.
    /// Oversized `details` are dropped, because a report of a failure must not be refused for them.
    var scrubbed: WorkFailure {
        var clean = WorkFailure(code, SecretScrubber.clean(message), step: step)
        clean.type = type
        if let details, details.encoded().count <= Self.maximumDetailBytes {
            clean.details = SecretScrubber.clean(details)
        }
        clean.traceback = traceback.map {
            String(decoding: SecretScrubber.clean($0).utf8.suffix(16_000), as: UTF8.self)
        }
        return clean
    }

    static let timedOut = "timeout"

    static func leaseHasEnded(of agent: Name) -> String { "the lease of \(agent.shown) has ended" }
}
