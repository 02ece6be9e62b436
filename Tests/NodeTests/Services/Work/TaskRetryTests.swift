import Testing

@testable import CRDT
@testable import Engine
@testable import JSON
@testable import ServiceKit
@testable import Work

private let ada = ReplicaID(0xa), bob = ReplicaID(0xb)

extension TaskState {
    fileprivate init(isStrict: Bool) throws {
        let terms = try TaskTerms(json: ["description": "d", "max_attempts": .number(2), "strict": .bool(isStrict)])
        self.init(terms, created: HybridTimestamp(milliseconds: 1_000, replica: ada))
    }

    fileprivate mutating func decide(at node: ReplicaID, _ inputs: TaskDecider.Input...) throws {
        let majority = Majority(reachable: 2, needed: 2)
        let cluster = ClusterView(me: node, decides: true, present: [ada, bob], majority: majority, nowMs: 1_000)
        var (decider, effects) = (TaskDecider(self, cluster), [TaskDecider.Effect]())
        for input in inputs { try decider.handle(input, into: &effects) }
        self = decider.state
    }

    fileprivate mutating func failAttempt(at node: ReplicaID, mayRetry: Bool) throws {
        try decide(at: node, .claim("x", leaseMs: nil), .confirm)
        var report = FailureReport(reason: "down")
        report.mayRetry = mayRetry
        let token = try #require(claimed?.token)
        try decide(at: node, .fail("x", token, report))
    }
}

@Suite("Retries and forks")
struct TaskRetryTests {
    @Test("A retry outranks the final failure at another node, and has all attempts again", arguments: [false, true])
    func otherNode(isStrict: Bool) throws {
        var task = try TaskState(isStrict: isStrict)
        try task.failAttempt(at: ada, mayRetry: false)
        #expect(task.status == .failed)
        try task.decide(at: bob, .retry)
        try task.failAttempt(at: bob, mayRetry: true)
        #expect(task.status == .waiting && task.attempts == 2)
    }

    @Test("A concurrent retry does not end the attempt of the other side, in either order")
    func bothSides() throws {
        var left = try TaskState(isStrict: false)
        try left.failAttempt(at: ada, mayRetry: false)
        var right = left
        try left.decide(at: ada, .retry, .claim("y", leaseMs: nil))
        try right.decide(at: bob, .retry)
        left.record.set(right.claims[1])
        right.record.set(left.claims[0])
        #expect([left, right].allSatisfy { $0.claimed?.agent == "y" && $0.record.round == 1 })
    }

    @Test("A cancellation outranks a retry on the other side, in either order")
    func concurrentCancellation() throws {
        var left = try TaskState(isStrict: false)
        var right = left
        try left.failAttempt(at: ada, mayRetry: false)
        try left.decide(at: ada, .retry, .claim("y", leaseMs: nil))
        try right.decide(at: bob, .cancel(by: "boss"))
        left.record.set(right.claims[0])
        right.record.set(left.claims[0])
        #expect(left.status == .cancelled && right.status == .cancelled)
    }

    @Test("A fork copies the outcomes that preceded its operation and still hold, in the order of their ends")
    func forkedOutcomes() {
        let history: [(Name, JournalEntry.Status)] = [
            ("slow", .open), ("late", .open), ("retried", .failed), ("fast", .completed), ("slow", .completed),
            ("from", .open), ("late", .completed), ("retried", .reset), ("retried", .failed),
        ]
        let entries = history.map { JournalEntry($0.0, .call, $0.1) }
        let commits = JournalLine().commits(adding: entries, token: .lowest, isStrict: false, atMs: 0)
        let line = JournalLine(commits.map(\.commit))
        let copied = line.entriesToFork(before: line.operations["from"])
        #expect(copied.map(\.name) == ["fast", "slow", "late", "retried"])
        #expect(copied.map(\.status) == [.completed, .completed, .reset, .reset])
    }
}
