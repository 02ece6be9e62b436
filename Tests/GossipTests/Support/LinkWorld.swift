import CRDT
import Testing

@testable import Gossip

/// Entry kinds that the engine would normally declare.
extension EntryKind {
    static let event = EntryKind(rawValue: 1)
    static let other = EntryKind(rawValue: 2)
}

/// Several `Cluster` values on a lossless network. Each frame is queued until the test delivers it, so a test can
/// enumerate all delivery orders. It is a value type, so a test can copy it to try different continuations.
struct LinkWorld {
    private struct Packet {
        let link: LinkID
        let from: Int
        let to: Int
        let bytes: [UInt8]
    }

    private struct Link {
        let id: LinkID
        let ends: [Int]
    }

    private(set) var clusters: [Cluster] = []
    /// Each node's application state: all entries that it has applied or received in a snapshot.
    private(set) var states: [Set<String>] = []
    /// The logs that each node has found to be forked.
    private(set) var forks: [[ReplicaID]] = []
    /// The nodes that have taken a new id, because an older process had theirs.
    private(set) var renamed: [Int] = []
    /// How often each node emitted `Effect.compare`.
    private(set) var comparisons: [Int] = []
    /// Each node's log messages.
    private(set) var lines: [[(severity: Severity, text: String)]] = []
    /// Whether dials succeed and datagrams are delivered.
    var hasNetwork = false
    /// The keys for nodes that are added later. All links use the sealing key.
    var secrets: Cluster.Secrets?
    /// One side of the current partition.
    private var cutOff: Set<Int> = []
    /// Pairs of nodes between which datagrams are lost and dials fail.
    var unreachable: Set<Set<Int>> = []
    /// Stopped nodes, which receive no input.
    var isDown: Set<Int> = []
    /// If set, links report `linkDrained` only when the test calls `drain`.
    var holdsDrains = false
    /// Frames from the first to the second node of each pair wait until the test delivers them.
    var stalled: Set<[Int]> = []
    /// Whether `tornRequests` is counted.
    var watchesRequests = false
    /// The number of inputs after which a node's logs held only part of a request.
    private(set) var tornRequests = 0
    private(set) var now = Instant(milliseconds: Self.startedAtMs)
    private var wallMs: [UInt64] = []
    private var wakes: [Instant] = []
    private var packets: [Packet] = []
    private var inputs: [(to: Int, input: Cluster.Input, bytes: [UInt8])] = []
    private var links: [Link] = []
    private var nextLink: UInt64 = 1
    private let profile: Profile
    private var settings: [Int: Cluster.Settings] = [:]
    /// The unsent parts of each snapshot, by its sender and link.
    private var outgoing: [[LinkID: (parts: [Part], heads: Heads)]] = []
    /// The parts of the snapshot that each node is receiving.
    private var incoming: [Int: [Part]] = [:]
    /// The last id given to a new log or a renamed node.
    private var lastID: UInt64 = 1 << 32

    /// A part of a snapshot: its kind, then its bytes.
    private typealias Part = [UInt8]
    private enum PartKind: UInt8 { case begin, state, entries }

    /// Creates unlinked nodes with the ids 1, 2, 3 and so on.
    init(_ size: Int, profile: Profile = .lan, replication: Replication.Settings = .init()) {
        self.profile = profile
        for i in 0..<size { add(ReplicaID(UInt64(i + 1)), replication: replication) }
    }

    /// Adds a node whose wall clock is `aheadMs` ahead of true time.
    mutating func add(
        _ replica: ReplicaID, aheadMs: UInt64 = 0, isDurable: Bool = false, replication: Replication.Settings = .init(),
        limits: Membership.Limits = .init(), protocols: Versions = Frame.protocols
    ) {
        let i = clusters.count
        wallMs.append(Self.startMs + aheadMs)
        let cluster = start(
            i, as: replica, isDurable: isDurable, replication: replication, limits: limits, protocols: protocols)
        clusters.append(cluster)
        states.append([])
        forks.append([])
        comparisons.append(0)
        lines.append([])
        wakes.append(now)
        outgoing.append([:])
    }

