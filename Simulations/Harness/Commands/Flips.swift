import CRDT
import Engine
import Events
import Gossip
import Graph
import JSON
import NodeCore
import ServiceKit

/// `simulate flips`: checks that a node never silently serves corrupted data.
///
/// Short runs with crashes produce data directories. An isolated node is started on each directory, first intact and
/// then repeatedly with one bit flipped. It must either return the same responses as before or report the damage, and
/// it must not crash. Half of the runs have a short log and an archive, whose segments get half of the flips.
struct Flips {
    /// The total number of bits to flip.
    let count: Int
    /// The seed of the first run that produces directories.
    let from: UInt64

    private static let perDirectory = 100

    /// The result of starting a node on a damaged directory.
    private enum Outcome: Hashable {
        /// The responses are unchanged and no damage is reported, because the bit was unused.
        case same
        /// The responses are unchanged, and the node reports the damage.
        case reported
        /// The responses are incomplete or refused, and the node reports the damage.
        case reportedWithLoss
        /// The node refuses to start, and its error suggests `--accept-loss`.
        case refused

        var text: String {
            switch self {
            case .same: "the bit is unused, and the responses are unchanged"
            case .reported: "the node reports the damage, and the responses are unchanged"
            case .reportedWithLoss: "the node reports the damage, and waits for a peer or serves the remaining data"
            case .refused: "the node refuses to start, and explains how to continue"
            }
        }
    }

    /// A node without a network.
    private struct IsolatedNode: ~Copyable {
        var core: NodeCore
        var words: [String] = []
        var archive = Archive()
        var files: ArchiveFolder
        var jobs: [ArchiveJob] = []

        /// Starts a node on a directory. Its commits and archive jobs complete immediately.
        init(_ settings: NodeSettings, _ disk: inout Disk, acceptsLoss: Bool) throws(StoreError) {
            var opening = DataOpening(freshReplica: ReplicaID(0xf1))
            opening.acceptsLoss = acceptsLoss
            core = try NodeCore.open(
                settings, &disk, opening, wallMilliseconds: Flips.wallMs, now: Flips.moment,
                rng: SeededRandom(seed: (1, 2, 3, 4)), progress: { _, _ in })
            files = disk.archive
            // The first iteration creates the segment, and the second commits the records of the start.
            for input in [.tick, .turnEnded, .turnEnded] as [NodeCore.Input] { _ = give(input) }
        }

        mutating func give(_ input: NodeCore.Input) -> [UInt8]? {
            var effects = Effects()
            let nothing: [UInt8] = []
            core.handle(input, nothing.span.bytes, now: Flips.moment, into: &effects)
            var response: [UInt8]?
            for effect in effects.list {
                switch effect {
                case .reply(_, let reply, let body): response = reply.status == 200 ? Array(effects.bytes[body]) : nil
                case .log(let level, let text): if level >= .warning { words.append(text) }
                case .disk(.commit), .disk(.segment): response = give(.disk(.committed(hasCapacity: true))) ?? response
                case .archive(let job): jobs.append(job)
                default: break
                }
            }
            while !jobs.isEmpty {
                let job = jobs.removeFirst()
                let result = archive.perform(job, &files)
                response = give(.archive(result)) ?? response
                response = give(.turnEnded) ?? response
            }
            return response
        }

        /// The responses to reads of all events, graph nodes and signals; nil for a refused read.
        mutating func everything() -> [[UInt8]?] {
            let at = Flips.wallMs + 600_000
            var requests: [Request] = [
                .get("/api/events?limit=100000"), .get("/api/graph/nodes?limit=10000"),
                .get("/api/signals", query: ["at": at]),
            ]
            // These lists use the indexes of the archive.
            for scope in ClientPool.scopes { requests.append(.get("/api/events/scope/\(scope)")) }
            for topic in ClientPool.topics { requests.append(.get("/api/events/topic/\(topic)")) }
            return requests.map { give(.request(RequestID(1), $0, by: .local)) }
        }
    }

    /// The wall time at which the isolated node starts. It is shortly after the run, because a node that was down for
    /// long waits for its peers before it serves reads.
    private static let wallMs: UInt64 = 1_767_225_600_000 + 60_000
    private static let moment = Instant(milliseconds: 1_000_000)

    /// Runs all flips and prints a summary. Returns false at the first violation.
    func run() -> Bool {
        var outcomes: [Outcome: Int] = [:]
        var done = 0
        var directories = 0
        var seed = from
        while done < count {
            for (settings, disk) in Self.directories(seed) where done < count {
                directories += 1
                do throws(Violation) {
                    for outcome in try flip(settings, disk, seed: seed, count: min(Self.perDirectory, count - done)) {
                        outcomes[outcome, default: 0] += 1
                        done += 1
                    }
                } catch {
                    print("violated: \(error.invariant): \(error.detail)")
                    print("again: swift run -c release simulate flips --count \(Self.perDirectory * 10) --from \(seed)")
                    return false
                }
            }
            seed += 1
        }
        print("\(done) bits flipped in \(directories) data directories")
        for outcome in [Outcome.same, .reported, .reportedWithLoss, .refused] {
            print(
                "\(String(repeating: " ", count: max(0, 8 - "\(outcomes[outcome] ?? 0)".count)))"
                    + "\(outcomes[outcome] ?? 0)  \(outcome.text)")
        }
        return true
    }

