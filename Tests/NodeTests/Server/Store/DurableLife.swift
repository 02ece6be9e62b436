import CRDT
@testable import Engine
import Foundation
import Gossip
import NodeCore
import JSON
import Testing

@testable import Server

/// A crash test harness: the real core, write-ahead log, recovery and disk writer on a `FaultyDisk`. The node handles
/// requests, is killed at arbitrary points, and recovers from the disk.
struct DurableLife: ~Copyable {
    let disk: FaultyDisk
    private let longest: Int
    private var writer: DiskWriter<FaultyDisk>
    private var core: NodeCore?
    private var effects = Effects()
    private var jobs: [DiskJob] = []
    private var results: [DiskResult] = []
    private var now = Instant(milliseconds: 1_000)
    private var rng: SeededRandom
    private var nextRequest: UInt64 = 1
    /// The event number of each write that has no response yet, by request id.
    private var pendingWrites: [UInt64: Int] = [:]
    private var responses: [UInt64: (status: UInt16, text: String)] = [:]
    /// The number of writes sent, and the responses to the acknowledged ones by event number.
    private(set) var count = 0
    private(set) var acknowledged: [Int: String] = [:]
    /// The log lines of the core.
    private(set) var lines: [String] = []
    private(set) var starts = 0
    private(set) var snapshots = 0
    private(set) var timesFull = 0
    private(set) var lossesOfPower = 0

    static let startMs: UInt64 = 1_740_000_000_000

    /// Starts with an empty disk. Every seventh event has `longest` bytes: the more, the sooner segments and snapshots
    /// follow each other.
    init(seed: UInt64, longest: Int) {
        self.longest = longest
        disk = FaultyDisk(seed: seed)
        rng = SeededRandom(seed: seed)
        writer = Self.writer(disk)
    }

    private static func writer(_ disk: FaultyDisk) -> DiskWriter<FaultyDisk> {
        DiskWriter(disk, directory: "data", room: .init(step: 1 << 16), clock: { 0 })
    }

    /// Whether a node runs.
    var isAlive: Bool { core != nil }

    /// The event of this number, with its id and a payload whose length depends on the number.
    private func event(_ number: Int) -> String {
        let length = number % 7 == 0 ? longest : number % 3 == 0 ? 3_000 : 50
        let text = String(repeating: "\(number),", count: length / 6)
        return
            "{\"id\":\"\(Self.id(number))\",\"type\":\"reward\",\"scope\":\"s\",\"trace_id\":\"t\",\"agent_id\":\"a\","
            + "\"parent_ids\":[],\"payload\":{\"pattern\":\"p\",\"value\":0.01,\"text\":\"\(text)\"}}"
    }

    private static func id(_ number: Int) -> String {
        let digits = String(number, radix: 16)
        return "00000000-0000-4000-8000-" + String(repeating: "0", count: 12 - digits.count) + digits
    }

    // MARK: - Living

    /// Starts a node from the disk.
    mutating func start() throws(StoreError) {
        // In a real node, `DirectoryLock` does this.
        for name in disk.fileNames where name.hasSuffix(".tmp") { try? disk.remove(name) }
        writer = Self.writer(disk)
        (jobs, results, pendingWrites) = ([], [], [:])
        var directory = FaultyDirectory(disk)
        if let newest = directory.files().last(where: { $0.kind == .segment }) {
            // No node starts if the disk fails or loses power here.
            do { try writer.resync(newest) } catch { return }
        }
        let settings = NodeSettings(
            name: "n", replica: ReplicaID(1), advertise: Address(ipv4: 0x7f00_0001, port: 7_946),
            replication: .init(retention: .init(bytes: 8 << 20)))
        var opening = DataOpening(freshReplica: ReplicaID(rng.next() | 1))
        // The node has no peers, so any damage ends the test.
        opening.acceptsLoss = false
        now = now.advanced(milliseconds: 1_000)
        core = try NodeCore.open(
            settings, &directory, opening, wallMilliseconds: Self.startMs + now.milliseconds, now: now,
            rng: SeededRandom(seed: rng.next()), progress: { _, _ in })
        #expect(directory.quarantined.isEmpty, "nothing that was written and synced is damaged")
        starts += 1
        feed(.tick)
    }

