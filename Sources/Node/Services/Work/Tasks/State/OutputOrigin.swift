import Engine
import JSON
import ServiceKit

/// The step of a function that has produced a piece of output.
struct OutputOrigin: Equatable, JSONRecord {
    var step: Name?
    var tryNumber = 1

    static let fields: [JSONField<Self>] = [
        .ifSet("step", \.step, JournalEntry.nameType, "The step of the journal that has produced it."),
        .field("try", \.tryNumber, .count, "It supersedes that step's output from earlier tries and claims."),
    ]
}

/// Selects the chunks of output that belong to a task's result.
///
/// A *run* is one pass through the function. It begins with an `attempt` entry, is named by that entry's token, and
/// spans several claims if the worker keeps the suspended function. A step's output counts from the last try in the run
/// that has recorded its outcome. Each run repeats all other output, so that counts only from the last run.
struct OutputSelection {
    private let attempts: [TaskAttempt]
    private var runsByToken: [FencingToken: FencingToken] = [:]
    private var runsByStep: [Name: FencingToken] = [:]
    private var lastRun: FencingToken
    private var lastTries: [Name: Int] = [:]

    /// - Parameter token: The first token of the attempt that completes the task.
    init(_ line: JournalLine, _ attempts: [TaskAttempt], completing token: FencingToken) {
        (self.attempts, lastRun) = (attempts.filter { $0.token != $0.lastToken }, token)
        var run: FencingToken?
        for commit in line.commits {
            let first = firstToken(for: commit.token)
            for entry in commit.entries {
                if entry.kind == .attempt { run = first }
                let hasOutcome = entry.status != .open && entry.status != .reset
                if entry.kind == .step {
                    runsByStep[entry.name] = hasOutcome ? runsByStep[entry.name] ?? run ?? first : nil
                }
            }
            runsByToken[first] = run
        }
        lastRun = runsByToken[token] ?? token
    }

    /// Chunks have the first token of their claim, and commits the current one.
    private func firstToken(for token: FencingToken) -> FencingToken {
        attempts.last { $0.token <= token && token <= $0.lastToken }?.token ?? token
    }

    /// Call it with the newest chunk first.
    mutating func includes(chunkFrom origin: OutputOrigin, under token: FencingToken) -> Bool {
        let run = runsByToken[token] ?? token
        guard let step = origin.step else { return run == lastRun }
        guard run == runsByStep[step] ?? lastRun, origin.tryNumber >= lastTries[step] ?? 0 else { return false }
        lastTries[step] = origin.tryNumber
        return true
    }
}
