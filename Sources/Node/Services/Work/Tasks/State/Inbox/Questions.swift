import CRDT
import Engine
import JSON
import ServiceKit

/// A person's answer to a question.
///
/// A question is an open operation of the journal. Only the coordinator appends to that, so the node that takes the
/// answer stores it in a field of its own. It waits there for a worker to collect it.
struct StoredAnswer: Equatable, Sendable {
    /// For all stored answers of a task: 8 MiB of text, or 250,000 values.
    static let maximumWeight = 500_000

    /// The `data` of the event `answer`.
    let value: JSONValue
    /// The work of parsing it, in steps of the `Meter`.
    let weight: Int
}

/// A question as clients name it in their answers.
struct AskedQuestion: Hashable, Sendable {
    let step: Name
    /// It also differs between the restarts of a function, each of which uses the same names.
    let digest: String

    init(_ entry: JournalEntry, restarts: Int) {
        (step, digest) = (entry.name, entry.questionDigest + (restarts == 0 ? "" : ".\(restarts)"))
    }

    init(_ operation: JournalLine.Operation) { self.init(operation.entry, restarts: operation.restarts) }

    func matches(step: Name?, digest: String?) -> Bool {
        step ?? self.step == self.step && digest ?? self.digest == self.digest
    }
}

extension JournalLine {
    /// The key of the answer to a question. It covers the question's text, so after a partition an answer counts for
    /// the winning line only if that has asked the same.
    static func answerKey(for question: JournalEntry, restarts: Int) -> Name {
        Name("\(restarts)/\(question.questionDigest)/\(question.name.text)")
    }

    /// In the order in which they were asked.
    var openQuestions: [Operation] {
        answerKeys.keys.compactMap { operations[$0] }.sorted { $0.position < $1.position }
    }

    /// The open question of an `ask` report. There is at most one.
    var reportedQuestion: JournalEntry? { openQuestions.last { $0.entry.reportToken != nil }?.entry }
}

extension JournalEntry {
    private static let reportTokenField = "ask_token"

    /// The entry for an `ask` report, by which an agent asks without using the journal itself.
    init(reporting question: JSONValue, in line: JournalLine, token: FencingToken) {
        self.init(Name("ask@\(token.rawValue)#\(line.entryCount)"), .question, .open)
        (input, metadata) = (question, .object([(Self.reportTokenField, token.json)]))
    }

    /// For a question: a hash of its text.
    var questionDigest: String {
        let text = (input ?? .null).encoded()
        return String(XXH64.hash(text.span.bytes), radix: 36)
    }

    /// For a reported question: the first token of the attempt. No other attempt knows of that question.
    var reportToken: JSONValue? { metadata?[Self.reportTokenField] }
}

extension TaskRecord {
    /// The questions that a person can answer, the oldest first.
    func pendingQuestions(at nowMs: UInt64) -> [JournalLine.Operation] {
        guard journal.hasOpenWaits || isCompleted || hasFailed else { return [] }
        return line.openQuestions.filter {
            answer(to: $0.entry.name) == nil && nowMs < $0.dueMs ?? .max && !isOrphaned($0.entry)
        }
    }

    /// Whether a question was reported by an attempt that is over.
    func isOrphaned(_ question: JournalEntry) -> Bool {
        question.reportToken.map { $0 != claimed?.firstToken.json } ?? false
    }

    /// The answer to a question, whether or not it was collected.
    func answer(to name: Name) -> JSONValue? {
        let line = line
        if let key = line.answerKeys[name] { return answers[key]?.value }
        return line.operations[name].flatMap { $0.entry.kind == .question ? $0.entry.value : nil }
    }

    func outcome(ofQuestion question: JournalEntry) -> JournalEntry? {
        guard let answer = answer(to: question.name) else { return nil }
        var outcome = JournalEntry(question.name, .question, .completed)
        outcome.value = answer
        return outcome
    }
}

extension TaskState {
    func pendingQuestions(at nowMs: UInt64) -> [JournalLine.Operation] {
        status.isFinal ? [] : record.pendingQuestions(at: nowMs).filter { cancellation == nil || $0.entry.isShielded }
    }

    /// Whether an answer with this step and digest may have been meant for another question than the pending one.
    ///
    /// A question that a new attempt repeats word for word is the same one, unless it had an answer already.
    func isAmbiguous(step: Name?, digest: String?, for pending: AskedQuestion) -> Bool {
        // The earlier questions are gone.
        if digest == nil, record.line.restarts > 0 || sharesID { return true }
        return record.journal.lines.lazy.flatMap(\.askedQuestions).contains { other in
            guard other != pending, other.matches(step: step, digest: digest) else { return false }
            return other.digest != pending.digest || record.answer(to: other.step) != nil
        }
    }

    /// Whether it is over, or waits for an answer.
    func needsAttention(at nowMs: UInt64) -> Bool { status.isFinal || !pendingQuestions(at: nowMs).isEmpty }
}

/// A task with a pending question.
struct AskingTask: Sendable {
    let id: Name
    /// The key of the document that offers it; nil for a posted task.
    let execution: Name?
    /// When its document was created.
    let created: HybridTimestamp
    let createdBy: Name
    /// The agent that held it last.
    let agent: Name?
    let conversation: Name?

    init?(_ state: TaskState, at nowMs: UInt64) {
        guard !state.pendingQuestions(at: nowMs).isEmpty else { return nil }
        (id, execution, created) = (state.id, state.holdingExecution, state.created)
        (createdBy, agent, conversation) = (state.terms.createdBy, state.last, state.terms.input.conversation)
    }
}

extension JSONField {
    /// The field of the requests that answer a question or an approval.
    static func questionDigest(_ path: Path<String?>) -> Self {
        ifSet(
            "question_digest", path, .shortText,
            "From `GET /api/approvals`. The answer gets 409 if the question has changed since. Without it, an answer "
                + "gets 409 if it could be meant for an earlier question.")
    }
}

extension NodeError {
    static func questionUnnamed(_ subject: String) -> NodeError {
        .conflict("\(subject) has asked more than one question, and this answer does not say which one it is for")
            .because(
                .questionUnnamed,
                advice: "read the pending one with GET /api/approvals, and send its `step` and `question_digest`")
    }

    static func questionChanged(_ subject: String) -> NodeError {
        .conflict(
            "\(subject) no longer asks the question with this question_digest; read the current one with "
                + "GET /api/approvals, and answer that")
    }
}
