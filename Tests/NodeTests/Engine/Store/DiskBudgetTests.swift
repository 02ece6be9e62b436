import Gossip
import Testing

@testable import Engine

@Suite("The disk budget")
struct DiskBudgetTests {
    private static let limits = (log: 1 << 30, archive: 50 << 30)

    /// A disk of 100 GiB with a complete reserve, unless that is given.
    private func budget(
        free: Int, reserved: Int = 16 << 20, _ usage: DiskBudget.Usage = .init(), previous: DiskBudget.Level = .ample
    ) -> DiskBudget {
        let space = DiskSpace(capacity: 100 << 30, freeBytes: free, reservedBytes: reserved)
        return DiskBudget(space, usage, limits: Self.limits, previous: previous)
    }

    @Test("An empty disk keeps the configured limits")
    func ample() {
        let budget = budget(free: 99 << 30)
        #expect((budget.logBytes, budget.archiveBytes) == Self.limits)
        #expect(budget.level == .ample && budget.protectedBytes == 0)
    }

    @Test("History is at its floor before a client is refused, and peers are paused last")
    func order() {
        let usage = DiskBudget.Usage(log: 64 << 20, snapshot: 100 << 20)
        let short = budget(free: 200 << 20, usage)
        #expect(short.level == .ample && short.archiveBytes == 0)
        #expect(short.logBytes == 64 << 20 && short.protectedBytes == 256 << 20)
        #expect(budget(free: 115 << 20, usage).level == .full)
        #expect(budget(free: 0, usage).level == .full)
        #expect(budget(free: 0, reserved: 9 << 20, usage).level == .exhausted)
    }

    @Test("A full node needs more space to accept writes again than it needed to continue")
    func hysteresis() {
        #expect(budget(free: 17 << 20).level == .ample)
        #expect(budget(free: 17 << 20, previous: .full).level == .full)
        #expect(budget(free: 21 << 20, previous: .full).level == .ample)
    }

    @Test(
        "The space that was freed for a snapshot goes to nothing else", arguments: [DiskBudget.Level.full, .exhausted])
    func saving(previous: DiskBudget.Level) {
        #expect(budget(free: 1 << 30, .init(isSaving: true), previous: previous).level == previous)
        #expect(budget(free: 1 << 30, previous: previous).level == .ample)
    }

    @Test("After a peer's snapshot did not fit, the disk stays full until it has more room or a pause is over")
    func unfitSnapshot() {
        let unfit = UnfitSnapshot(receivedBytes: 10 << 30, now: Instant(milliseconds: 0))
        func level(free: Int, second: UInt64) -> DiskBudget.Level {
            budget(free: free, .init(unfitSnapshot: unfit.bytes(at: Instant(milliseconds: second * 1_000)))).level
        }
        #expect(level(free: 10 << 30, second: 1) == .exhausted)
        #expect(level(free: 15 << 30, second: 1) == .ample)
        #expect(level(free: 10 << 30, second: 30) == .ample)
    }

    @Test("A drop is reported for an hour, but only if the disk has caused it")
    func shortening() {
        var shortening = HistoryShortening()
        func limit(dropped: Int, loweredLimit: Int?, minute: UInt64) -> Int? {
            shortening.note(dropped: dropped, loweredLimit: loweredLimit, now: Instant(milliseconds: minute * 60_000))
            return shortening.recent?.limitBytes
        }
        #expect(limit(dropped: 5, loweredLimit: nil, minute: 0) == nil)
        #expect(limit(dropped: 5, loweredLimit: 100, minute: 1) == nil)
        #expect(limit(dropped: 6, loweredLimit: 100, minute: 2) == 100)
        #expect(limit(dropped: 9, loweredLimit: nil, minute: 61) == 100)
        #expect(limit(dropped: 9, loweredLimit: 100, minute: 62) == nil)
    }

    @Test("Dropping history does not lower its limit further")
    func fixedPoint() {
        let before = budget(free: 1 << 30, .init(archive: 9 << 30))
        let dropped = (9 << 30) - before.archiveBytes
        #expect(dropped > 1 << 30)
        #expect(
            budget(free: (1 << 30) + dropped, .init(archive: before.archiveBytes)).archiveBytes == before.archiveBytes)
    }

    @Test("A node that has filled a disk with history yields an equal share to a newcomer")
    func sharing() {
        var archives = [15 << 30, 0]
        for turn in 0..<40 {
            let free = (22 << 30) - archives[0] - archives[1]
            archives[turn % 2] = budget(free: free, .init(archive: archives[turn % 2])).archiveBytes
        }
        #expect(abs(archives[0] - archives[1]) < 1 << 20 && archives[1] > 8 << 30)
    }
}
