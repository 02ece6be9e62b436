import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// Everything that nodes have written about one task, except its terms (`TaskField`).
struct TaskRecord: Equatable, Sendable {
    /// The latest decision of each node, in the order of the nodes.
    private(set) var claims: [TaskClaim] = []
    private(set) var results: [TaskResult] = []
    /// The indices of `decision` and `result`. Most questions about them need no copy of either.
    private var decisionIndex: Int?, resultIndex: Int?
    var journal = TaskJournal()
    /// By the keys of their fields.
    private var endedAttempts: [String: TaskAttempt] = [:]
    private var usage: [String: [Usage]] = [:]
    var latestCancellation: StoredCancellation?
    var rating: TaskRating?, posterRating: TaskRating?
    var latestPause: BugPause?, resumption: BugPause.Resumption?
    /// By price, then by age.
    private(set) var bids: [Bid] = []
    private(set) var paid: TaskPayment?
    private(set) var trace: TraceContext?
    private(set) var allowedAgents: AllowedAgents?
    private(set) var modelDenials: [Grant] = []
    private(set) var starters: Starters?
    private(set) var checkpoint = JSONValue.null
    /// By `JournalLine.answerKey`.
    private(set) var answers: [Name: StoredAnswer] = [:]
    /// Empty for a step, whose messages belong to its execution.
    private(set) var messages = MessageQueue()
    /// By the node of the agent and that of the claim: the token of a claim that did not reach its agent.
    private(set) var returned: [String: FencingToken] = [:]
    /// See `TaskField.stopping` and `TaskField.stopped`.
    private(set) var stoppingMs: [Name: UInt64] = [:], stoppedMs: [Name: UInt64] = [:]
    /// The keys of the conflicts of a posted task that a node has reported.
    private(set) var reported: Set<String> = []
    /// The time of the last write, in milliseconds since the Unix epoch.
    private(set) var updatedMs: UInt64 = 0

    init() {}

    /// Adds a field, or replaces its earlier value. `name` is the field's name without the `TaskAddress.prefix`.
    mutating func read(_ field: DocumentMap.Field, named name: String) throws(NodeError) {
        func value<Value>(_ type: JSONType<Value>) throws(NodeError) -> Value {
            try type.read(stored: field.value, at: "\(field.name) of a task")
        }
        func node(_ key: String) -> ReplicaID? { ReplicaID(text: String(decoding: key.utf8.prefix(16), as: UTF8.self)) }
        updatedMs = max(updatedMs, field.wallMs)
        if let key = name.dropping(prefix: TaskField.claims.prefix), let node = node(key) {
            var claim = try value(TaskClaim.jsonType)
            (claim.node, claim.writer, claim.stamp, claim.writtenMs) = (node, key, field.stamp, field.wallMs)
            // A node that was started from a disk image has a second field (`ClusterView.decisionField`).
            if let other = claims.first(where: { $0.node == node && $0.writer != key }),
                (other.token, other.revision, other.stamp) > (claim.token, claim.revision, claim.stamp)
            {
                return
            }
            set(claim)
        } else if let key = name.dropping(prefix: TaskField.results.prefix), let node = node(key) {
            var result = try value(TaskResult.jsonType)
            (result.node, result.writer, result.writtenMs) = (node, key, field.wallMs)
            set(result)
        } else if let key = name.dropping(prefix: TaskField.journal.prefix), let id = JournalCommit.ID(text: key) {
            journal.add(try JournalCommit(stored: field.value, id: id))
            messages.follow(journal.leadingLine, of: nil)
        } else if MessageQueue.isField(name) {
            try messages.read(field, named: name)
            messages.follow(journal.leadingLine, of: nil)
        } else if let key = name.dropping(prefix: TaskField.answers.prefix) {
            answers[Name(key)] = StoredAnswer(
                value: try value(.json), weight: Meter.steps(toParse: field.value.span.bytes))
        } else if let key = name.dropping(prefix: TaskField.attempts.prefix) {
            endedAttempts[key] = try value(TaskAttempt.jsonType)
        } else if let key = name.dropping(prefix: TaskField.usage.prefix) {
            usage[key] = try value([Usage].jsonType)
        } else if let key = name.dropping(prefix: TaskField.returned.prefix) {
            returned[key] = try value(FencingToken.jsonType)
        } else if let key = name.dropping(prefix: TaskField.stopping.prefix) {
            stoppingMs[Name(key)] = try value(JSONType<UInt64>.count)
        } else if let key = name.dropping(prefix: TaskField.stopped.prefix) {
            stoppedMs[Name(key)] = try value(JSONType<UInt64>.count)
        } else if let key = name.dropping(prefix: TaskField.bids.prefix) {
            var bid = try value(Bid.jsonType)
            bid.agent = Name(key)
            bids.removeAll { $0.agent == bid.agent }
            bids.insert(
                bid, at: bids.partitionPoint { ($0.price, $0.atMs, $0.agent) > (bid.price, bid.atMs, bid.agent) })
        } else if let key = name.dropping(prefix: Transaction.reportedPrefix) {
            reported.insert(key)
        } else if name.dropping(prefix: TaskField.payments.prefix) != nil {
            paid = try value(TaskPayment.jsonType)
        } else {
            switch name {
            case TaskField.allowedAgents.name: allowedAgents = try value(AllowedAgents.jsonType)
            case TaskField.deniedModels.name:
                let patterns = try value(JSONType<[String]>.list(of: .text)).compactMap {
                    AddressPattern(Array($0.utf8))
                }
                modelDenials = patterns.map { Grant(.use, .model, $0, isDenial: true) }
            case TaskField.cancellation.name: latestCancellation = try value(StoredCancellation.jsonType)
            case TaskField.starters.name: starters = try value(Starters.jsonType)
            case TaskField.trace.name: trace = try value(TraceContext.jsonType)
            case TaskField.note.name: checkpoint = try value(.json)
            case TaskField.rating.name: rating = try value(TaskRating.jsonType)
            case TaskField.pause.name: latestPause = try value(JSONType<BugPause?>.optional(.record))
            case TaskField.resumption.name: resumption = try value(BugPause.Resumption.jsonType)
            case TaskField.posterRating.name: posterRating = try value(TaskRating.jsonType)
            default: break
            }
        }
    }

