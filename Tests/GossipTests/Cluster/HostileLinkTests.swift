import CRDT
import Soak
import Testing

@testable import Gossip

/// Frames with valid checksums from a peer that is buggy, newer or malicious.
@Suite("A hostile link")
struct HostileLinkTests {
    /// Sample frames of every type, recorded from a running cluster.
    private static func samples() -> [[UInt8]] {
        var world = LinkWorld(3)
        world.linkAll()
        var frames: [[UInt8]] = []
        for i in 0..<3 { world.write(i, "{\"id\":\"\(i)\"}") }
        frames += world.frames(0, 1)
        world.settle()
        world.write(2, "after the others")
        world.request(2, ["one of three", "two", "three"])
        world.write(2, "signed", by: "ada")
        frames += world.frames(2, 1)
        world.settle()
        world.disconnect(0, 1)
        world.write(0, "missed")
        world.connect(0, 1)
        frames += world.frames(0, 1) + world.frames(1, 0)
        for _ in 0..<8 {
            world.deliver(0, 1)
            world.deliver(1, 0)
            frames += world.frames(0, 1) + world.frames(1, 0)
        }
        world.restartFromDisk(2)
        world.connect(2, 1)
        world.settle()
        world.write(2, "in a new log")
        frames += world.frames(2, 1)
        var heads: [UInt8] = []
        world.clusters[2].log.heads.encode(into: &heads)
        for (type, body) in [
            (.have, [1, 0, 0, 0, 0, 0, 0, 0, 0, 0]), (.have, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), (.want, [0, 0, 0]),
            (.want, [1, 0, 0]),
            (.done, [0]), (.ping, []), (.pong, []), (.heads, heads), (.snapshot, [0]),
            (.stateHashes, [0, 1, 2, 3]),
            (.blobCopies, [1]),
        ] as [(Frame.FrameType, [UInt8])] {
            frames.append(sealed(type, body))
        }
        return frames
    }

    fileprivate static func sealed(_ type: Frame.FrameType, _ body: [UInt8]) -> [UInt8] {
        var bytes: [UInt8] = []
        let start = Frame.begin(type, into: &bytes)
        bytes += body
        _ = Frame.end(start, into: &bytes)
        return bytes
    }

    /// Recomputes the checksum of a mutated frame.
    private static func resealed(_ frame: [UInt8]) -> [UInt8] {
        guard frame.count >= 4 else { return frame }
        var bytes = frame
        _ = Frame.end(0, into: &bytes)
        return bytes
    }

    /// A node with one link, which is reopened whenever the node closes it.
    private struct Victim {
        var cluster = Victim.fresh()
        private var link: UInt64 = 0
        private let hello: [UInt8]
        private var effects: [Cluster.Effect] = []
        private var out: [UInt8] = []
        private var stranger: UInt64 = 1 << 40
        private(set) var closed = 0
        private(set) var forks = 0

        static func fresh() -> Cluster {
            let me = Member(
                replica: ReplicaID(50), name: "victim", gossip: LinkWorld.address(9), incarnation: Incarnation(epoch: 1)
            )
            let settings = Cluster.Settings(
                me: me, name: "test", seeds: [], profile: .lan,
                replication: .init(retention: .init(bytes: 4 << 20)))
            return Cluster(
                settings, wallMs: 1_740_000_000_000, now: Instant(milliseconds: 1_000_000), rng: SeededRandom(seed: 1))
        }

        init(hello: [UInt8]) {
            self.hello = hello
            reconnect()
        }

        private mutating func reconnect() {
            link += 1
            give(.linkOpened(LinkID(link), dialled: nil), [])
            give(.linkFrame(LinkID(link)), hello)
        }

        private mutating func give(_ input: Cluster.Input, _ bytes: [UInt8]) {
            effects.removeAll(keepingCapacity: true)
            out.removeAll(keepingCapacity: true)
            cluster.handle(input, bytes.span.bytes, now: Instant(milliseconds: 1_000_500), into: &effects, &out)
            cluster.checkInvariants()
        }

        /// Delivers a frame. If that closes the link, counts it and opens another.
        mutating func receive(_ frame: [UInt8]) {
            _ = cluster.acceptSnapshot(on: LinkID(link), now: Instant(milliseconds: 1_000_500))
            give(.linkFrame(LinkID(link)), frame)
            if !cluster.mesh.isOpen(LinkID(link)) { closed += 1 }
            recover()
        }

        /// Delivers a frame as the first one on a new connection, before any hello.
        mutating func receiveFirst(_ frame: [UInt8]) {
            stranger += 1
            give(.linkOpened(LinkID(stranger), dialled: nil), [])
            give(.linkFrame(LinkID(stranger)), frame)
            give(.linkClosed(LinkID(stranger)), [])
            recover()
        }

