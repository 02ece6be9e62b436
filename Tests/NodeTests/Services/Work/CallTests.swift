import CRDT
import Testing

@testable import Engine
@testable import JSON
@testable import ServiceKit
@testable import Work

@Suite("Calls")
struct CallTests {
    private static func stamp(_ time: Int) -> HybridTimestamp {
        HybridTimestamp(time: UInt64(time), replica: ReplicaID(1))
    }

    private func line(_ entries: JournalEntry...) -> JournalLine {
        JournalLine([
            JournalCommit.appending(entries, to: JournalLine(), token: .lowest, isStrict: false, atMs: 0).commit
        ])
    }

    private func call(isDetached: Bool = false, isShielded: Bool = false) -> JournalEntry {
        var entry = JournalEntry("c", .call, .open)
        (entry.child, entry.isDetached, entry.isShielded) = ("child", isDetached, isShielded)
        return entry
    }

    private func restarted(_ old: JournalLine, isRunning: Bool = true) -> JournalLine {
        var entry = JournalEntry("restart", .restart, .completed)
        entry.carryOver(from: old) { _ in isRunning }
        return line(entry)
    }

    private func stages(needing child: Name = "child", _ line: JournalLine) -> [CallerStage] {
        [CallerStage.running, .cleaningUp, .completed, .stopped].filter {
            CallingTask(line: line, stage: $0, created: Self.stamp(0), basis: .start).needs(child, CallLink(name: "c"))
        }
    }

    @Test("A child is needed while its call is on the line, and longer if that is shielded or detached")
    func need() {
        #expect(stages(line(call())) == [.running])
        #expect(stages(line(call(isShielded: true))) == [.running, .cleaningUp])
        #expect(stages(line(call(isDetached: true))) == [.running, .completed])
        #expect(stages(needing: "child of another line", line(call())).isEmpty)
        for status in [JournalEntry.Status.abandoned, .cancelled, .failed, .reset] {
            #expect(stages(line(call(isDetached: true), JournalEntry("c", .call, status))).isEmpty)
        }
    }

    @Test("Restarts remember a detached child until it ends")
    func survivors() {
        let once = restarted(line(call(isDetached: true)))
        #expect(stages(restarted(once)) == [.running, .completed])
        #expect(stages(restarted(once, isRunning: false)).isEmpty)
        #expect(stages(restarted(line(call()))).isEmpty)
    }

    private func event(_ time: Int, on topic: Name, isCorrelated: Bool = true) -> EventMark {
        var mark = EventMark(id: "e\(time)", topic: topic, stamp: Self.stamp(time))
        mark.isCorrelated = isCorrelated
        return mark
    }

    /// Restarts after every 1,000 received events, and returns the test for an event that a wait then skips.
    private func skipped(after received: [EventMark]) -> (EventMark) -> Bool {
        var kept: [EventMark] = []
        for first in stride(from: 0, to: received.count, by: 1_000) {
            kept = EventMark.compact(kept + received[first...].prefix(1_000))
        }
        let floors = kept.filter(\.isFloor)
        let known = Set(kept.flatMap(\.fingerprints) + kept.compactMap(\.id).map(EventMark.fingerprint))
        #expect(floors.count <= EventMark.maximumTopics + 1)
        #expect(known.count <= EventMark.maximumIDs + EventMark.maximumFingerprints)
        return { event in
            known.contains(EventMark.fingerprint(of: event.id ?? ""))
                || floors.contains { ($0.topic == nil || $0.topic == event.topic) && event.stamp <= $0.stamp }
        }
    }

    @Test("A busy topic does not hide the unreceived events of another one", arguments: [false, true])
    func busyTopic(isCorrelated: Bool) {
        let ticks = (2..<10_000).map { event($0, on: "ticks", isCorrelated: isCorrelated) }
        let received = [event(1, on: "payments")] + ticks
        let isSkipped = skipped(after: received)
        #expect(received.filter { !isSkipped($0) }.isEmpty)
        #expect(!isSkipped(event(0, on: "payments")))
    }

    @Test("Thousands of correlation ids or topics hide no unreceived event", arguments: [false, true])
    func manyWaits(isCorrelated: Bool) {
        let all = (0..<8_000).map { event($0, on: isCorrelated ? "t" : "t\($0)", isCorrelated: isCorrelated) }
        let isSkipped = skipped(after: all.dropFirst().reversed())
        #expect(all.filter { !isSkipped($0) } == [all[0]])
    }
}