    /// Replaces a node by an empty one at the same address.
    mutating func restart(
        _ i: Int, as replica: ReplicaID, isDurable: Bool = false, replication: Replication.Settings = .init()
    ) {
        for other in clusters.indices where other != i { disconnect(i, other) }
        inputs.removeAll { $0.to == i }
        let elapsed = now.milliseconds - Self.startedAtMs
        clusters[i] = start(
            i, as: replica, isDurable: isDurable, wallMs: wallMs[i] + elapsed, replication: replication,
            limits: .init())
        (states[i], outgoing[i], wakes[i]) = ([], [:], now)
        isDown.remove(i)
    }

    /// The node starts again with its id, state and logs, as from a disk. It writes a new log from now on.
    mutating func restartFromDisk(_ i: Int) {
        guard var next = settings[i] else { return }
        for other in clusters.indices where other != i { disconnect(i, other) }
        inputs.removeAll { $0.to == i }
        let disk = snapshot(of: i, for: VersionVector())
        next.me.incarnation = Incarnation(epoch: next.me.incarnation.epoch + 1)
        next.me.nonce = newID().rawValue
        settings[i] = next
        let wallMs = wallMs[i] + now.milliseconds - Self.startedAtMs
        clusters[i] = Cluster(next, wallMs: wallMs, now: now, rng: SeededRandom(seed: newID().rawValue))
        clusters[i].beginLog(newID())
        (outgoing[i], wakes[i]) = ([:], now)
        isDown.remove(i)
        merge(disk.parts, disk.heads, into: i)
    }

    /// Makes a node's state cover entries that its log lacks, as after damage to its disk.
    mutating func cover(_ heads: Heads, at i: Int) throws { try clusters[i].cover(heads, now: now) }

    private mutating func newID() -> ReplicaID {
        lastID += 1
        return ReplicaID(lastID)
    }

    private mutating func start(
        _ i: Int, as replica: ReplicaID, isDurable: Bool, wallMs: UInt64? = nil, replication: Replication.Settings,
        limits: Membership.Limits, protocols: Versions = Frame.protocols
    ) -> Cluster {
        let me = Member(
            replica: replica, name: "n\(i)", gossip: Self.address(i), incarnation: Incarnation(epoch: 1),
            isDurable: isDurable, nonce: UInt64(i) + 100, protocols: protocols)
        var settings = Cluster.Settings(
            me: me, name: "test", seeds: hasNetwork ? [Self.address(0)] : [], profile: profile,
            replication: replication, limits: limits)
        settings.secrets = secrets
        self.settings[i] = settings
        return Cluster(
            settings,
            wallMs: wallMs ?? self.wallMs[i], now: now, rng: SeededRandom(seed: replica.rawValue))
    }

    /// The true time at the start of a test, in milliseconds since the Unix epoch.
    static let startMs: UInt64 = 1_740_000_000_000
    private static let startedAtMs: UInt64 = 1_000_000

    static func address(_ i: Int) -> Address { Address(ipv4: 0x0a00_0001 + UInt32(i), port: 7946) }

    // MARK: - Links and time

    /// Links every pair of nodes, and delivers all frames.
    mutating func linkAll() {
        for a in clusters.indices { for b in clusters.indices where a < b { connect(a, b) } }
        settle()
    }

    @discardableResult
    mutating func connect(_ dialler: Int, _ other: Int) -> LinkID {
        let id = LinkID(nextLink)
        nextLink += 1
        links.append(Link(id: id, ends: [dialler, other]))
        give(.linkOpened(id, dialled: Self.address(other), key: secrets?.sealing), to: dialler)
        give(.linkOpened(id, dialled: nil, key: secrets?.sealing), to: other)
        return id
    }

    /// Closes the links between two nodes, and loses the frames in flight.
    mutating func disconnect(_ a: Int, _ b: Int) {
        for link in links where link.ends.contains(a) && link.ends.contains(b) { close(link.id, noticedBy: [a, b]) }
    }

    /// Partitions these nodes from the others, replacing any earlier partition.
    mutating func partition(_ side: Set<Int>) {
        cutOff = side
        for a in side { for b in clusters.indices where !side.contains(b) { disconnect(a, b) } }
    }

