import CRDT
import Engine
import Gossip
import JSON
import NodeCore
import ServiceKit

/// `simulate messages`: records samples of a release's frames and datagrams, and checks that this build reads them.
///
/// That pins the readers. The scenarios then pin the writers, because their nodes must understand each other.
enum PeerMessages {
    /// Together with `causeRareFrames`, these send every type of message.
    private static let scenarios: [any Scenario.Type] = [
        UpgradeRace.self, EvictedNode.self, WithheldDatagrams.self, IDsThroughRestarts.self,
        ReplacedInTurn.self, MergedDocuments.self, HoleInRetiredLog.self, GroupRetries.self, GroupTakeover.self,
        BacklogWithoutArchive.self, WaitWithoutArchive.self, CreditShares.self, BudgetChanges.self,
        JournalFailover.self, BlobOfWipedNode.self, LapsedStrictLease.self, LateGroupTakeover.self,
        ArchiveRepair.self, CorrectedClocks.self, RandomLiveTopics.self,
    ]

    /// Returns the lines of a file, with the shortest, the median and the longest message of each kind.
    static func record() throws(Violation) -> [String] {
        var found: [String: [Int: Sample]] = [:]
        func listen(_ options: Options) -> Cluster {
            let cluster = Cluster(seed: 1, options: options)
            cluster.wiretap = { bytes, isDatagram in
                guard bytes.count <= 4_096, !(isDatagram && options.isSealed) else { return }
                let sample = Sample(bytes: bytes, isDatagram: isDatagram)
                if found[sample.kind]?[bytes.count] == nil { found[sample.kind, default: [:]][bytes.count] = sample }
            }
            return cluster
        }
        for type in scenarios {
            var (scenario, rng) = (type.init(), SeededRandom(seed: 1))
            scenario.prepare(seed: 1, keep: nil)
            try scenario.run(listen(scenario.options(&rng)))
        }
        var rng = SeededRandom(seed: 1)
        try causeRareFrames(listen(.scripted(size: 2, &rng)))
        return found.sorted { $0.key < $1.key }.flatMap { _, bySize -> [String] in
            // Some messages are valid only after earlier ones.
            let valid = bySize.sorted { $0.key < $1.key }.map(\.value).filter(\.isAccepted)
            return valid.indices.filter { [0, valid.count / 2, valid.count - 1].contains($0) }.map { valid[$0].line }
        }
    }

    /// Causes a `pong`, and the frames of the console and of NATS clients.
    private static func causeRareFrames(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.pause(1, milliseconds: 2_500)
        try cluster.run(milliseconds: 5_000)
        cluster.send(.get("/api/cluster/views"), by: .local, to: cluster.nodes[0])
        let commands: [SubjectCommand] = [
            .subscribe(number: 1, subject: 0..<4, queue: 4..<8),
            .publish(subject: 0..<4, reply: 8..<13, headers: 0..<0, payload: 13..<17, isStored: false),
        ]
        for (node, command) in zip(cluster.nodes, commands) {
            try cluster.run(milliseconds: 1_000)
            let session = SessionID(1 << 30)
            cluster.feed(node, .subjects(.opened(session, SubjectClient(), identity: Credential.local.identity)))
            cluster.feed(node, .subjects(.commands(session, [command])), Array("jobscrewinboxtext".utf8))
        }
    }

    /// Describes how this build misreads a line of `record`; nil if it reads it well.
    static func problem(with line: String) -> String? {
        let words = line.split(separator: " ")
        let digits = (words.last ?? "").compactMap(\.hexDigitValue)
        guard words.count == 4, digits.count >= 10, digits.count % 2 == 0 else { return "not a sample: \(line)" }
        let bytes = stride(from: 0, to: digits.count, by: 2).map { UInt8(digits[$0] * 16 + digits[$0 + 1]) }
        let sample = Sample(bytes: bytes, isDatagram: words[0] == "datagram")
        if sample.isOutdated { return nil }
        guard sample.isAccepted else { return "refused: \(line)" }
        return words[2] == "whole" && !sample.isReadWhole ? "no longer read to its end: \(line)" : nil
    }
}

private struct Sample {
    let bytes: [UInt8]
    let isDatagram: Bool

    /// The type, followed by the subtype if the frame has one.
    var kind: String {
        // The type of a datagram follows the sender's epoch, which has one byte in these runs.
        if isDatagram { return "datagram \(bytes[42])" }
        switch bytes[4] {
        case 11, 12, 19, 21, 22, 24, 25, 26, 30, 40, 41: return "frame \(bytes[4]).\(bytes[5])"
        case 17: return "frame 17.\(bytes[6 + Int(bytes[5])])"
        default: return "frame \(bytes[4])"
        }
    }

