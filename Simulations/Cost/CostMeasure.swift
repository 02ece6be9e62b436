/// The measurements. Each builds its own `CostWorld` from the seed and returns one table row.
enum CostMeasure {
    /// The traffic of an idle cluster.
    struct Idle: Sendable {
        var peers = 0
        /// The total number of links, each counted at both ends.
        var links = 0
        var seconds = 0
        var datagrams = 0
        var datagramBytes = 0
        var frames = 0
        var frameBytes = 0
        var falseDeaths = 0
    }

    /// The time to detect a dead peer, in milliseconds of simulated time.
    struct Deaths: Sendable {
        var peers = 0
        /// The sorted times from a kill until the first survivor, and until the last, has declared the peer dead.
        var firstMs: [UInt64] = []
        var lastMs: [UInt64] = []
        /// The kills that some survivor had not detected after two minutes.
        var unnoticed = 0
        var falseDeaths = 0
        var simulatedMs: UInt64 = 0
    }

    /// False suspicions and false deaths under packet loss, in a cluster where no peer dies.
    struct Loss: Sendable {
        var peers = 0
        var lossRate = 0.0
        var simulatedMs: UInt64 = 0
        var falseDeaths = 0
        var falseBeliefs = 0
        var suspicions = 0
        var refutations = 0
        var datagrams = 0
        var inputs = 0
    }

    /// Recovery from a partition into halves, with writes on both sides.
    struct Heal: Sendable {
        var peers = 0
        var entries = 0
        var writers = 0
        var factBytes = 0
        /// The sorted times from each heal until the logs have converged, and until all peers see each other as alive.
        /// Each wait is capped at ten minutes.
        var convergedMs: [UInt64] = []
        var unanimousMs: [UInt64] = []
        /// The bytes of all frames between the heal and convergence.
        var frameBytes = 0
        /// The minimum bytes to transfer: the entries of each side, once for each peer of the other side.
        var wantedBytes = 0
    }

    /// The repair of one of three peers, which has missed the last entries.
    struct Repair: Sendable {
        var missing = 0
        var entries = 0
        var convergedMs: UInt64?
        /// The size of the missing entries.
        var ownBytes = 0
        /// The bytes of the frames that carried entries, and of all frames.
        var factFrameBytes = 0
        var frameBytes = 0
    }

    // MARK: Worlds

    /// Creates a cluster in which all peers see each other as alive and all links are up, and lets it idle for
    /// `restMs`.
    static func settled(_ size: Int, seed: UInt64, restMs: UInt64 = 60_000) -> CostWorld {
        let world = CostWorld(size: size, seed: seed)
        for index in 0..<size {
            world.start(index)
            world.run(milliseconds: 10)
        }
        let isSettled = world.run(limitMs: 600_000, stepMs: 500) { $0.isUnanimous && $0.isMeshed }
        precondition(isSettled, "\(size) peers did not find each other within ten minutes")
        world.run(milliseconds: restMs)
        world.meter = CostMeter()
        return world
    }

    // MARK: Rows

    static func idle(_ size: Int, seconds: Int, seed: UInt64) -> Idle {
        let world = settled(size, seed: seed)
        world.run(milliseconds: UInt64(seconds) * 1_000)
        let meter = world.meter
        return Idle(
            peers: size, links: world.peers.reduce(0) { $0 + $1.links }, seconds: seconds, datagrams: meter.datagrams,
            datagramBytes: meter.datagramBytes,
            frames: meter.frames, frameBytes: meter.frameBytes, falseDeaths: meter.falseDeaths.count)
    }

    static func deaths(_ size: Int, kills: Int, seed: UInt64) -> Deaths {
        let world = settled(size, seed: seed)
        let begin = world.now
        var row = Deaths(peers: size)
        for _ in 0..<kills {
            world.run(milliseconds: 1_000 + world.roll(below: 2_000))
            let victim = Int(world.roll(below: UInt64(size)))
            let killed = world.now
            world.kill(victim)
            let isSeen = world.run(limitMs: 120_000, stepMs: 10) { $0.isBelievedDead(victim) }
            let seen = world.now
            if isSeen, world.run(limitMs: 120_000, stepMs: 10, until: { $0.isKnownDead(victim) }) {
                row.firstMs.append((seen - killed) / 1_000)
                row.lastMs.append((world.now - killed) / 1_000)
            } else {
                row.unnoticed += 1
            }
            world.start(victim)
            _ = world.run(limitMs: 60_000, stepMs: 100) { $0.isUnanimous && $0.isMeshed }
        }
        row.firstMs.sort()
        row.lastMs.sort()
        row.falseDeaths = world.meter.falseDeaths.count
        row.simulatedMs = (world.now - begin) / 1_000
        return row
    }

