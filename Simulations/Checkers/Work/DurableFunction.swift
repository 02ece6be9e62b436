import CRDT
import Engine
import Gossip

/// A deterministic function: a list of operations, each of which takes all earlier outcomes as its arguments.
///
/// Steps and calls return a new value whenever they run. Two lines of a journal therefore differ from their first such
/// outcome onwards, and a replay notices any entry from another line.
struct DurableFunction {
    enum Operation {
        case step, call, sleep, receive, restart
        /// Steps that fail the task, or pause it, until the client has repaired them.
        case failingStep, buggyStep
        /// A `receive` that only a cancellation ends.
        case endlessWait
    }

    enum Continuation: Equatable {
        case begin(Operation), wait(Operation)
        case complete, fail, cleanUp, confirmCancellation
    }

    /// The point that the function reaches with the recorded outcomes.
    struct Position {
        /// The outcomes so far, including those before a restart. They are also the function's result.
        var outcomes: [String] = []
        var next = Continuation.complete

        /// The name of the next operation, and a digest of its arguments.
        var name: String { "op-\(outcomes.count)" }
        var arguments: String { String(XXH64.hash(Array(text.utf8).span.bytes), radix: 36) }
        var text: String { outcomes.joined(separator: " ") }
    }

    static let messagePrefix = "message-"

    let operations: [Operation]

    /// Runs the function against the entries of a line.
    func replay(_ entries: [JSON]) throws(Violation) -> Position {
        var position = Position()
        if let restart = entries.first, restart["kind"]?.text == "restart" {
            position.outcomes = (restart["input"]?.text ?? "").split(separator: " ").map(String.init) + ["restart"]
        }
        var recorded = Self.fold(entries).filter { $0.key.hasPrefix("op-") }
        position.next = continuation(after: position.outcomes)
        while let entry = recorded[position.name], entry["arguments"]?.text == position.arguments {
            recorded[position.name] = nil
            let status = entry["status"]?.text ?? "completed"
            switch (position.next, status) {
            case (.begin(let operation), "open"): position.next = .wait(operation)
            case (.begin(.failingStep), "failed"): position.next = .fail
            default:
                position.outcomes.append(entry["value"]?.text ?? status)
                position.next = continuation(after: position.outcomes)
            }
        }
        guard recorded.isEmpty else {
            throw Violation(
                "the outcomes of a journal come from one line",
                "\(recorded.keys.sorted()) do not follow from \(position.outcomes)")
        }
        let messages = position.outcomes.filter { $0.hasPrefix(Self.messagePrefix) }
        guard Set(messages).count == messages.count else { throw Violation("one message ends one wait", position.text) }
        return position
    }

    private func continuation(after outcomes: [String]) -> Continuation {
        if outcomes.contains("cancelled") { return outcomes.last == "cancelled" ? .cleanUp : .confirmCancellation }
        return operations.dropFirst(outcomes.count).first.map { .begin($0) } ?? .complete
    }

    /// The fields of each operation, by its name.
    static func fold(_ entries: [JSON]) -> [String: [String: JSON]] {
        var operations: [String: [String: JSON]] = [:]
        for case .object(let fields) in entries {
            let name = fields["name"]?.text ?? ""
            operations[name] =
                fields["status"]?.text == "reset" ? nil : operations[name, default: [:]].merging(fields) { $1 }
        }
        return operations
    }
}

extension DurableFunction {
    /// Only the step of an execution can pause.
    init(_ random: inout SeededRandom, canPause: Bool) {
        let choices: [Operation] = [.step, .step, .step, .call, .call, .sleep, .receive, .receive, .restart]
        var operations = (0..<4 + random.below(5)).compactMap { _ in random.pick(choices) }
        switch random.below(6) {
        case 0: operations.insert(.failingStep, at: 2)
        case 1 where canPause: operations.insert(.buggyStep, at: 2)
        case 2: operations.append(.endlessWait)
        default: break
        }
        self.init(operations: operations)
    }
}
