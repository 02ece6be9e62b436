import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON

@Suite("The feed of signals")
struct SignalFeedTests {
    private let ada = SessionID(1), bob = SessionID(2)
    private let meter = Meter()
    private var feed = SignalFeed(), sessions = Sessions(), effects: [Effect] = []
    private var now = Instant(milliseconds: 0)

    private mutating func watch(_ scope: String?, by session: SessionID) throws {
        sessions.open(session, .webSocket, agent: nil, by: .node, into: &effects)
        try feed.watch([try Filter(scope: scope, topic: nil)], by: session)
    }

    private func key(_ scope: String, _ pattern: String) -> SignalFeed.Key {
        SignalFeed.Key(scope: Array(scope.utf8), pattern: Array(pattern.utf8))
    }

    private mutating func change(_ scope: String, _ pattern: String) {
        let (scope, pattern) = (Array(scope.utf8), Array(pattern.utf8))
        feed.noteChange(scope: scope.span.bytes, pattern: pattern.span.bytes)
    }

    /// The steps of one iteration of the event loop.
    private mutating func turn() -> [SignalFeed.Step] {
        now = now.advanced(milliseconds: 1)
        var steps: [SignalFeed.Step] = []
        while let step = feed.next(sessions, now: now, meter) { steps.append(step) }
        return steps
    }

    @Test("sends each watcher the changes in its scopes, and keeps none without watchers")
    mutating func scopes() throws {
        change("ui.x", "early")
        #expect(!feed.hasWork)
        try watch("ui.>", by: ada)
        try watch(nil, by: bob)
        change("ui.x", "p")
        change("db", "p")
        let steps = turn()
        #expect(steps == [.send([key("ui.x", "p")], to: ada), .send([key("db", "p"), key("ui.x", "p")], to: bob)])
    }

    @Test("coalesces changes until the watcher has read its last batch")
    mutating func coalescing() throws {
        try watch(nil, by: ada)
        var steps: [SignalFeed.Step] = []
        for _ in 0..<5 {
            change("ui", "p")
            steps += turn()
        }
        #expect(steps.count == 1)
        feed.drained(ada)
        steps = turn()
        #expect(steps == [.send([key("ui", "p")], to: ada)])
    }

    @Test("withholds a pending change from a watcher that has lost its grant")
    mutating func grants() throws {
        try watch(nil, by: ada)
        for pattern in ["sent", "pending"] {
            change("ui", pattern)
            _ = turn()
        }
        sessions.setCaller(ada, .nobody, into: &effects)
        feed.drained(ada)
        let steps = turn()
        #expect(steps == [.send([], to: ada)])
    }

    @Test("spreads many changes over several turns, and gives up a watcher that does not read")
    mutating func overrun() throws {
        try watch(nil, by: ada)
        for number in 0...SignalFeed.batchSize + SignalFeed.maximumPending { change("ui", "\(number)") }
        var steps = turn()
        #expect(feed.hasWork)
        while feed.hasWork { steps += turn() }
        #expect(steps.count == 2 && steps.last == .overran(ada))
        change("ui", "late")
        #expect(!feed.hasWork)
    }

    @Test("refuses a filter on anything but the scope")
    func filters() throws {
        var feed = SignalFeed()
        let filter = try Filter(scope: nil, topic: "jobs")
        #expect(throws: NodeError.self) { try feed.watch([filter], by: ada) }
    }
}
