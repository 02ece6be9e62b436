import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// The frames sent to one node, recorded for replay to other nodes.
struct MergeTraffic {
    /// All frames, one after the other.
    var bytes: [UInt8] = []
    /// The link of each frame, and where the frame ends in `bytes`.
    var frames: [(link: LinkID, end: Int)] = []
    /// The number of setup frames, which create links and documents. The others are measured.
    var filled = 0
}

/// The monotonic and wall clock times, which are frozen during the benchmark.
private let moment = Instant(milliseconds: 1_000)
private let wallMs: UInt64 = 1_740_000_000_000
/// Large enough that no entry is dropped from a log.
private let logBytes = 8 << 30

/// The address of each node. Nothing is sent to it.
private func address(_ i: Int) -> Address { Address(ipv4: 0x7f00_0001 + UInt32(i), port: 7_946) }

/// The node that is measured.
struct MergeReader: ~Copyable {
    private var node: NodeCore
    private var effects = Effects()
    private var links: Set<LinkID> = []

    init() {
        let settings = NodeSettings(
            name: "reader", replica: ReplicaID(0xf), advertise: address(3),
            replication: .init(retention: .init(bytes: logBytes)))
        node = NodeCore(settings, wallMilliseconds: wallMs, now: moment, rng: SeededRandom(seed: 1))
    }

    /// Passes one frame to the node, and opens the link if it is new. `written` holds the node's own frames until the
    /// next call.
    @inline(__always) mutating func take(_ frame: RawSpan, on link: LinkID) {
        effects.removeAll()
        if links.insert(link).inserted { handle(.linkOpened(link, dialled: nil), RawSpan()) }
        handle(.linkFrame(link), frame)
    }

    mutating func take(_ traffic: borrowing MergeTraffic, frames: Range<Int>) {
        var start = frames.lowerBound == 0 ? 0 : traffic.frames[frames.lowerBound - 1].end
        for frame in frames {
            let (link, end) = traffic.frames[frame]
            take(traffic.bytes.span.bytes.extracting(start..<end), on: link)
            start = end
        }
    }

    private mutating func handle(_ input: NodeCore.Input, _ bytes: RawSpan) {
        node.handle(input, bytes, now: moment, into: &effects)
    }

    /// The frames written during the last `take`.
    var written: [(link: LinkID, frame: [UInt8])] {
        effects.list.compactMap { effect in
            if case .write(let link, let range) = effect { (link, Array(effects.bytes[range])) } else { nil }
        }
    }

    /// How many entries of peers were applied, according to the node's metrics.
    mutating func appliedEntries() -> Int {
        effects.removeAll()
        handle(.request(RequestID(1), .get("/metrics"), by: .local), RawSpan())
        let lines = String(decoding: effects.bytes, as: UTF8.self).split(separator: "\n")
        let name = "hypha_replicated_total "
        return lines.first { $0.hasPrefix(name) }.flatMap { Int($0.dropFirst(name.count)) } ?? 0
    }
}

/// Three nodes that write. The frames that they send to a fourth one are recorded.
struct MergeWriters: ~Copyable {
    private var clusters: [Cluster] = []
    private var reader = MergeReader()
    private var effects: [Cluster.Effect] = []
    private var out: [UInt8] = []
    private var rng = SeededRandom(seed: 7)
    private var lastTime: UInt64 = 0
    /// The nodes at the ends of each link: writers 0 to 2, or the reader.
    private var ends: [LinkID: (dialler: Int, other: Int)] = [:]
    private var parcels: [(to: Int, link: LinkID, frame: [UInt8])] = []
    private var traffic = MergeTraffic()

    private static let reader = 3
    private static let fields = ["status", "holder", "deadline", "progress"]
    /// Writers read each other's entries only after this many new ones, as if writing outpaced the network. So some
    /// entries depend on others, and some do not.
    private static let entriesBetweenReads = 16

