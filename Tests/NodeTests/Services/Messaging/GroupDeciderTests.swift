import CRDT
import Gossip
import Testing

@testable import Chats
@testable import Engine
@testable import Queues
@testable import ServiceKit
@testable import SoormaMemory

private let ada = ReplicaID(0xa)
private let bob = ReplicaID(0xb)
private let cyd = ReplicaID(0xc)

private func entry(_ sequence: UInt64, of log: ReplicaID = ada) -> EntryKey { EntryKey(log: log, sequence: sequence) }
private func seat(_ node: ReplicaID, _ session: UInt64) -> ConsumerID {
    ConsumerID(node: node, session: SessionID(session))
}

/// A harness for the `GroupDecider` of one node.
private struct Deciding {
    var decider: GroupDecider
    var now = Instant(milliseconds: 1_000)
    private(set) var effects: [GroupDecider.Effect] = []

    init(
        _ me: ReplicaID, present: Set<ReplicaID>, orphans: Set<ReplicaID> = [], takeover: Takeover = .afterDead,
        majority: Bool = true
    ) {
        var options = GroupOptions(group: "g", filter: Array("{}".utf8))
        (options.ackDeadlineMs, options.maxAttempts, options.takeover) = (1_000, 3, takeover)
        let standing = ClusterView(me: me, present: present, orphans: orphans, hasMajority: majority, log: me)
        decider = GroupDecider(group: "g", options: options, view: standing)
        // The decider first scans each log that it coordinates.
        var out: [GroupDecider.Effect] = []
        decider.handle(.clusterChanged(standing), now: now, into: &out)
    }

    /// Passes inputs to the decider, lets it assign events, and returns the effects.
    @discardableResult
    mutating func feed(_ inputs: GroupDecider.Input..., unwanted: Set<Int> = []) -> [GroupDecider.Effect] {
        var out: [GroupDecider.Effect] = []
        for input in inputs { decider.handle(input, now: now, into: &out) }
        decider.handOut(now: now, isWanted: { $1.map(unwanted.contains) != true }, into: &out)
        effects += out
        return out
    }

    mutating func find(_ sequences: ClosedRange<UInt64>, of log: ReplicaID = ada) -> [GroupDecider.Effect] {
        var out: [GroupDecider.Effect] = []
        for sequence in sequences { out += feed(.found(entry(sequence, of: log), position: Int(sequence))) }
        return out
    }

    func assigned(_ list: [GroupDecider.Effect]) -> [String] {
        list.compactMap { effect in
            guard case .send(let node, .assign(let key, let attempt, let session, _)) = effect else { return nil }
            return "\(key.sequence)@\(attempt) to \(node == ada ? "ada" : "bob")/\(session.rawValue)"
        }
    }
}

