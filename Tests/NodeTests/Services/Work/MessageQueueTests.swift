import CRDT
import Testing

@testable import JSON
@testable import ServiceKit
@testable import Work

@Suite("Messages for tasks")
struct MessageQueueTests {
    private var queue = MessageQueue()

    private func message(_ number: UInt64, topic: Name? = nil, step: Name? = nil) -> WorkMessage {
        var message = WorkMessage()
        (message.id, message.topic, message.step, message.sentMs) = (Name("m\(number)"), topic, step, number)
        message.stamp = HybridTimestamp(time: number, replica: ReplicaID(1))
        return message
    }

    private func appending(_ entry: JournalEntry, to line: JournalLine = JournalLine()) -> JournalLine {
        JournalLine(
            line.commits + [JournalCommit.appending([entry], to: line, token: .lowest, isStrict: false, atMs: 0).commit]
        )
    }

    private func receiving(_ number: UInt64, after line: JournalLine = JournalLine()) -> JournalLine {
        var entry = JournalEntry(Name("receive#\(number)"), .receive, .completed)
        entry.consumed = [message(number).key]
        return appending(entry, to: line)
    }

    private func next(topic: Name? = nil, step: Name? = nil, timeoutMs: UInt64? = nil) -> String? {
        var entry = JournalEntry("receive", .receive, .open)
        (entry.topic, entry.timeoutMs) = (topic, timeoutMs)
        return queue.next(for: appending(entry).openWaits[0], of: step) { _ in false }?.id.text
    }

    @Test("A receive takes the oldest message of its topic and step that was sent in time")
    mutating func choice() {
        for added in [message(4), message(3), message(2, topic: "stop"), message(1, step: "a")] { queue.add(added) }
        #expect(
            [next(step: "a"), next(step: "b"), next(topic: "stop"), next(topic: "other")] == ["m1", "m3", "m2", nil])
        #expect([next(timeoutMs: 3), next(timeoutMs: 2)] == ["m3", nil])
    }

    @Test("An abandoned receive and an abandoned line release their messages")
    mutating func release() {
        for number: UInt64 in 1...2 { queue.add(message(number)) }
        let both = receiving(2, after: receiving(1))
        queue.follow(both, of: nil)
        #expect(next() == nil)
        queue.follow(appending(JournalEntry("receive#1", .receive, .abandoned), to: both), of: nil)
        #expect(queue.unread == [message(1)])
        queue.follow(receiving(1), of: nil)
        #expect(queue.unread == [message(2)])
    }

    @Test("A restart retains its messages for a line that may win, until all members have it")
    mutating func retention() {
        for number: UInt64 in 1...2 { queue.add(message(number)) }
        let now = message(9).stamp
        var restart = JournalEntry("restart", .restart, .completed)
        restart.messages = queue.messagesToRetain(after: receiving(1), at: now) { _ in true }
        let line = receiving(2, after: appending(restart))
        queue.follow(line, of: nil)
        #expect(next() == nil)
        queue.follow(receiving(2), of: nil)
        #expect(queue.unread == [message(1)])
        let apart = queue.messagesToRetain(after: line, at: now) { _ in false }
        let settled = queue.messagesToRetain(after: line, at: now) { _ in true }
        #expect(apart.map(\.key) == [message(1).key, message(2).key])
        #expect(settled.map(\.key) == [message(2).key])
    }

    @Test("Deleted messages leave the latest tombstones, and one for each message that has moved to a blob")
    mutating func deletion() {
        for number: UInt64 in 1...300 { queue.add(message(number)) }
        let changes = queue.changes(deleting: Set(queue.unread.map(\.key)), under: "") { $0 != "message//m1" }
        var tombstones: [String] = []
        for case .set(let field, _) in changes { tombstones.append(field) }
        let expected: [Int] = [1] + Array(45...300)
        #expect(tombstones == expected.map { "received/message//m\($0)" })
        #expect(changes.count - tombstones.count == 299)
    }

    @Test("A message that two steps have received during a partition is unread only if both release it")
    mutating func twoReceivers() {
        queue.add(message(1))
        for step: Name in ["a", "b"] { queue.follow(receiving(1), of: step) }
        queue.follow(JournalLine(), of: "a")
        #expect(next() == nil)
        queue.follow(JournalLine(), of: "b")
        #expect(next() == "m1")
    }
}
