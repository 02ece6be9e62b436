import Glibc
import Gossip
import Soak
import Testing

@testable import Server

@Suite("A durable node on a faulty disk: write-ahead log, writer and recovery together")
struct DurableLifeTests {
    /// Runs a node that crashes `deaths` times, each time after at most `steps` steps.
    private static func live(seed: UInt64, steps: Int, deaths: Int, longest: Int) throws -> DurableLife {
        var life = DurableLife(seed: seed, longest: longest)
        var rng = SeededRandom(seed: seed &+ 1_000_000)
        for _ in 0..<deaths {
            if !life.disk.hasPower { life.disk.restart() }
            life.disk.nuisance = rng.below(3) == 0 ? 20 : 0
            // At any call, also during a start, the power may fail, the call may fail, or the disk may be full.
            let call = life.disk.calls + Int(rng.below(UInt64(steps / 4)))
            switch rng.below(6) {
            case 0: break
            case 1: life.disk.faults[call] = .fails(EIO)
            case 2: life.disk.faults[call] = .fails(ENOSPC)
            default: life.disk.faults[call] = .losesPower
            }
            do {
                try life.start()
            } catch {
                Issue.record("seed \(seed): \(error)")
                return life
            }
            for _ in 0..<Int(rng.below(UInt64(steps))) where life.isAlive { life.step() }
            if rng.below(4) == 0 { try life.check() }
            life.kill()
            // Written bytes survive the end of the process, but not a power failure.
            if rng.below(3) != 0 { life.disk.restart() }
            life.disk.faults = [:]
        }
        if !life.disk.hasPower { life.disk.restart() }
        life.disk.nuisance = 0
        do {
            try life.start()
        } catch {
            Issue.record("seed \(seed): \(error)")
        }
        try life.check()
        if !life.isAlive { Issue.record("seed \(seed): the node does not run") }
        return life
    }

    @Test("Whenever the node dies, it has every acknowledged event once, unchanged and in order, and no other events")
    func deaths() throws {
        var (acknowledged, written, starts, lossesOfPower, full) = (0, 0, 0, 0, 0)
        let seeds = Soak.share(10, of: 50)
        for seed in 0..<UInt64(seeds) {
            let life = try Self.live(seed: seed, steps: 120, deaths: 8, longest: 9_000)
            acknowledged += life.acknowledged.count
            written += life.count
            starts += life.starts
            lossesOfPower += life.lossesOfPower
            full += life.timesFull
        }
        #expect(
            acknowledged > 10 * seeds && acknowledged < written, "both fates are met: \(acknowledged) of \(written)")
        #expect(
            starts > 6 * seeds && lossesOfPower > seeds && full > seeds / 10, "\(starts), \(lossesOfPower), \(full)")
    }

    @Test("The same holds over many segments and snapshots")
    func longLives() throws {
        var (snapshots, lossesOfPower) = (0, 0)
        let seeds: UInt64 = Soak.share(1, of: 6)
        for seed in 0..<seeds as Range<UInt64> {
            let life = try Self.live(seed: seed, steps: 1_200, deaths: 5, longest: 60_000)
            snapshots += life.snapshots
            lossesOfPower += life.lossesOfPower
        }
        #expect(snapshots > seeds && lossesOfPower > seeds / 3, "\(snapshots), \(lossesOfPower)")
    }
}