    /// Records the frames: live frames with one entry each from all writers, or repairs by the first writer.
    static func traffic(documents: Int, entries: Int, isLive: Bool) -> MergeTraffic {
        var writers = MergeWriters()
        if isLive { for i in 0..<3 { writers.connect(i, reader) } }
        for number in 0..<documents {
            writers.write(number, [.create] + fields.map { .set(field: $0, value: value(UInt64(number))) })
        }
        writers.deliver()
        if !isLive { writers.connect(0, reader) }
        writers.traffic.filled = writers.traffic.frames.count
        if !isLive { writers.disconnect() }
        for _ in 0..<entries {
            let (a, b) = (writers.rng.next(), writers.rng.next())
            let field = fields[Int(a >> 32) % fields.count]
            writers.write(Int(a % UInt64(documents)), [.set(field: field, value: value(b))])
        }
        writers.deliver()
        if !isLive { writers.connect(0, reader) }
        return writers.traffic
    }

    /// Derives a 16-byte field value from a number.
    private static func value(_ number: UInt64) -> [UInt8] {
        (0..<16).map { UInt8(ascii: "a") + UInt8(number >> ($0 * 4) & 15) }
    }

    private init() {
        for i in 0..<3 {
            let me = Member(
                replica: ReplicaID(UInt64(i + 1) << 40), name: "writer\(i)", gossip: address(i),
                incarnation: Incarnation(epoch: 1), nonce: UInt64(i))
            // Only the first writer sends the reader its missing entries, so only it needs to retain the whole log.
            var settings = Cluster.Settings(
                me: me, name: "hypha", seeds: [], profile: .lan,
                replication: .init(retention: .init(bytes: i == 0 ? logBytes : 16 << 20)))
            settings.id = ClusterID(origin: 1)
            clusters.append(Cluster(settings, wallMs: wallMs, now: moment, rng: SeededRandom(seed: UInt64(i) + 2)))
        }
        for (a, b) in [(0, 1), (0, 2), (1, 2)] { connect(a, b) }
    }

    private mutating func write(_ document: Int, _ changes: [DocumentMap.Change]) {
        var body: [UInt8] = []
        DocumentMap.encode("agent/\(document)", changes, into: &body)
        let i = Int(rng.next() % 3)
        clusters[i].observe(lastTime, now: moment)
        lastTime = clusters[i].nextStamp(now: moment).time
        let put = body
        _ = clusters[i].write(.put, time: lastTime, body: put.span.bytes, now: moment, into: &effects, &out)
        carryOut(i)
        if parcels.count >= Self.entriesBetweenReads * clusters.count { deliver() }
    }

    private mutating func connect(_ dialler: Int, _ other: Int) {
        let link = LinkID(UInt64(ends.count) + 1)
        ends[link] = (dialler, other)
        give(dialler, .linkOpened(link, dialled: address(other)), [])
        if other != Self.reader { give(other, .linkOpened(link, dialled: nil), []) }
        deliver()
    }

    /// Closes the writers' links to the reader.
    private mutating func disconnect() {
        for (link, end) in ends where end.other == Self.reader { give(end.dialler, .linkClosed(link), []) }
    }

    private mutating func deliver() {
        while !parcels.isEmpty {
            let batch = parcels
            parcels.removeAll(keepingCapacity: true)
            for parcel in batch {
                guard parcel.to == Self.reader else {
                    give(parcel.to, .linkFrame(parcel.link), parcel.frame)
                    continue
                }
                traffic.bytes.append(contentsOf: parcel.frame)
                traffic.frames.append((parcel.link, traffic.bytes.count))
                reader.take(parcel.frame.span.bytes, on: parcel.link)
                for (link, frame) in reader.written {
                    guard let end = ends[link] else { continue }
                    parcels.append((end.dialler, link, frame))
                }
            }
        }
    }

    private mutating func give(_ i: Int, _ input: Cluster.Input, _ bytes: [UInt8]) {
        clusters[i].handle(input, bytes.span.bytes, now: moment, into: &effects, &out)
        carryOut(i)
    }

    /// Collects a writer's frames, and notifies it that they were sent.
    private mutating func carryOut(_ i: Int) {
        var drained: [LinkID] = []
        for effect in effects {
            guard case .write(let link, let range) = effect, let end = ends[link] else { continue }
            parcels.append((end.dialler == i ? end.other : end.dialler, link, Array(out[range])))
            drained.append(link)
        }
        effects.removeAll(keepingCapacity: true)
        out.removeAll(keepingCapacity: true)
        for link in drained { clusters[i].handle(.linkDrained(link), RawSpan(), now: moment, into: &effects, &out) }
        if !effects.isEmpty { carryOut(i) }
    }
}