    /// Kills the process.
    mutating func kill() {
        core = nil
        effects.removeAll()
    }

    /// One random step: a write, a disk job, a result of the disk, the end of a turn, or time.
    mutating func step() {
        switch rng.below(16) {
        case 0..<3: write()
        case 3..<7: workOnDisk()
        case 7..<11: if !results.isEmpty { feed(.disk(results.removeFirst())) }
        case 11..<14: feed(.turnEnded)
        default:
            now = now.advanced(milliseconds: 1 + rng.below(3))
            feed(.tick)
        }
    }

    /// Runs until all disk jobs and responses are complete.
    mutating func settle() {
        var idle = 0
        // A node looks for space on a full disk once a second.
        while isAlive, idle < 8 {
            idle = jobs.isEmpty && results.isEmpty ? idle + 1 : 0
            while isAlive, !jobs.isEmpty { workOnDisk() }
            while isAlive, !results.isEmpty { feed(.disk(results.removeFirst())) }
            now = now.advanced(milliseconds: idle > 2 ? 400 : 2)
            feed(.tick)
            feed(.turnEnded)
        }
    }

    private mutating func write() {
        count += 1
        pendingWrites[nextRequest] = count
        nextRequest += 1
        let bytes = Array(event(count).utf8)
        feed(.request(RequestID(nextRequest - 1), .post("/api/events"), by: .local), bytes)
    }

    private mutating func workOnDisk() {
        guard !jobs.isEmpty, isAlive else { return }
        let job = jobs.removeFirst()
        if let result = writer.perform(job) {
            if case .snapshotSaved = result { snapshots += 1 }
            if case .full = result { timesFull += 1 }
            results.append(result)
        }
        if !disk.hasPower {
            lossesOfPower += 1
            kill()
        } else if writer.hasFailed {
            kill()
        }
    }

    private mutating func feed(_ input: NodeCore.Input, _ bytes: [UInt8] = []) {
        core?.handle(input, bytes.span.bytes, now: now, into: &effects)
        carryOut()
    }

    private mutating func carryOut() {
        for effect in effects.list {
            switch effect {
            case .disk(let job): jobs.append(job)
            case .reply(let request, let reply, let body):
                let text = String(decoding: effects.bytes[body], as: UTF8.self)
                if let number = pendingWrites.removeValue(forKey: request.rawValue) {
                    if reply.status == 201 { acknowledged[number] = text }
                } else {
                    responses[request.rawValue] = (reply.status, text)
                }
            case .log(_, let line): lines.append(line)
            default: break
            }
        }
        effects.removeAll()
    }

    // MARK: - Checking

    /// Compares all events of the node with those that were written.
    mutating func check() throws {
        settle()
        guard isAlive else { return }
        let request = nextRequest
        nextRequest += 1
        feed(.request(RequestID(request), .get("/api/events?limit=100000"), by: .local))
        settle()
        guard isAlive else { return }
        let found = responses.removeValue(forKey: request)
        let response = try #require(found)
        #expect(response.status == 200)
        let list = try #require(
            try JSONSerialization.jsonObject(with: Data(response.text.utf8)) as? [[String: Any]])
        var held: Set<Int> = []
        var order: [Int] = []
        for shown in list {
            let id = try #require(shown["id"] as? String)
            let number = try #require(Int(id.suffix(12), radix: 16))
            #expect(held.insert(number).inserted, "event \(number) twice")
            order.append(number)
            let written = try #require(
                try JSONSerialization.jsonObject(with: Data(event(number).utf8)) as? [String: Any])
            for (key, value) in written {
                #expect((shown[key] as? NSObject) == (value as? NSObject), "\(key) of event \(number)")
            }
        }
        #expect(order == order.sorted(by: >), "the newest first, in the order in which they were written")
        let missing = acknowledged.keys.filter { !held.contains($0) }.sorted()
        #expect(missing.isEmpty, "acknowledged and lost: \(missing)")
        #expect(held.allSatisfy { (1...max(1, count)).contains($0) }, "nobody wrote that")
    }
}
