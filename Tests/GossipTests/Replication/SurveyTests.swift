import CRDT
import Testing

@testable import Gossip

struct SurveyTests {
    @Test("Responses to the surveys of an earlier log do not count for the new log", arguments: [false, true])
    func newLog(isResponseLate: Bool) {
        let (peer, now) = (ReplicaID(2), Instant(microseconds: 0))
        let heads = VersionVector([peer: 1])
        let log = ReplicatedLog(me: ReplicaID(1), retention: .init())
        var replication = Replication(log: log, settings: .init(), profile: .lan, now: now)
        replication.survey.lastWrite = 1
        replication.survey.didWrite(200, time: 10, [peer], log: log)
        // A response can arrive after its round was discarded.
        if isResponseLate { replication.survey.reset() }
        replication.survey.recordResponses(200, heads)

        replication.beginLog(ReplicaID(3))
        replication.survey.didWrite(1, time: 20, [peer], log: log)
        let unanswered = replication.survey.next([peer], spacingMs: 0, now: now)
        #expect(unanswered?.sequence == 0)

        replication.survey.recordResponses(1, heads)
        let answered = replication.survey.next([peer], spacingMs: 0, now: now)
        #expect(answered?.sequence == 1)
    }

    @Test("Only a survey of the whole roster after a member's end shows that no peer has further entries of it")
    func formerMember() {
        let (former, log) = (ReplicaID(2), ReplicatedLog(me: ReplicaID(1), retention: .init()))
        var replication = Replication(log: log, settings: .init(), profile: .lan, now: Instant(microseconds: 0))
        func isSurveyed(through time: UInt64, isPartial: Bool = false, removedAt: UInt64 = 0) -> Bool {
            var result = Survey.Result(time: time, sequence: 1)
            result.isPartial = isPartial
            replication.survey.settle(result)
            return replication.isSurveyed(afterEndOf: former, removedAt: removedAt)
        }
        replication.write(own: .retirement, time: 20, body: Retirement.body(former, last: 1))
        let results = [
            isSurveyed(through: 10), isSurveyed(through: 30, isPartial: true), isSurveyed(through: 40, removedAt: 50),
            isSurveyed(through: 50, removedAt: 50),
        ]
        #expect(results == [false, false, false, true])
    }

    @Test("An end that a node learns from a snapshot needs a later survey too")
    func formerMemberInSnapshot() throws {
        func node(_ id: UInt64) -> Replication {
            let log = ReplicatedLog(me: ReplicaID(id), retention: .init())
            return Replication(log: log, settings: .init(), profile: .lan, now: Instant(microseconds: 0))
        }
        let former = ReplicaID(2)
        var (sender, receiver) = (node(1), node(3))
        sender.write(own: .retirement, time: 20, body: Retirement.body(former, last: 1))
        try receiver.cover(sender.log.heads)
        let results = [10, 20].map { (time: UInt64) in
            receiver.survey.settle(Survey.Result(time: time, sequence: 1))
            return receiver.isSurveyed(afterEndOf: former, removedAt: 0)
        }
        #expect(results == [false, true])
    }
}
