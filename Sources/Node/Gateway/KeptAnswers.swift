import HyphaClient
import CLISupport
import JSON
import Synchronization
import Transport

/// Answers that are given again to the same question: for as long as a client allows, and to an agent that does a task in the place of
/// one that was lost.
final class KeptAnswers: Sendable {
    struct Question: Hashable, Sendable {
        let path: String
        let body: [UInt8]
        /// The task that it is asked for, and its attempt: another attempt after a failure asks anew, as the answer may have been the
        /// reason.
        let task: String?

        /// Where the cluster keeps the answer: below the task, so that nobody else's question can be taken for this one.
        fileprivate var address: Client.Path? {
            guard let task else { return nil }
            // FNV-1a (draft-eastlake-fnv, section 2).
            let hash = (Array(path.utf8) + body).reduce(UInt64(0xcbf2_9ce4_8422_2325)) {
                ($0 ^ UInt64($1)) &* 0x100_0000_01b3
            }
            return "/api/context/answers/\(task).\(String(hash, radix: 16))"
        }
    }

    struct Answer: Equatable, Sendable {
        let isStream: Bool
        let body: [UInt8]
    }

    /// The longest answer that the cluster keeps, and for how long.
    private static let maximumBytes = 64 << 10
    private static let taskMs = 3_600_000
    private static let maximumMemory = 64 << 20

    private struct State {
        var answers: [Question: (answer: Answer, untilMs: UInt64)] = [:]
        var bytes = 0
    }

    private let cluster: Client
    private let state = Mutex(State())

    init(_ nodes: [NodeURL]) { cluster = Client.forUser(nodes, retryTimeout: .seconds(1)) }

    func answer(to question: Question) -> Answer? {
        let now = WallClock.milliseconds()
        if let found = state.withLock({ $0.answers[question] }), found.untilMs > now { return found.answer }
        guard let address = question.address, let kept = try? cluster.blockingRequest(.get, address)["value"],
            let text = kept["body"]?.string
        else { return nil }
        return Answer(isStream: kept["stream"] == .bool(true), body: Array(text.utf8))
    }

    func keep(_ answer: Answer, to question: Question, forSeconds seconds: Int) {
        let now = WallClock.milliseconds()
        state.withLock { state in
            func bytes(_ question: Question, _ answer: Answer) -> Int { question.body.count + answer.body.count + 200 }
            if state.bytes + bytes(question, answer) > Self.maximumMemory {
                state.answers = state.answers.filter { $0.value.untilMs > now }
                state.bytes = state.answers.reduce(0) { $0 + bytes($1.key, $1.value.answer) }
                guard state.bytes + bytes(question, answer) <= Self.maximumMemory else { return }
            }
            state.bytes += bytes(question, answer) - (state.answers[question].map { bytes(question, $0.answer) } ?? 0)
            state.answers[question] = (answer, now + UInt64(seconds) * 1_000)
        }
    }

    /// Keeps an answer where every gateway finds it.
    func keepForTask(_ answer: Answer, to question: Question) {
        guard let address = question.address, answer.body.count <= Self.maximumBytes else { return }
        let value: JSONValue = [
            "stream": .bool(answer.isStream), "body": .string(String(decoding: answer.body, as: UTF8.self)),
        ]
        _ = try? cluster.blockingRequest(.put, address, body: ["value": value, "ttl_ms": .number(Self.taskMs)])
    }
}
