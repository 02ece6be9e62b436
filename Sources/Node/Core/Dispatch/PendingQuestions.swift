import CRDT
import Gossip

/// Questions that this node has asked its peers on behalf of clients. A question is asked again, of the peer that can
/// answer it by then, until there is an answer or its time is up.
package struct PendingQuestions<Content: Sendable, Answer: Sendable>: Sendable {
    /// The most that wait.
    package static var maximum: Int { 4_096 }
    /// The pauses before a question is asked again, in milliseconds: the first, and the longest.
    private static var pausesMs: ClosedRange<UInt64> { 20...320 }

    package struct Question: Sendable {
        /// By this number the peer recognises a question that is asked again.
        package let number: UInt64
        package let content: Content
        package let deadline: Instant
        /// The memory that the content holds, in bytes.
        fileprivate let bytes: Int
        /// Whom this node asked last.
        package fileprivate(set) var asked: ReplicaID?
        /// That node's name.
        package fileprivate(set) var askedName = "another node"
        package fileprivate(set) var answer: Answer?
        fileprivate var nextAsk: Instant
        fileprivate var pauseMs = PendingQuestions.pausesMs.lowerBound

        /// When something has to be done about it.
        fileprivate var wake: Instant { answer == nil ? min(deadline, nextAsk) : deadline }
    }

    private var questions: [UInt64: Question] = [:]
    private var nextNumber: UInt64?
    /// The `wake` of each question, in ascending order.
    private var wakes: [Instant] = []
    private var answeredNumbers: Set<UInt64> = []
    /// The memory that the contents of all questions hold, in bytes.
    package private(set) var heldBytes = 0

    package init() {}

    package var count: Int { questions.count }
    /// When a question has to be asked again, or its time is up.
    package var wake: Instant? { wakes.first }
    /// Whether some question has an answer.
    package var hasAnswers: Bool { !answeredNumbers.isEmpty }
    /// Whether there is anything to do: a question has an answer, has to be asked again, or is too late.
    package func needsWork(_ now: Instant) -> Bool { hasAnswers || isDue(now) }
    private func isDue(_ now: Instant) -> Bool { wake.map { $0 <= now } ?? false }
    package var hasRoom: Bool { questions.count < Self.maximum }
    package subscript(number: UInt64) -> Question? { questions[number] }

    /// Adds a question, which has still to be asked. Numbers begin at a random one, as those of an earlier start of
    /// this node must not be used again.
    package mutating func add(
        _ content: Content, bytes: Int = 0, now: Instant, deadline: Instant, firstNumber: @autoclosure () -> UInt64
    ) -> Question {
        let number = nextNumber ?? firstNumber() >> 1
        nextNumber = number + 1
        let question = Question(number: number, content: content, deadline: deadline, bytes: bytes, nextAsk: now)
        update(number, question)
        return question
    }

    package mutating func remove(_ number: UInt64) { update(number, nil) }

    /// Notes whom this node asks now.
    package mutating func noteAsked(_ peer: ReplicaID, _ name: String, _ number: UInt64, now: Instant) {
        guard var question = questions[number] else { return }
        (question.asked, question.askedName) = (peer, name)
        question.nextAsk = now.advanced(milliseconds: question.pauseMs)
        question.pauseMs = min(question.pauseMs * 2, Self.pausesMs.upperBound)
        update(number, question)
    }

    /// Notes an answer; with nil, the question is asked again.
    package mutating func note(_ answer: Answer?, to number: UInt64) {
        guard var question = questions[number] else { return }
        question.answer = answer
        update(number, question)
    }

    private mutating func update(_ number: UInt64, _ question: Question?) {
        if let before = questions[number] {
            wakes.remove(at: place(of: before.wake))
            answeredNumbers.remove(number)
            heldBytes -= before.bytes
        }
        questions[number] = question
        guard let question else { return }
        wakes.insert(question.wake, at: place(of: question.wake))
        if question.answer != nil { answeredNumbers.insert(number) }
        heldBytes += question.bytes
    }

    /// The index of the first of `wakes` that is not before `wake`.
    private func place(of wake: Instant) -> Int {
        var (low, high) = (0, wakes.count)
        while low < high {
            let middle = (low + high) / 2
            if wakes[middle] < wake { low = middle + 1 } else { high = middle }
        }
        return low
    }

    // MARK: - Finding

    /// The questions that match, in the order in which they were added.
    package func all(where isWanted: (Question) -> Bool = { _ in true }) -> [Question] {
        questions.values.filter(isWanted).sorted { $0.number < $1.number }
    }

    /// Those that have to be asked again.
    package func due(_ now: Instant) -> [Question] {
        isDue(now) ? all { $0.answer == nil && $0.nextAsk <= now && $0.deadline > now } : []
    }
    package var answered: [Question] { answeredNumbers.sorted().compactMap { questions[$0] } }
    /// Those whose time is up.
    package func late(_ now: Instant) -> [Question] { isDue(now) ? all { $0.deadline <= now } : [] }
}