    private func isCut(_ a: Int, _ b: Int) -> Bool {
        cutOff.contains(a) != cutOff.contains(b) || !unreachable.isEmpty && unreachable.contains([a, b])
    }

    func linkID(_ a: Int, _ b: Int) -> LinkID? { clusters[a].mesh.link(to: clusters[b].membership.me.replica) }
    func isLinked(_ a: Int, _ b: Int) -> Bool { linkID(a, b) != nil }

    private mutating func close(_ id: LinkID, noticedBy nodes: [Int]) {
        links.removeAll { $0.id == id }
        packets.removeAll { $0.link == id }
        for i in nodes { give(.linkClosed(id), to: i) }
    }

    /// Delivers inputs and frames until none is left, except on stalled links.
    mutating func settle() {
        while true {
            if !inputs.isEmpty {
                let next = inputs.removeFirst()
                give(next.input, next.bytes, to: next.to)
            } else if let first = packets.first(where: { !stalled.contains([$0.from, $0.to]) }) {
                deliver(first.from, first.to)
            } else {
                return
            }
        }
    }

    /// Advances time, with instant delivery.
    mutating func run(milliseconds: UInt64) {
        let end = now.advanced(milliseconds: milliseconds)
        settle()
        while let next = wakes.indices.filter({ !isDown.contains($0) }).min(by: { wakes[$0] < wakes[$1] }),
            wakes[next] <= end
        {
            now = max(now, wakes[next])
            wakes[next] = end.advanced(milliseconds: 3_600_000)
            give(.tick, to: next)
            settle()
        }
        now = end
    }

    /// Delivers the oldest frame on its way from one node to another, if there is one.
    @discardableResult
    mutating func deliver(_ from: Int, _ to: Int) -> Bool {
        guard let at = packets.firstIndex(where: { $0.from == from && $0.to == to }) else { return false }
        let packet = packets.remove(at: at)
        give(.linkFrame(packet.link), packet.bytes, to: to)
        return true
    }

    /// The frames on their way from one node to another.
    func frames(_ from: Int, _ to: Int) -> [[UInt8]] {
        packets.filter { $0.from == from && $0.to == to }.map(\.bytes)
    }

    /// Reports all of a node's links as drained.
    mutating func drain(_ i: Int) {
        for link in links where link.ends.contains(i) { give(.linkDrained(link.id), to: i) }
    }

    // MARK: - Actions

    /// Writes an event with this text at a node.
    @discardableResult
    mutating func write(_ i: Int, _ text: String, by: String = "") -> Int { write(i, Array(text.utf8), by: by) }

    /// Writes one event per text, all in one request.
    mutating func request(_ i: Int, _ texts: [String]) {
        beginRequest(i)
        for text in texts { write(i, text) }
        endRequest(i)
    }

    mutating func beginRequest(_ i: Int) { clusters[i].beginRequest() }

    /// Runs `body` in a burst at a node, and returns the frames of its end as ranges of `out`, without delivering them.
    mutating func burst(_ i: Int, _ body: (inout LinkWorld) -> Void) -> (frames: [Range<Int>], out: [UInt8]) {
        clusters[i].beginBurst()
        body(&self)
        var (effects, out, frames) = ([Cluster.Effect](), [UInt8](), [Range<Int>]())
        clusters[i].endBurst(now: now, into: &effects, &out)
        for case .write(_, let range) in effects { frames.append(range) }
        return (frames, out)
    }

    mutating func endRequest(_ i: Int) {
        var (effects, out) = ([Cluster.Effect](), [UInt8]())
        clusters[i].endRequest(now: now, into: &effects, &out)
        perform(effects, out, from: i)
    }

    @discardableResult
    mutating func write(_ i: Int, _ body: [UInt8], by: String = "") -> Int {
        var (effects, out) = ([Cluster.Effect](), [UInt8]())
        let time = clusters[i].nextStamp(now: now).time
        let position = clusters[i].write(
            .event, time: time, body: body.span.bytes, by: by, now: now, into: &effects, &out)
        applyNewEntries(i, from: position)
        perform(effects, out, from: i)
        return position
    }

