import CRDT
import Gossip
import Testing

@testable import Chats
@testable import Engine
@testable import JSON
@testable import Queues
@testable import SoormaMemory

@Suite("The consumers' side of a queue group")
struct GroupHostTests {
    private let ada = ReplicaID(0xa)
    private let bob = ReplicaID(0xb)
    private let one = SessionID(1)
    private func entry(_ sequence: UInt64) -> EntryKey { EntryKey(log: ReplicaID(0xa), sequence: sequence) }
    private func event(_ number: UInt64) -> UUID { UUID(high: 1, low: number) }

    private func feed(
        _ host: inout LocalConsumers, _ body: (inout LocalConsumers, inout [LocalConsumers.Effect]) -> Void
    ) -> [LocalConsumers.Effect] {
        var out: [LocalConsumers.Effect] = []
        body(&host, &out)
        return out
    }

    private func assign(
        _ host: inout LocalConsumers, _ sequence: UInt64, attempt: UInt32 = 1, by node: ReplicaID, atMs: UInt64 = 0
    ) -> [LocalConsumers.Effect] {
        feed(&host) {
            $0.assign(
                entry(sequence), attempt: attempt, to: one, deadlineMs: 100, by: node,
                now: Instant(milliseconds: atMs), into: &$1)
        }
    }

    @Test("bounces events that do not fit, and notifies waiting coordinators when there is capacity")
    func room() {
        var host = LocalConsumers()
        #expect(assign(&host, 1, by: ada) == [.send(ada, .reject(entry(1), attempt: 1, one, isGone: true))])
        _ = feed(&host) { $0.open(one, limit: 2, .byClient, into: &$1) }
        #expect(assign(&host, 1, by: ada) == [.deliver(entry(1))])
        #expect(assign(&host, 2, by: ada) == [.deliver(entry(2))])
        for node in [bob, ada] {
            #expect(assign(&host, 3, by: node) == [.send(node, .reject(entry(3), attempt: 1, one, isGone: false))])
        }
        let done = feed(&host) { _ = $0.ack(entry(1), into: &$1) }
        #expect(done == [.send(bob, .free(one, room: 1)), .send(ada, .ack(entry(1)))])
        #expect(feed(&host) { $0.revoke(entry(2), attempt: 1, into: &$1) } == [.send(ada, .free(one, room: 2))])
        // Both may have thought that there is less room than there is.
        #expect(host.consumers[one]?.inFlight == 0)
    }

    @Test("remembers acknowledgements, and repeats them to a coordinator that asks or takes over")
    func recent() {
        var host = LocalConsumers()
        _ = feed(&host) { $0.open(one, limit: 9, .byClient, into: &$1) }
        _ = assign(&host, 1, by: ada)
        _ = feed(&host) { _ = $0.ack(entry(1), into: &$1) }
        #expect(assign(&host, 1, attempt: 1_001, by: bob) == [.send(bob, .ack(entry(1)))])
        #expect(feed(&host) { $0.linked(ada, into: &$1) } == [.send(ada, .ack(entry(1)))])
        #expect(feed(&host) { $0.lost([ada], [bob], into: &$1) } == [.send(bob, .ack(entry(1)))])
        #expect(feed(&host) { $0.lost([bob], [ada], into: &$1) }.isEmpty)
        for sequence in 2...5_000 as ClosedRange<UInt64> { host.remember(entry(sequence), coordinator: ada) }
        #expect(host.recent.count < LocalConsumers.maximumRecent + 256)
    }

    @Test("gives a consumer an event once, even if its coordinator changes")
    func adopted() {
        var host = LocalConsumers()
        _ = feed(&host) { $0.open(one, limit: 1, .byClient, into: &$1) }
        _ = assign(&host, 1, by: ada)
        #expect(assign(&host, 1, by: ada).isEmpty)
        #expect(assign(&host, 1, attempt: 1_001, by: bob).isEmpty)
        #expect(feed(&host) { $0.revoke(entry(1), attempt: 1, into: &$1) }.isEmpty, "an old word")
        #expect(
            feed(&host) { _ = $0.nack(entry(1), delayMs: 5, into: &$1) } == [
                .send(bob, .nack(entry(1), attempt: 1_001, delayMs: 5))
            ])
        #expect(host.consumers[one]?.inFlight == 0)
    }

    @Test(
        "refuses an attempt that a local consumer has failed, and any lower one",
        arguments: [1_001, 2_001] as [UInt32])
    func repeatedAttempt(attempt: UInt32) {
        var host = LocalConsumers()
        _ = feed(&host) { $0.open(one, limit: 1, .byClient, into: &$1) }
        _ = assign(&host, 1, attempt: 2_001, by: ada)
        _ = feed(&host) { $0.sent(entry(1), EventKey(event(1), .bus, "t"), into: &$1) }
        _ = feed(&host) { _ = $0.nack(entry(1), delayMs: 0, into: &$1) }
        #expect(
            assign(&host, 1, attempt: attempt, by: bob) == [.send(bob, .nack(entry(1), attempt: 2_001, delayMs: 0))])
        #expect(assign(&host, 1, attempt: 2_002, by: ada) == [.deliver(entry(1))])
    }

    @Test("releases a delivery when its deadline passes")
    func expiry() {
        var host = LocalConsumers()
        _ = feed(&host) { $0.open(one, limit: 1, .byClient, into: &$1) }
        _ = assign(&host, 1, by: ada)
        #expect(host.wake == Instant(milliseconds: 100))
        _ = feed(&host) { $0.expire(now: Instant(milliseconds: 99), into: &$1) }
        #expect(host.deliveries.count == 1)
        _ = feed(&host) { $0.expire(now: Instant(milliseconds: 100), into: &$1) }
        #expect(host.deliveries.isEmpty)
        #expect(host.wake == nil)
        #expect(assign(&host, 2, by: ada, atMs: 100) == [.deliver(entry(2))])
    }

    @Test("acknowledges a stream's events once they have left the process, but none sent after the check began")
    func automatic() {
        var host = LocalConsumers()
        _ = feed(&host) { $0.open(one, limit: 9, .onceSent, into: &$1) }
        for number in 1...3 as ClosedRange<UInt64> { _ = assign(&host, number, by: ada) }
        #expect(feed(&host) { $0.sent(entry(1), EventKey(event(1), .bus, "t"), into: &$1) } == [.notify(one)])
        #expect(feed(&host) { $0.sent(entry(2), EventKey(event(2), .bus, "t"), into: &$1) }.isEmpty)
        #expect(feed(&host) { $0.emptied(one, into: &$1) } == [.notify(one), .send(ada, .ack(entry(1)))])
        #expect(feed(&host) { $0.emptied(one, into: &$1) } == [.send(ada, .ack(entry(2)))])
        #expect(feed(&host) { $0.emptied(one, into: &$1) }.isEmpty)
        #expect(host.deliveries.keys.sorted() == [entry(3)])
    }
}