        /// Begins a new log after a fork, merges heads as the engine would, and reopens a closed link.
        private mutating func recover() {
            let now = Instant(milliseconds: 1_000_500)
            for effect in effects {
                if case .forked(cluster.log.me) = effect {
                    forks += 1
                    cluster.beginLog(ReplicaID(1 << 50 + UInt64(forks)))
                } else if case .snapshotArrived(_, let heads) = effect {
                    try? cluster.cover(heads, now: now)
                    cluster.settleHistory()
                    cluster.endMerge(now: now, into: &effects, &out)
                }
            }
            if !cluster.mesh.isOpen(LinkID(link)) || cluster.replication.index(of: LinkID(link)) == nil {
                give(.linkClosed(LinkID(link)), [])
                reconnect()
            }
        }

        mutating func startAnew() {
            cluster = Victim.fresh()
            reconnect()
        }
    }

    private static func victim(_ samples: [[UInt8]]) -> Victim {
        Victim(hello: samples.first { (try? Frame.open($0.span.bytes).0) == .hello }!)
    }

    @Test("cannot crash the node with a frame that is truncated at any byte")
    func cuts() {
        let samples = Self.samples()
        var victim = Self.victim(samples)
        for sample in samples {
            for cut in 0..<sample.count {
                victim.receive(Self.resealed(Array(sample[..<cut])))
                victim.receiveFirst(Self.resealed(Array(sample[..<cut])))
            }
        }
        #expect(victim.closed > 100)
        #expect(victim.cluster.mesh.linkedPeers.count == 1)
    }

    @Test("cannot crash the node with a flipped bit, with or without a matching checksum")
    func bits() {
        let samples = Self.samples()
        var victim = Self.victim(samples)
        for sample in samples {
            // A step of 17 reaches every position in a byte.
            for bit in stride(from: 0, to: sample.count * 8, by: Soak.share(17, of: 1)) {
                var flipped = sample
                flipped[bit / 8] ^= 1 << UInt8(bit % 8)
                let before = victim.closed
                victim.receive(flipped)
                #expect(victim.closed == before + 1, "a checksum that does not fit closes the link")
                victim.receive(Self.resealed(flipped))
            }
            victim.startAnew()
        }
    }

    @Test("cannot crash the node with mutated frames", arguments: UInt64(1)...Soak.share(1, of: 4))
    func mutations(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        let samples = Self.samples()
        var victim = Self.victim(samples)
        let values: [UInt8] = [0, 1, 0x7f, 0x80, 0xff]
        for round in 0..<7_500 {
            if round % 500 == 0 { victim.startAnew() }
            var frame = samples[Int(rng.below(UInt64(samples.count)))]
            for _ in 0...rng.below(4) {
                let at = Int(rng.below(UInt64(frame.count)))
                switch rng.below(6) {
                case 0: frame[at] = UInt8(truncatingIfNeeded: rng.next())
                case 1: frame[at] = values[Int(rng.below(5))]
                case 2: frame.insert(values[Int(rng.below(5))], at: at)
                case 3: if frame.count > 8 { frame.remove(at: at) }
                case 4:
                    // A run of 0xff bytes makes a varint that is close to its maximum.
                    for i in at..<min(at + 9, frame.count) { frame[i] = 0xff }
                default: frame += samples[Int(rng.below(UInt64(samples.count)))].suffix(Int(rng.below(40)))
                }
            }
            let sealed = Self.resealed(frame)
            if round % 4 == 0 { victim.receiveFirst(sealed) } else { victim.receive(sealed) }
        }
        #expect(victim.closed > 300)
    }

    @Test("cannot make the node's sequence numbers overflow")
    func extremes() {
        let samples = Self.samples()
        var victim = Self.victim(samples)
        // Try the node's own log, its peer's log, an unknown log, and the id of free slots.
        for replica in [50, 1, 2, 3, 99, 0] as [UInt64] {
            for sequence in [0, 1, 1 << 31, (1 << 62) - 1, 1 << 62, 1 << 63, .max - 1, .max] as [UInt64] {
                var vector: [UInt8] = [1]
                vector.append(littleEndian: replica)
                vector.append(varint: sequence)
                victim.receive(Self.sealed(.want, [0] + vector + vector))
                victim.receive(Self.sealed(.done, vector))
                let tip = Array(repeating: UInt8(2), count: 16) + [1] + Array(repeating: 2, count: 8) + [0, 0]
                let time = Array(repeating: UInt8(0xff), count: 8)
                victim.receive(Self.sealed(.have, [0] + time + vector))
                victim.receive(Self.sealed(.have, [1] + time + vector + time))
                victim.receive(Self.sealed(.heads, [vector.prefix(9), vector.dropFirst()].flatMap { $0 } + tip))
                victim.receive(Self.sealed(.heads, [0, 1] + vector.dropFirst() + vector.dropFirst()))
                victim.receive(Self.sealed(.entries, [0] + vector.dropFirst() + [1, 10, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0]))
            }
            victim.startAnew()
        }
        #expect(victim.closed > 0)
        #expect(victim.forks > 0, "a peer that holds more of the node's own log proves a fork")
    }
}