    /// The decision that counts.
    var decision: TaskClaim? { decisionIndex.map { claims[$0] } }
    var decisionState: TaskClaim.State? { decisionIndex.map { claims[$0].state } }
    var decisionDefaults: TaskDefaults? { decisionIndex.map { claims[$0].defaults } }

    /// The decision that has ended the cleanup after a cancellation or the deadline, even if it does not count.
    var cleanupEnding: TaskClaim? {
        claims.filter { $0.cleanup != nil && $0.state != .failed && !$0.isOutdated }.highest
    }

    /// The result that counts: the first one. It completes the task, whatever else was decided.
    var result: TaskResult? { resultIndex.map { results[$0] } }
    var lateResult: TaskResult? { first { $0.isLate }.map { results[$0] } }

    /// Whether it has a `result`, is `claimed`, or has a `failure`. At most one of these is true.
    var isCompleted: Bool { resultIndex != nil }
    var isClaimed: Bool { !isCompleted && decisionState == .claimed }
    var hasFailed: Bool {
        !isCompleted && (decisionState == .failed || decisionState == .expired || decisionState == .cancelled)
    }

    /// The line of the journal that counts. A task that has ended keeps the line that has led to its end. Only a
    /// result keeps a partial one, because the retry of a failure needs a line that it can replay.
    var line: JournalLine {
        guard isCompleted || hasFailed else { return journal.leadingLine }
        let whole = (result?.journal ?? failure?.journal).flatMap(journal.line(endingAt:))
        return whole ?? result?.journal.flatMap(journal.partialLine(endingAt:)) ?? journal.leadingLine
    }

    /// The results that do not count. Two nodes may also have accepted the same report, which is no conflict.
    var losingResults: [TaskResult] {
        guard results.count > 1, let result else { return [] }
        return results.filter {
            !$0.isLate && ($0.token != result.token || $0.agent != result.agent || $0.output != result.output)
        }
    }

    /// The index of the earliest such result.
    private func first(where isWanted: (TaskResult) -> Bool) -> Int? {
        results.indices.filter { isWanted(results[$0]) }.min {
            let (a, b) = (results[$0], results[$1])
            return (a.atMs, b.token, a.writer) < (b.atMs, a.token, b.writer)
        }
    }

    /// The claim under which an agent does the task. Its lease may be over, but only the coordinator ends it.
    var claimed: TaskClaim? { isClaimed ? decision : nil }

    func isHeld(by agent: Name, _ token: FencingToken) -> Bool {
        claimed.map { $0.isGranted && $0.covers(agent, token) } ?? false
    }

    /// The decision that has ended the task without a result.
    var failure: TaskClaim? { hasFailed ? decision : nil }

    /// Whether a claim did not reach its agent. It stays in its field if another coordinator has reopened the task.
    func wasReturned(_ claim: TaskClaim) -> Bool {
        // Two sides of a partition may issue the same token.
        !returned.isEmpty && claim.seat.flatMap { returned["\($0.node)/\(claim.node)"] } == claim.firstToken
    }

    /// Whether the `TaskDefaults` of an agent have made it strict.
    var hasStrictDefaults: Bool { claims.indices.contains { claims[$0].defaults.isStrict } }

    var hasEndedAttempts: Bool { !endedAttempts.isEmpty }

    var hasUsage: Bool { !usage.isEmpty }

    /// All model calls, in a fixed order. A suspended task may have some although it has no `attempts`.
    var modelCalls: [Usage] { usage.sorted { $0.key < $1.key }.flatMap(\.value) }

