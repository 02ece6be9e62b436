import CRDT
import Testing

@testable import Engine
@testable import JSON
@testable import Kit
@testable import Tasks
@testable import Workflows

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

    @Test("A busy topic does not hide the unreceived events of waits with a correlation id")
    func correlatedMarks() {
        var payment = EventMark(id: "paid", topic: "payments", stamp: Self.stamp(1))
        payment.isCorrelated = true
        let ticks = (2..<600).map { EventMark(id: "e\($0)", topic: "ticks", stamp: Self.stamp($0)) }
        #expect(EventMark.compact([payment] + ticks).filter { $0.topic == "payments" } == [payment])
    }

    @Test("Compacted marks are limited, cover all received events, and spare other topics", arguments: [1, 64, 500])
    func marks(topics: Int) {
        let all = (0..<600).map { EventMark(id: "e\($0)", topic: "t\($0 % topics)", stamp: Self.stamp($0 * 7 % 600)) }
        var kept: [EventMark] = []
        for first in stride(from: 0, to: 600, by: 100) { kept = EventMark.compact(kept + all[first..<first + 100]) }
        let floors = kept.filter { $0.id == nil }
        func isCovered(_ event: EventMark) -> Bool {
            kept.contains(event)
                || floors.contains { ($0.topic == nil || $0.topic == event.topic) && event.stamp <= $0.stamp }
        }
        #expect(kept.count <= EventMark.maximumIDs + EventMark.maximumFloors + 1)
        #expect(all.filter { !isCovered($0) }.isEmpty)
        #expect(
            isCovered(EventMark(id: "new", topic: "other", stamp: Self.stamp(0))) == (topics > EventMark.maximumFloors))
    }
}