    static func loss(_ size: Int, rate: Double, hours: Double, seed: UInt64) -> Loss {
        let world = settled(size, seed: seed)
        world.network.lossRate = rate
        let simulatedMs = UInt64(hours * 3_600_000)
        world.run(milliseconds: simulatedMs)
        let meter = world.meter
        return Loss(
            peers: size, lossRate: rate, simulatedMs: simulatedMs, falseDeaths: meter.falseDeaths.count,
            falseBeliefs: meter.falseBeliefs, suspicions: meter.falseSuspicions.count,
            refutations: meter.refutations.count,
            datagrams: meter.datagrams, inputs: meter.inputs)
    }

    /// Measures several partitions, each in a separate world. The byte counts are totals.
    static func heal(_ size: Int, entries: Int, cuts: Int, seed: UInt64) -> Heal {
        var row = Heal(peers: size, entries: entries)
        for cut in 0..<cuts { heal(size, entries: entries, seed: seed + UInt64(cut), into: &row) }
        row.convergedMs.sort()
        row.unanimousMs.sort()
        return row
    }

    private static func heal(_ size: Int, entries: Int, seed: UInt64, into row: inout Heal) {
        let world = settled(size, seed: seed)
        let half = (size + 1) / 2
        let sides = [Array(0..<half), Array(half..<size)]
        let writers = sides.map { Array($0.prefix(10)) }
        world.cut(off: sides[1])
        let cutAt = world.now
        world.run(milliseconds: 2_000)
        let steps = 5_000
        for step in 0..<steps {
            for number in entries * step / steps..<entries * (step + 1) / steps {
                for side in 0...1 { world.write(at: writers[side][number % writers[side].count], body(number)) }
            }
            world.run(milliseconds: 10)
        }
        world.run(milliseconds: 60_000 - (world.now - cutAt) / 1_000)
        row.writers = writers[0].count + writers[1].count
        for side in 0...1 {
            let peer = world.peers[sides[side][0]]
            let bytes = peer.factBytes(0..<peer.entries)
            row.factBytes += bytes
            row.wantedBytes += bytes * sides[1 - side].count
        }
        world.meter = CostMeter()
        world.heal()
        let healedAt = world.now
        _ = world.run(limitMs: 600_000, stepMs: 10) { $0.peers[0].entries == 2 * entries && $0.isConverged }
        row.convergedMs.append((world.now - healedAt) / 1_000)
        row.frameBytes += world.meter.frameBytes
        _ = world.run(limitMs: 600_000, stepMs: 10, until: \.isUnanimous)
        row.unanimousMs.append((world.now - healedAt) / 1_000)
    }

    static func repair(missing: Int, of entries: Int, seed: UInt64) -> Repair {
        let world = settled(3, seed: seed, restMs: 5_000)
        func write(_ count: Int) {
            for number in 0..<count {
                world.write(at: number & 1, body(number))
                if number % 50 == 49 { world.run(milliseconds: 1) }
            }
        }
        write(entries - missing)
        _ = world.run(limitMs: 60_000) { $0.isConverged && $0.peers[2].entries == entries - missing }
        world.cut(off: [2])
        // Wait until both sides have closed their links, so that the next entries need a repair instead of being
        // delayed.
        world.run(milliseconds: 60_000)
        let end = world.peers[0].entries
        write(missing)
        world.run(milliseconds: 10_000)
        var row = Repair(missing: missing, entries: entries)
        row.ownBytes = world.peers[0].factBytes(end..<world.peers[0].entries)
        world.meter = CostMeter()
        world.heal()
        let healedAt = world.now
        if world.run(limitMs: 600_000, stepMs: 10, until: { $0.peers[2].entries == entries && $0.isConverged }) {
            row.convergedMs = (world.now - healedAt) / 1_000
        }
        // Include the messages that follow the completed repair.
        world.run(milliseconds: 5_000)
        row.factFrameBytes = world.meter.factFrameBytes
        row.frameBytes = world.meter.frameBytes
        return row
    }

    /// A 100-byte body that contains `number`.
    private static func body(_ number: Int) -> [UInt8] {
        var bytes = [UInt8](repeating: UInt8(ascii: "."), count: 100)
        var rest = number
        for place in 0..<8 {
            bytes[place] = UInt8(ascii: "0") + UInt8(rest % 10)
            rest /= 10
        }
        return bytes
    }
}