    /// Whether the claim with this first token has model calls. An attempt also shows those of suspended claims.
    /// The direct calls of steps are left out, because no report repeats them.
    func hasUsage(under token: FencingToken) -> Bool {
        usage.keys.contains { $0.hasPrefix("\(token.rawValue)/") && !$0.hasSuffix(TaskField.directSuffix) }
    }

    /// The model calls of the finished attempts, and of the children that restarts have deleted.
    var finishedUsage: [(agent: Name, usage: Usage, atMs: UInt64)] {
        let attempts = attempts
        var found: [(agent: Name, usage: Usage, atMs: UInt64)] = []
        // Those of children belong to the first attempt, which in an endless function may never end.
        if attempts.first?.endedMs == nil, let decision, let root = line.commits.first, root.restarts != nil {
            let inherited = usage.filter { $0.key.hasPrefix("\(FencingToken.lowest.rawValue)/") }
            found = inherited.sorted { $0.key < $1.key }.flatMap(\.value).map { (decision.agent, $0, root.atMs) }
        }
        for attempt in attempts {
            if let endedMs = attempt.endedMs { found += attempt.usage.map { (attempt.agent, $0, endedMs) } }
        }
        return found
    }

    /// All attempts, in the order in which they began.
    var attempts: [TaskAttempt] {
        // Later entries replace earlier ones: a record outranks a losing claim, and a running claim or a result
        // outranks the record of a timeout on the other side of a partition.
        var all: [TaskAttempt] = []
        for claim in claims where claim.isGranted && !wasReturned(claim) {
            var attempt = TaskAttempt(claim)
            (attempt.endedMs, attempt.error) = (claim.atMs, "another decision has superseded its claim")
            all.append(attempt)
        }
        for (_, attempt) in endedAttempts.sorted(by: { $0.key < $1.key }) { all.append(attempt) }
        if let claimed, claimed.isGranted { all.append(TaskAttempt(claimed)) }
        for result in results {
            var attempt = TaskAttempt()
            (attempt.number, attempt.agent, attempt.token) = (result.attempt, result.agent, result.token)
            (attempt.lastToken, attempt.startedMs, attempt.endedMs) = (result.token, result.startedMs, result.atMs)
            attempt.gateway = result.gateway
            all.append(attempt)
        }
        all.sort { ($0.token, $0.agent) < ($1.token, $1.agent) }
        var sorted: [TaskAttempt] = []
        for var attempt in all {
            if sorted.last?.isSame(as: attempt) == true {
                attempt.lastToken = max(attempt.lastToken, sorted.removeLast().lastToken)
            }
            sorted.append(attempt)
        }
        for (key, calls) in usage.sorted(by: { $0.key < $1.key }) where !sorted.isEmpty {
            let token = Int(key.prefix { $0 != "/" }) ?? 0
            sorted[sorted.lastIndex { $0.token.rawValue <= token } ?? 0].usage += calls
        }
        return sorted
    }

    /// The attempt for which an agent was given a token.
    func attempt(of agent: Name, _ token: FencingToken) -> TaskAttempt? {
        if usage.isEmpty, let claimed, claimed.isGranted, claimed.covers(agent, token) { return TaskAttempt(claimed) }
        return attempts.last { $0.covers(agent, token) }
    }

    func hasEnded(_ attempt: TaskAttempt) -> Bool {
        endedAttempts.values.contains { $0.isSame(as: attempt) }
            || results.contains { $0.token == attempt.token && $0.agent == attempt.agent }
    }

    mutating func set(_ claim: TaskClaim) {
        claims.removeAll { $0.node == claim.node }
        claims.insert(claim, at: claims.partitionPoint { $0.node > claim.node })
        if claims.count > 1, let retry {
            for at in claims.indices where claims[at].round < retry.round {
                if claims[at].state != .cancelled || !retry.yieldsToCancellation { claims[at].outdate() }
            }
        }
        rank()
    }

    mutating func set(_ result: TaskResult) {
        results.removeAll { $0.writer == result.writer }
        results.insert(result, at: results.partitionPoint { $0.writer > result.writer })
        rank()
    }

    /// Finds the decision and the result that count. The end of a cleanup outranks a failure on another side of a
    /// partition.
    private mutating func rank() {
        decisionIndex = claims.indices.first
        if claims.count > 1 {
            let highest = claims.highest
            let node = (highest?.state == .failed ? cleanupEnding ?? highest : highest)?.node
            decisionIndex = claims.firstIndex { $0.node == node }
        }
        resultIndex = first { !$0.isLate }
    }

    mutating func set(_ attempt: TaskAttempt, key: String) { endedAttempts[key] = attempt }
}

extension TaskRecord {
    /// Whether an agent has had the task, and may therefore see it without the grant `read task`.
    func wasGiven(to agent: Name?) -> Bool {
        guard let agent else { return false }
        return claims.contains { $0.agent == agent || $0.gateway == agent }
            || attempts.contains { $0.agent == agent || $0.gateway == agent }
    }
}