    /// Simulates a short run, and returns the settings and the disk of each node.
    private static func directories(_ seed: UInt64) -> [(NodeSettings, Disk)] {
        var rng = SeededRandom(seed: (seed, 0x66_6c69_7073, 0, 0))
        var options = Options.withoutServices
        options.size = 1 + Int(rng.below(3))
        options.agents = 3
        options.postIntervalMs = 150
        options.filler = rng.below(3) == 0 ? 2_000 : 0
        options.roamers = 0
        options.clients = 0
        options.profile = .fast
        options.disks = (1 << UInt64(options.size)) - 1
        options.segmentBytes = rng.below(2) == 0 ? 8 << 10 : 1 << 20
        var history = SeededRandom(seed: (seed, 0x61_7263_6869_7665, 0, 0))
        if history.below(2) == 0 { (options.keptEntries, options.archiveBytes) = (60, 64 << 20) }
        let world = Cluster(seed: seed, options: options)
        do throws(Violation) {
            world.startAll()
            world.startClientPool()
            for _ in 0..<1 + rng.below(4) {
                try world.run(milliseconds: 2_000 + rng.below(6_000))
                let node = Int(rng.below(UInt64(options.size)))
                world.crash(node)
                try world.run(milliseconds: 200)
                world.startAll()
            }
            // Let the last commits finish, so that no directory ends with a torn write.
            world.stopClientPool()
            try world.run(milliseconds: 3_000)
        } catch {
            preconditionFailure("a run with intact disks violates no invariant: \(error) with seed \(seed)")
        }
        return world.nodes.compactMap { node in
            guard var disk = node.disk, !disk.isBusy else { return nil }
            disk.kill()
            disk.mount()
            return (world.settings(of: node), disk)
        }
    }

    private func flip(
        _ settings: NodeSettings, _ whole: Disk, seed: UInt64, count: Int
    ) throws(Violation) -> [Outcome] {
        var rng = SeededRandom(seed: (seed, 0x62_6974, settings.advertise.low, 0))
        var disk = whole
        guard case .success(var lone) = Self.start(settings, &disk) else {
            throw Violation("a node starts from an intact directory", "a node of the run with seed \(seed)")
        }
        let before = lone.everything()
        guard before.allSatisfy({ $0 != nil }), lone.words.isEmpty else {
            throw Violation(
                "an intact directory is served completely and without warnings", lone.words.joined(separator: "; "))
        }
        var outcomes: [Outcome] = []
        let files = try? disk.files()
        for _ in 0..<count {
            var broken = whole
            if whole.archive.usedBytes > 0, rng.below(2) == 0 {
                let (at, bit) = (Int(rng.below(UInt64(whole.archive.usedBytes))), UInt8(rng.below(8)))
                let place = broken.archive.flip(at: at, bit: bit)
                outcomes.append(try outcome(settings, broken, before, place))
                continue
            }
            let file = (files ?? [])[Int(rng.below(UInt64(files?.count ?? 1)))]
            let size = (try? broken.size(of: file)) ?? 1
            let (at, bit) = (Int(rng.below(max(1, size))), UInt8(rng.below(8)))
            broken.flip(file, at: at, bit: bit)
            outcomes.append(try outcome(settings, broken, before, "bit \(bit) of byte \(at) of \(size) in \(file)"))
        }
        return outcomes
    }

    private func outcome(
        _ settings: NodeSettings, _ broken: Disk, _ before: [[UInt8]?], _ place: String
    ) throws(Violation) -> Outcome {
        var disk = broken
        switch Self.start(settings, &disk) {
        case .success(var lone):
            let after = lone.everything()
            let isReported = lone.words.contains { word in
                ["damaged", "incomplete commit", "never completed"].contains { word.contains($0) }
            }
            if after == before { return isReported ? .reported : .same }
            guard isReported else { throw Violation("a node reports damage that changes its responses", place) }
            return .reportedWithLoss
        case .failure(let error):
            guard error.cause == .damaged, error.message.contains("--accept-loss") else {
                throw Violation("a refusal to start suggests --accept-loss", "\(place): \(error.message)")
            }
            var again = broken
            guard case .success = Self.start(settings, &again, acceptsLoss: true) else {
                throw Violation("a damaged node starts with --accept-loss", place)
            }
            return .refused
        }
    }

    private static func start(
        _ settings: NodeSettings, _ disk: inout Disk, acceptsLoss: Bool = false
    ) -> Result<IsolatedNode, StoreError> {
        do throws(StoreError) {
            return .success(try IsolatedNode(settings, &disk, acceptsLoss: acceptsLoss))
        } catch {
            return .failure(error)
        }
    }
}
