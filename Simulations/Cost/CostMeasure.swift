/// The measurements: each builds its own world from the seed and returns one row.
enum CostMeasure {
    /// What a settled cluster sends although nothing happens.
    struct Idle: Sendable {
        var peers = 0
        /// Links of all peers together, each counted at both ends.
        var links = 0
        var seconds = 0
        var datagrams = 0
        var datagramBytes = 0
        var frames = 0
        var frameBytes = 0
        var falseDeaths = 0
    }

    /// How long a death stays unknown, in milliseconds of simulated time.
    struct Deaths: Sendable {
        var peers = 0
        /// From the kill until the first survivor, and until the last, believes it; sorted.
        var firstMs: [UInt64] = []
        var lastMs: [UInt64] = []
        /// Kills that not everybody knew of after two minutes.
        var unnoticed = 0
        var falseDeaths = 0
        var simulatedMs: UInt64 = 0
    }

    /// What loss does to a cluster in which nobody dies.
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

    /// A cut in halves, with writes on both sides.
    struct Heal: Sendable {
        var peers = 0
        var entries = 0
        var writers = 0
        var factBytes = 0
        /// From the end of each cut until all have the same, and until all trust all; sorted. One that did not happen
        /// within ten minutes counts as ten minutes.
        var convergedMs: [UInt64] = []
        var unanimousMs: [UInt64] = []
        /// Frames written between the end of the cut and convergence.
        var frameBytes = 0
        /// Bytes of the entries that had to travel: each side's to each peer of the other.
        var wantedBytes = 0
    }

    /// One of three peers missed the last entries.
    struct Repair: Sendable {
        var missing = 0
        var entries = 0
        var convergedMs: UInt64?
        /// The missing entries themselves.
        var ownBytes = 0
        /// Frames that carried entries, and all frames.
        var factFrameBytes = 0
        var frameBytes = 0
    }

    /// How entries spread, and what happens when many peers die at once.
    struct Spread: Sendable {
        var peers = 0
        var links = 0.0
        /// Bytes that each peer sends per second while nothing happens: datagrams and frames.
        var idleBytes = 0.0
        /// For each entry and peer: links that it took, and milliseconds; sorted.
        var hops: [UInt64] = []
        var delaysMs: [UInt64] = []
        /// How often each peer got an entry, on average.
        var copies = 0.0
        /// Entries that somebody lacked in the end.
        var missing = 0
        /// From the death of 30 % of the peers until all that was written reached all others within two seconds. A packet may be lost
        /// three times.
        var healedMs: UInt64?
    }

    // MARK: Worlds

    /// A cluster in which everybody trusts everybody, every link is up, and the news of that is old.
    static func settled(
        _ size: Int, seed: UInt64, settings: CostPeer.Settings = .init(), restMs: UInt64 = 60_000
    ) -> CostWorld {
        let world = CostWorld(size: size, seed: seed, settings: settings)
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

    /// Several cuts, each in a world of its own; bytes are those of all of them.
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
        // Long enough for both sides to give up the links: what follows is repaired and not merely late.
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
        // What is said once everything is here belongs to the price.
        world.run(milliseconds: 5_000)
        row.factFrameBytes = world.meter.factFrameBytes
        row.frameBytes = world.meter.frameBytes
        return row
    }

    /// Up to so many peers join one by one. Each has a directory of its own then, and their memory grows with the square.
    static let mostJoining = 1_000

    /// One of ten peers that write, and that survive: their trees have formed when the others die, and have to mend.
    private static func writer(of number: Int, among size: Int) -> Int {
        number % 10 * (size / 100) * 10 + 3 + number % 10 % 7
    }

    /// 1 % of all packets are lost from the second measurement on.
    static func spread(_ size: Int, seed: UInt64) -> Spread {
        var settings = CostPeer.Settings()
        settings.logBytes = 1 << 20
        let world = CostWorld(size: size, seed: seed, settings: settings, hasBeliefs: false)
        if size > mostJoining {
            world.startAcquainted()
        } else {
            for index in 0..<size {
                world.start(index)
                world.run(milliseconds: 10)
            }
        }
        let isSettled = world.run(limitMs: 1_800_000, stepMs: 1_000) { $0.isAcquainted }
        precondition(isSettled, "\(size) peers did not find each other within half an hour")
        world.run(milliseconds: 60_000)
        var row = Spread(peers: size)
        row.links = Double(world.peers.reduce(0) { $0 + $1.links }) / Double(size)
        world.meter = CostMeter()
        let idleSeconds = 60
        world.run(milliseconds: UInt64(idleSeconds) * 1_000)
        row.idleBytes = Double(world.meter.datagramBytes + world.meter.frameBytes) / Double(idleSeconds * size)

        world.network.lossRate = 0.01
        world.ways = CostWays()
        let before = world.peers.map(\.received)
        for number in 0..<200 {
            follow(world, writer: writer(of: number, among: size), number)
            world.run(milliseconds: 100)
        }
        world.run(milliseconds: 30_000)
        let received = zip(world.peers, before).reduce(into: (all: 0, again: 0)) { sum, peer in
            sum.all += peer.0.received.all - peer.1.all
            sum.again += peer.0.received.again - peer.1.again
        }
        row.copies = Double(received.all) / Double(max(1, received.all - received.again))
        for way in world.ways!.ways.values {
            row.missing += way.hops.count { $0 == nil }
            row.hops += way.hops.compactMap { $0.map(UInt64.init) }.filter { $0 > 0 }
            row.delaysMs += zip(way.hops, way.delays).filter { $0.0 ?? 0 > 0 }.map { $0.1 / 1_000 }
        }
        row.hops.sort()
        row.delaysMs.sort()
        row.healedMs = loseMany(world)
        return row
    }

    /// Ends three of ten peers at once, while the others go on writing. Returns how long they feel it.
    private static func loseMany(_ world: CostWorld) -> UInt64? {
        let size = world.peers.count
        let deathAt = world.now
        for index in 0..<size where index % 10 < 3 { world.kill(index) }
        world.ways = CostWays()
        for number in 0..<600 {
            follow(world, writer: writer(of: number, among: size), number)
            world.run(milliseconds: 100)
        }
        world.run(milliseconds: 60_000)
        let late = world.ways!.ways.values.filter { way in
            world.peers.contains { peer in
                peer.isRunning && (way.hops[peer.index] == nil || way.delays[peer.index] > 2_000_000)
            }
        }
        let isWhole = world.ways!.ways.values.allSatisfy { way in
            world.peers.allSatisfy { !$0.isRunning || way.hops[$0.index] != nil }
        }
        return isWhole ? ((late.map(\.written).max() ?? deathAt) - deathAt) / 1_000 : nil
    }

    private static func follow(_ world: CostWorld, writer: Int, _ number: Int) {
        world.write(at: writer, body(number))
        let peer = world.peers[writer]
        world.ways?.follow(peer.name(peer.entries - 1), at: writer, of: world.peers.count, now: world.now)
    }

    /// About a hundred bytes, no two alike.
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