    /// Returns the packed time up to which a node can collect garbage, if it has advanced.
    mutating func collect(_ i: Int, _ purpose: Replication.Purpose) -> UInt64? {
        clusters[i].collectable(purpose, now: now)
    }

    /// Makes a node request confirmation of these entries from its peers.
    mutating func ask(_ i: Int, for wanted: VersionVector, durableOnly: Bool) {
        var (effects, out) = ([Cluster.Effect](), [UInt8]())
        clusters[i].requestConfirmation(
            for: wanted, durableOnly: durableOnly, now: now, into: &effects, &out)
        perform(effects, out, from: i)
    }

    /// Rotates the cluster key at a node.
    mutating func rotate(_ i: Int, to key: ClusterKey, evicting member: ReplicaID? = nil) {
        var (effects, out) = ([Cluster.Effect](), [UInt8]())
        clusters[i].rotate(
            to: key, member == nil ? .routine : .revoking(evicted: member), now: now, into: &effects, &out)
        perform(effects, out, from: i)
    }

    /// The node writes a new log from now on, as after a long pause.
    mutating func beginLog(_ i: Int) { clusters[i].beginLog(newID()) }

    mutating func cancelConfirmations(_ i: Int) { clusters[i].cancelConfirmations() }

    mutating func give(_ input: Cluster.Input, _ bytes: [UInt8] = [], to i: Int) {
        guard !isDown.contains(i) else { return }
        var (effects, out) = ([Cluster.Effect](), [UInt8]())
        let before = clusters[i].log.end
        clusters[i].handle(input, bytes.span.bytes, now: now, into: &effects, &out)
        applyNewEntries(i, from: before)
        if watchesRequests, hasPartOfRequest(i) { tornRequests += 1 }
        perform(effects, out, from: i, bytes)
    }

    private mutating func applyNewEntries(_ i: Int, from before: Int) {
        for position in max(before, clusters[i].log.start)..<clusters[i].log.end
        where clusters[i].log.holds(position) {
            clusters[i].observe(clusters[i].log.record(at: position).time, now: now)
            if let text = text(i, position) { states[i].insert(text) }
        }
    }

    private mutating func perform(
        _ effects: [Cluster.Effect], _ out: [UInt8], from i: Int, _ bytes: [UInt8] = []
    ) {
        clusters[i].checkInvariants()
        for effect in effects {
            switch effect {
            case .datagram(let to, let range):
                guard hasNetwork, let target = clusters.indices.first(where: { Self.address($0) == to }),
                    !isCut(i, target)
                else { break }
                inputs.append((target, .datagram(from: Self.address(i)), Array(out[range])))
            case .dial(let address):
                guard hasNetwork else { break }
                if let target = clusters.indices.first(where: {
                    Self.address($0) == address && !isDown.contains($0) && !isCut(i, $0)
                }) {
                    connect(i, target)
                } else {
                    inputs.append((i, .dialFailed(address), []))
                }
            case .write(let id, let range):
                guard let link = links.first(where: { $0.id == id }), let other = link.ends.first(where: { $0 != i })
                else { break }
                packets.append(Packet(link: id, from: i, to: other, bytes: Array(out[range])))
                if !holdsDrains { inputs.append((i, .linkDrained(id), [])) }
            case .hangUp(let id, let flush):
                guard let link = links.first(where: { $0.id == id }) else { break }
                if flush {
                    for other in link.ends where other != i { while deliver(i, other) {} }
                }
                close(id, noticedBy: link.ends.filter { $0 != i })
            case .wake(let at): wakes[i] = at
            case .resolveSeeds, .keys, .clusterFound, .version: break
            case .log(let severity, let text): lines[i].append((severity, text))
            case .chunkDue(let id): sendChunk(i, id)
            case .snapshotEnded(let id): outgoing[i][id] = nil
            case .state(let id, .snapshot, let range): receive(Array(bytes[range]), on: id, at: i)
            case .snapshotArrived(_, let heads): merge(incoming.removeValue(forKey: i) ?? [], heads, into: i)
            case .compare: comparisons[i] += 1
            case .forked(let log):
                forks[i].append(log)
                if log == clusters[i].log.me { clusters[i].beginLog(newID()) }
            case .cloned, .replaced: return rename(i)
            case .snapshotBegins, .state, .gaveUp, .linkLost, .linked, .unlinked, .frame, .left, .resumed,
                .clockCorrected:
                break
            }
        }
    }