    /// Whether this is a datagram or hello of a release that has no version in common with this one.
    var isOutdated: Bool {
        guard bytes.count > 10, isDatagram || bytes[4] == Frame.FrameType.hello.rawValue else { return false }
        return bytes[isDatagram ? 8 : 10] < Frame.protocols.lowerBound
    }

    var line: String {
        let digits = bytes.map { ($0 < 16 ? "0" : "") + String($0, radix: 16) }
        return "\(kind) \(isReadWhole ? "whole" : "lenient") \(digits.joined())"
    }

    /// Whether a node notices that the last byte is missing. One that ignores the message or its last field does not.
    var isReadWhole: Bool {
        let body = Array(bytes.dropFirst(4).dropLast())
        var checksum: [UInt8] = []
        checksum.append(littleEndian: UInt32(truncatingIfNeeded: XXH64.hash(body.span.bytes)))
        return !Sample(bytes: checksum + body, isDatagram: isDatagram).isAccepted
    }

    /// Whether a new node takes the message from a peer without counting a fault or closing the link.
    var isAccepted: Bool {
        let type = isDatagram ? nil : bytes.dropFirst(4).first.flatMap { Frame.FrameType(rawValue: $0) }
        let (node, peer) = (Listener(1, hasKey: type == .keys), Listener(2, hasKey: type == .keys))
        let link = LinkID(1)
        node.open(link)
        if !isDatagram, type != .hello {
            let greeting = peer.open(link)
            for case .write(_, let range) in greeting.list { node.feed(.linkFrame(link), Array(greeting.bytes[range])) }
        }
        let effects = node.feed(isDatagram ? .datagram(from: peer.address) : .linkFrame(link), bytes)
        let closes = effects.list.contains { if case .hangUp = $0 { true } else { false } }
        // A recorded hello belongs to another cluster, so its link is always closed.
        return node.faults == 0 && (type == .hello || !closes)
    }
}

/// A node outside any simulation. It is at the oldest version, and supports the next one.
private final class Listener {
    let address: Address
    private let key: ClusterKey?
    private var core: NodeCore
    private static let now = Instant(milliseconds: 1_000)

    init(_ number: UInt64, hasKey: Bool) {
        address = Address(ipv4: 0x7f00_0000 + UInt32(number), port: 7_946)
        key = hasKey ? ClusterKey(random: Array(1...36), createdMs: 0) : nil
        var settings = NodeSettings(
            name: "listener-\(number)", replica: ReplicaID(number), advertise: address,
            seeds: [Address(ipv4: 0x7f00_0003, port: 7_946)])
        settings.supportedVersions = VersionInvariants.old...VersionInvariants.new
        settings.secrets = key.map {
            .init(KeyRing([$0]), sealing: $0.id, cipher: ToyCipher(SeededRandom(seed: number)))
        }
        core = NodeCore(settings, wallMilliseconds: 1_800_000_000_000, now: Self.now, rng: SeededRandom(seed: number))
    }

    var faults: Int {
        let datagrams = core.engine.kernel.cluster.membership.counters
        let counts = [
            core.engine.kernel.cluster.badFrames, core.engine.kernel.cluster.unknownFrames, datagrams.malformed,
            datagrams.unknownType, datagrams.foreignVersion, datagrams.foreignCluster,
        ]
        return counts.reduce(0, +)
    }

    @discardableResult
    func open(_ link: LinkID) -> Effects { feed(.linkOpened(link, dialled: nil, key: key?.id), []) }

    @discardableResult
    func feed(_ input: NodeCore.Input, _ bytes: [UInt8]) -> Effects {
        var effects = Effects()
        core.handle(input, bytes.span.bytes, now: Self.now, into: &effects)
        return effects
    }
}

extension Command {
    static let messages = Command(
        name: "messages", operands: "FILE",
        summary: "check that nodes read the recorded frames and datagrams of a release",
        options: [("--record", "write the messages of this build to the file first")]
    ) { (arguments) throws(UsageError) in
        let records = arguments.flag("--record")
        guard let path = arguments.word() else { throw UsageError("name the file with the messages") }
        try arguments.end()
        if records {
            let lines: [String]
            do throws(Violation) { lines = try PeerMessages.record() } catch {
                Terminal.printError("a scenario has failed: \(error.invariant): \(error.detail)")
                return false
            }
            guard Terminal.write(lines.joined(separator: "\n") + "\n", to: path) else {
                throw UsageError("cannot write \(path)")
            }
        }
        guard let lines = Terminal.lines(of: path), !lines.isEmpty else { throw UsageError("no messages in \(path)") }
        let problems = lines.compactMap(PeerMessages.problem)
        for problem in problems { print(problem) }
        print("\(lines.count - problems.count) of \(lines.count) messages are read as before")
        return problems.isEmpty
    }
}