@Suite("The coordinator of a queue group")
struct GroupDeciderTests {
    @Test("prefers local consumers while they have capacity, then the least loaded one")
    func fairness() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.joined(seat(bob, 1), limit: 2), .joined(seat(ada, 2), limit: 2), .joined(seat(ada, 3), limit: 1))
        let out = it.find(1...6)
        #expect(
            it.assigned(out) == ["1@1 to ada/2", "2@1 to ada/3", "3@1 to ada/2", "4@1 to bob/1", "5@1 to bob/1"])
        #expect(it.assigned(it.feed(.received(.ack(entry(2)), from: ada))) == ["6@1 to ada/3"])
        #expect(it.decider.inFlight == 5)
        #expect(it.decider.joined(ada).through == 6)
        #expect(it.decider.joined(ada).open.map(\.sequence) == [1, 3, 4, 5, 6])
    }

    @Test("starts a deadline again only for the current attempt, and only at its consumer's request")
    func renewal() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.joined(seat(bob, 1), limit: 3))
        _ = it.find(1...3)
        it.now = it.now.advanced(milliseconds: 900)
        it.feed(
            .received(.renew(entry(1), attempt: 1), from: bob), .received(.renew(entry(2), attempt: 2), from: bob),
            .received(.renew(entry(3), attempt: 1), from: ada))
        it.now = it.now.advanced(milliseconds: 900)
        #expect(it.assigned(it.feed(.tick)) == ["2@2 to bob/1", "3@2 to bob/1"])
        it.now = it.now.advanced(milliseconds: 100)
        #expect(it.assigned(it.feed(.tick)) == ["1@2 to bob/1"])
    }

    @Test("does not count a bounce as an attempt, and skips that consumer until it has capacity")
    func bounce() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.joined(seat(bob, 1), limit: 5))
        #expect(it.assigned(it.find(1...2)).count == 2)
        let none = it.feed(.received(.reject(entry(2), attempt: 1, SessionID(1), isGone: false), from: bob))
        #expect(none.isEmpty)
        #expect(it.find(3...3).isEmpty)
        #expect(it.assigned(it.feed(.received(.free(SessionID(1), room: 1), from: bob))) == ["2@1 to bob/1"])
        #expect(it.assigned(it.feed(.received(.ack(entry(1)), from: bob))) == ["3@1 to bob/1"])
        #expect(it.decider.counters.rejected == 1)
    }

    @Test("redelivers an unacknowledged event after its delay, until its attempts are exhausted")
    func deadlines() {
        var it = Deciding(ada, present: [ada])
        it.feed(.joined(seat(ada, 1), limit: 1), .found(entry(1), position: 1))
        #expect(it.decider.wake == Instant(milliseconds: 2_000))
        it.now = Instant(milliseconds: 2_000)
        #expect(it.assigned(it.feed(.tick)) == ["1@2 to ada/1"])
        #expect(it.feed(.received(.nack(entry(1), attempt: 1, delayMs: 0), from: ada)).isEmpty, "a stale nack")
        #expect(it.feed(.received(.nack(entry(1), attempt: 2, delayMs: 70), from: ada)).isEmpty)
        #expect(it.decider.wake == Instant(milliseconds: 2_070))
        it.now = Instant(milliseconds: 2_070)
        #expect(it.assigned(it.feed(.tick)) == ["1@3 to ada/1"])
        let end = it.feed(.received(.nack(entry(1), attempt: 0, delayMs: 0), from: ada))
        #expect(end == [.exhausted(entry(1), attempt: 3)])
        // The event cannot be dead-lettered at this point.
        it.feed(.received(.nack(entry(1), attempt: 0, delayMs: 1_000), from: ada))
        it.now = Instant(milliseconds: 3_070)
        #expect(it.feed(.tick) == [.exhausted(entry(1), attempt: 3)])
        it.feed(.void(entry(1)))
        #expect(it.decider.items.isEmpty)
        #expect(it.decider.isSettled(entry(1)))
    }

    @Test("reassigns the events of a departed consumer, and skips events that can no longer be delivered")
    func gone() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.joined(seat(bob, 1), limit: 9))
        _ = it.find(1...2)
        #expect(
            it.assigned(it.feed(.joined(seat(ada, 2), limit: 9), .left(seat(bob, 1)))).sorted() == [
                "1@2 to ada/2", "2@2 to ada/2",
            ])
        #expect(it.feed(.found(entry(7), position: 7), unwanted: [7]).isEmpty)
        #expect(it.decider.isSettled(entry(7)))
    }

    @Test("assigns nothing to an unreachable node, and repeats its assignments when it is reachable again")
    func reach() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.joined(seat(bob, 1), limit: 9))
        _ = it.find(1...1)
        it.feed(.linked(bob, false))
        #expect(it.find(2...2).isEmpty)
        #expect(it.assigned(it.feed(.linked(bob, true))) == ["1@1 to bob/1", "2@1 to bob/1"])
    }

    @Test(
        "takes over a replaced node's log at exactly one node, if the group allows it",
        arguments: [
            (Takeover.afterDead, true, 1), (.afterDead, false, 1), (.majorityOnly, true, 1),
            (.majorityOnly, false, 0), (.never, true, 1), (.never, false, 0),
        ])
    func takeover(policy: Takeover, majority: Bool, deciders: Int) {
        var sum = 0
        for me in [bob, cyd] {
            var it = Deciding(me, present: [bob, cyd], orphans: [ada], takeover: policy, majority: majority)
            it.feed(.joined(seat(me, 1), limit: 9))
            let out = it.find(1...1)
            sum += it.assigned(out).count
            if !out.isEmpty { #expect(it.decider.attempt(of: entry(1)) == 1_001) }
        }
        #expect(sum == deciders)
    }

    @Test("waits for a dead member of the roster if the group never takes over")
    func noTakeover() {
        for me in [bob, cyd] {
            var it = Deciding(me, present: [bob, cyd], takeover: .never)
            var view = it.decider.view
            (view.orphans, view.roster) = ([ada], [ada, bob, cyd])
            it.feed(.clusterChanged(view), .joined(seat(me, 1), limit: 9))
            let out = it.find(1...1)
            #expect(it.assigned(out).isEmpty)
        }
    }

    @Test("resumes after a takeover from the join of all nodes' progress, and keeps that until it is done")
    func records() {
        var dead = Settled()
        dead.tried(4, attempt: 2)
        dead.tried(6, attempt: 1)
        let written = [ada: dead]
        let present: Set = [bob]
        var it = Deciding(bob, present: present, orphans: [ada])
        it.feed(.joined(seat(bob, 1), limit: 9))
        #expect(it.feed(.progress(ada, written)) == [.look(entry(4))])
        #expect(it.find(1...3).isEmpty)
        #expect(it.assigned(it.find(4...4)) == ["4@1001 to bob/1"])
        #expect(it.find(5...5).isEmpty)
        #expect(it.assigned(it.find(6...7)) == ["6@1001 to bob/1", "7@1001 to bob/1"])
        #expect(it.decider.isUrgent)
        // The dead node returns with its old state. Events that were attempted here stay here; it coordinates the rest
        // again.
        it.feed(.joined(seat(bob, 1), limit: 3), .found(entry(8), position: 8))
        let back = ClusterView(me: bob, present: [ada, bob], log: bob)
        #expect(it.feed(.clusterChanged(back)).isEmpty)
        #expect(it.decider.items.keys.sorted() == [entry(4), entry(6), entry(7)])
        // It has settled one of them.
        var theirs = dead
        theirs.settle(6)
        #expect(it.feed(.progress(ada, [ada: theirs])) == [.send(bob, .revoke(entry(6), attempt: 1_001))])
        it.feed(.received(.ack(entry(4)), from: bob), .received(.ack(entry(7)), from: bob))
        theirs.merge(it.decider.mine[ada]!.untried)
        it.feed(.progress(ada, [ada: theirs]))
        #expect(it.decider.takeProgress().map(\.progress) == [nil], "said by the writer of the log, too")
    }

    @Test("stops when another coordinator has a higher takeover count")
    func stops() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.joined(seat(ada, 1), limit: 9))
        _ = it.find(1...2)
        var theirs = Settled()
        theirs.tried(1, attempt: 1_001)
        #expect(it.feed(.progress(ada, [bob: theirs])) == [.send(ada, .revoke(entry(1), attempt: 1))])
        #expect(it.decider.items.keys.sorted() == [entry(2)])
        #expect(!it.decider.isSettled(entry(1)))
        // The node takes over once the other is dead.
        #expect(it.feed(.clusterChanged(ClusterView(me: ada, present: [ada], log: ada))) == [.look(entry(1))])
        #expect(it.assigned(it.feed(.found(entry(1), position: 1))) == ["1@2001 to ada/1"])
    }

    @Test(
        "members that take over at once never use the same attempt", arguments: [0, 3, 1_001, 2_003, 7_001] as [UInt32])
    func takeoverAttempts(known: UInt32) {
        let bases = [ada, bob, cyd].map { me in
            var it = Deciding(me, present: [me])
            it.feed(.clusterChanged(ClusterView(me: me, present: [me], log: me, roster: [ada, bob, cyd])))
            return it.decider.takeoverBase(of: ada, after: known)
        }
        #expect(bases.sorted() == (1...3).map { (known / 1_000 + $0) * 1_000 })
    }

    @Test("raises the next attempt above that of another coordinator in a nack")
    func raisedAttempt() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.joined(seat(bob, 1), limit: 9))
        _ = it.find(1...1)
        let effects = it.feed(.received(.nack(entry(1), attempt: 2_001, delayMs: 0), from: bob))
        #expect(it.assigned(effects) == ["1@3001 to bob/1"])
    }

    @Test("removes its progress record at only one of two nodes with equal progress")
    func equalRecords() {
        var done = Settled()
        done.pass(5)
        let kept = [(bob, cyd), (cyd, bob)].filter { me, other in
            var it = Deciding(me, present: [ada, bob, cyd])
            it.feed(.progress(ada, [me: done, other: done]))
            return !it.decider.takeProgress().contains { $0.progress == nil }
        }
        #expect(kept.count == 1)
    }

    @Test("does not settle an entry that joins the group late because a later one was found first")
    func earlierCreation() {
        var it = Deciding(ada, present: [ada])
        it.decider.creatorVectors = [VersionVector([ada: 5])]
        _ = it.find(9...9)
        it.decider.creatorVectors.append(VersionVector())
        it.decider.startOver()
        it.feed(.joined(seat(ada, 1), limit: 9))
        #expect(it.assigned(it.find(3...3) + it.find(9...9)) == ["3@1 to ada/1", "9@1 to ada/1"])
    }

    @Test("keeps the order of a log that it has coordinated before")
    func secondTakeover() {
        var it = Deciding(ada, present: [ada], orphans: [bob])
        let alone = it.decider.view
        it.feed(.joined(seat(ada, 1), limit: 1), .found(entry(1), position: 1))
        it.feed(
            .found(entry(5, of: bob), position: 2), .found(entry(2), position: 3),
            .found(entry(6, of: bob), position: 4))
        it.feed(.clusterChanged(ClusterView(me: ada, present: [ada, bob], orphans: [], hasMajority: true, log: ada)))
        it.feed(.clusterChanged(alone), .found(entry(5, of: bob), position: 2), .found(entry(6, of: bob), position: 4))
        it.feed(.joined(seat(ada, 1), limit: 9))
        #expect(it.decider.joined(bob).open.map(\.sequence) == [5, 6])
    }

    @Test("scans its own log again after it was impaired, even without progress there")
    func impaired() {
        var it = Deciding(ada, present: [ada, bob])
        it.feed(.clusterChanged(ClusterView(me: ada, present: [bob], orphans: [], hasMajority: true, log: ada)))
        let out = it.feed(
            .clusterChanged(ClusterView(me: ada, present: [ada, bob], orphans: [], hasMajority: true, log: ada)))
        #expect(out.contains { if case .look(entry(1)) = $0 { true } else { false } })
    }

    @Test("holds a limited window of waiting events")
    func window() {
        var it = Deciding(ada, present: [ada])
        _ = it.find(1...UInt64(GroupDecider.window))
        #expect(!it.decider.hasCapacity)
        #expect(it.decider.freshCount == GroupDecider.window)
        it.feed(.joined(seat(ada, 1), limit: 1))
        #expect(it.decider.hasCapacity)
        for sequence in 1..<500 { it.decider.remove(entry(UInt64(sequence))) }
        #expect(it.decider.items.keys.allSatisfy { $0.sequence >= 500 })
        #expect(it.decider.freshCount == it.decider.items.count { !$0.value.wasTried })
    }

    @Test("encodes and decodes its messages, and refuses hostile bytes")
    func frames() throws {
        let key = EntryKey(log: ReplicaID(.max), sequence: 1 << 40)
        let messages: [GroupMessage] = [
            .assign(key, attempt: 5_001, SessionID(.max), deadlineMs: 86_400_000), .free(SessionID(3), room: 16),
            .reject(key, attempt: 1, SessionID(1), isGone: true), .ack(entry(1)),
            .nack(key, attempt: 0, delayMs: 0), .revoke(key, attempt: 1), .missing(key),
            .unreadable(key, attempt: 1, SessionID(7)), .renew(key, attempt: 3),
            .page(BacklogPage(.failure), filter: 7),
        ]
        var bytes: [UInt8] = []
        for message in messages { message.encode("g", into: &bytes) }
        var cursor = ByteCursor(bytes.span.bytes)
        for message in messages { #expect(try GroupMessage.next(&cursor, bytes.span.bytes).1 == message) }
        #expect(cursor.remaining == 0)
        for message in messages {
            var one: [UInt8] = []
            message.encode("g", into: &one)
            for end in 0..<one.count {
                #expect(throws: DecodeError.self) {
                    let cut = Array(one[..<end])
                    var cursor = ByteCursor(cut.span.bytes)
                    _ = try GroupMessage.next(&cursor, cut.span.bytes)
                }
            }
        }
        let hostile: [[UInt8]] = [
            [1, 0x67, 9] + [UInt8](repeating: 1, count: 20), [0xff, 0x7f], [1, 0x67, 3, 1, 0xff, 0xff, 0x7f],
        ]
        for bad in hostile {
            #expect(throws: DecodeError.self) {
                var cursor = ByteCursor(bad.span.bytes)
                _ = try GroupMessage.next(&cursor, bad.span.bytes)
            }
        }
    }
}