    /// Gives a cloned node a new id, as the engine does.
    private mutating func rename(_ i: Int) {
        guard var next = settings[i] else { return }
        next.me = Member(
            replica: newID(), name: next.me.name, gossip: next.me.gossip, incarnation: Incarnation(epoch: 1))
        settings[i] = next
        renamed.append(i)
        _ = clusters[i].assume(next, now: now, rng: SeededRandom(seed: lastID))
        clusters[i].beginLog(next.me.replica)
        for link in links where link.ends.contains(i) { close(link.id, noticedBy: link.ends.filter { $0 != i }) }
        wakes[i] = now
        clusters[i].checkInvariants()
    }

    // MARK: - Snapshots

    /// A frozen copy of a node's state, and of the entries that `base` does not include.
    private func snapshot(of i: Int, for base: VersionVector) -> (parts: [Part], heads: Heads) {
        let (log, lines) = (clusters[i].log, states[i].sorted())
        var parts = [[PartKind.begin.rawValue]]
        for start in stride(from: 0, to: lines.count, by: Self.chunkLines) {
            parts.append(
                [PartKind.state.rawValue] + lines[start...].prefix(Self.chunkLines).joined(separator: "\n").utf8)
        }
        var (entries, writer) = ([PartKind.entries.rawValue], EntryWriter())
        for position in log.start..<log.end where log.isServed(position) {
            let record = log.record(at: position)
            if record.sequence > base[log.replica(in: Int(record.slot))] {
                writer.append(position, of: log, into: &entries)
            }
        }
        return (parts + [entries], log.heads)
    }

    /// Sends the next part of a snapshot, or the heads after the last one.
    private mutating func sendChunk(_ i: Int, _ id: LinkID) {
        guard let base = clusters[i].snapshotBase(id) else { return }
        let (parts, heads) = outgoing[i][id] ?? snapshot(of: i, for: base)
        var (effects, out) = ([Cluster.Effect](), [UInt8]())
        if let part = parts.first {
            outgoing[i][id] = (Array(parts.dropFirst()), heads)
            clusters[i].sendState(.snapshot, on: id, now: now, into: &effects, &out) { $0 += part }
        } else {
            clusters[i].finishSnapshot(id, heads, now: now, into: &effects, &out)
        }
        perform(effects, out, from: i)
    }

    private mutating func receive(_ part: Part, on id: LinkID, at i: Int) {
        if part.first == PartKind.begin.rawValue {
            guard clusters[i].acceptSnapshot(on: id, now: now) else {
                return close(id, noticedBy: links.first { $0.id == id }?.ends ?? [])
            }
            incoming[i] = []
        }
        incoming[i]?.append(part)
    }

    /// Merges a snapshot in the order of the engine: the state, the context, then the history.
    private mutating func merge(_ parts: [Part], _ heads: Heads, into i: Int) {
        for part in parts where part.first == PartKind.state.rawValue {
            states[i].formUnion(
                String(decoding: part.dropFirst(), as: UTF8.self).split(separator: "\n").map(String.init))
        }
        do {
            try clusters[i].cover(heads, now: now)
            for part in parts where part.first == PartKind.entries.rawValue {
                var (cursor, reader) = (ByteCursor(1..<part.count), EntryReader())
                while let (replica, sequence, range) = try reader.next(&cursor, part.span.bytes) {
                    _ = try clusters[i].restore(
                        replica, sequence, part.span.bytes.extracting(range), gaps: .block, now: now)
                }
            }
        } catch {
            Issue.record("malformed snapshot: \(error)")
        }
        clusters[i].checkInvariants()
        clusters[i].settleHistory()
        let before = clusters[i].log.end
        var (effects, out) = ([Cluster.Effect](), [UInt8]())
        clusters[i].endMerge(now: now, into: &effects, &out)
        applyNewEntries(i, from: before)
        perform(effects, out, from: i)
    }

    private static let chunkLines = 16

    // MARK: - Inspection

    /// The texts of the events that a node holds, in the order in which it applied them.
    func texts(_ i: Int) -> [String] {
        (clusters[i].log.start..<clusters[i].log.end).compactMap { text(i, $0) }
    }

    /// The first 40 bytes of an event; nil if the entry is not an event or is not held.
    private func text(_ i: Int, _ position: Int) -> String? {
        guard clusters[i].log.holds(position) else { return nil }
        return clusters[i].log.read(position) { entry in
            guard let header = try? LogEntry(entry), header.kind == .event else { return nil }
            return entry.extracting(header.body).withUnsafeBytes { String(decoding: $0.prefix(40), as: UTF8.self) }
        }
    }

    /// Describes each entry that a node applied before a dependency or out of sequence.
    func effectsBeforeCauses(_ i: Int) -> [String] {
        let log = clusters[i].log
        var read = log.ended.mapValues(\.sequence)
        for slot in 0..<log.slotCount { read[log.replica(in: slot)] = log.floor(of: slot) - 1 }
        var found: [String] = []
        for position in log.start..<log.end where log.holds(position) {
            let record = log.record(at: position)
            let replica = log.replica(in: Int(record.slot))
            log.read(position) { entry in
                guard let header = try? LogEntry(entry) else { return found.append("unreadable entry at \(position)") }
                var cursor = ByteCursor(header.dependencies)
                for _ in 0..<header.dependencyCount {
                    guard let cause = try? cursor.replica(entry), let sequence = try? cursor.varint(entry) else {
                        return
                    }
                    if read[cause, default: 0] < sequence {
                        found.append("\(replica)/\(record.sequence) before \(cause)/\(sequence)")
                    }
                }
            }
            if read[replica, default: 0] + 1 != record.sequence {
                found.append("\(replica)/\(record.sequence) out of turn")
            }
            read[replica] = record.sequence
        }
        return found
    }

    /// Whether a node's head or floor in any log is in the middle of a request.
    private func hasPartOfRequest(_ i: Int) -> Bool {
        let log = clusters[i].log
        return clusters.contains { writer in
            guard let slot = log.knownSlot(of: writer.log.me) else { return false }
            let next = writer.log.position(slot: writer.log.mine, sequence: log.head(of: slot) + 1)
            let oldest = log.position(slot: slot, sequence: log.floor(of: slot))
            return next.map(writer.log.joinsPrevious) ?? false || oldest.map(log.joinsPrevious) ?? false
        }
    }

    /// Delivers the frames in flight from `senders` to `reader` in every possible order. Calls `step` after each frame
    /// and `end` after the last one. Returns the number of orders.
    func everyInterleaving(
        of senders: [Int], to reader: Int, step: (LinkWorld) -> Void, end: (LinkWorld) -> Void
    ) -> Int {
        var count = 0
        for sender in senders where !frames(sender, reader).isEmpty {
            var next = self
            next.deliver(sender, reader)
            step(next)
            count += next.everyInterleaving(of: senders, to: reader, step: step, end: end)
        }
        guard count == 0 else { return count }
        end(self)
        return 1
    }

    /// Whether all nodes have read the same, with the same running hashes.
    var agrees: Bool {
        func state(_ log: ReplicatedLog) -> [ReplicaID: [UInt64]] {
            Dictionary(
                uniqueKeysWithValues: log.vector.entries.map { entry in
                    (entry.replica, [entry.sequence, log.hash(of: log.knownSlot(of: entry.replica)!)])
                })
        }
        return clusters.allSatisfy {
            state($0.log) == state(clusters[0].log) && $0.log.digest == clusters[0].log.digest
        }
    }
}

extension Replication.Counters {
    /// The sum of the counters that must stay zero among honest peers.
    var faults: Int { badFrames + malformed + forks }
}
