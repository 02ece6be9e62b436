import CRDT
import Gossip
import Testing
@testable import Events
@testable import Graph

@testable import Chats
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

/// A data directory in memory.
struct MemoryDirectory: DataDirectory {
    var contents: [DataFile: [UInt8]] = [:]
    var quarantined: Set<DataFile> = []

    mutating func files() -> [DataFile] { contents.keys.sorted() }
    mutating func size(of file: DataFile) -> UInt64 { UInt64(contents[file]?.count ?? 0) }
    mutating func read(_ file: DataFile, from offset: UInt64, count: Int) -> [UInt8] {
        Array((contents[file] ?? []).dropFirst(Int(offset)).prefix(count))
    }
    mutating func quarantine(_ file: DataFile) { quarantined.insert(file) }
}

/// A single durable node with an in-memory disk. Tests control when disk jobs complete, and can fill the disk.
struct StoreWorld {
    var directory = MemoryDirectory()
    var node: RunningNode
    var now = Instant(milliseconds: 1_000)
    /// Pending disk jobs, oldest first.
    var jobs: [DiskJob] = []
    /// The number of completed commits.
    var commits = 0
    /// Whether disk jobs complete immediately. If not, the test calls `work()`.
    var isPrompt = true
    /// Whether commits fail for lack of space.
    var isFull = false
    var replies: [(request: UInt64, status: UInt16, text: String)] = []
    /// Messages sent to sessions.
    var sent: [(session: UInt64, text: String)] = []
    var lines: [String] = []
    var kinds: [String] = []
    private var unfinished: [UInt64: [UInt8]] = [:]
    private var starts: UInt64 = 0
    private var requests: UInt64 = 0
    var settings: NodeSettings

    static let wallMs: UInt64 = 1_740_000_030_123

    init(
        segmentBytes: Int? = nil, seeds: [Address] = [], retention: ReplicatedLog.Retention = .init(),
        archiveBytes: Int = 0
    ) throws {
        settings = NodeSettings(
            name: "n", replica: ReplicaID(1), advertise: Address(ipv4: 0x7f00_0001, port: 7946), seeds: seeds,
            replication: .init(retention: retention))
        (settings.segmentBytes, settings.archiveBytes) = (segmentBytes, archiveBytes)
        // The node has founded its cluster, and its seeds have joined it later.
        settings.founding = .shared(ClusterID(origin: 1), isFounder: true)
        node = try Self.open(settings, &directory, 0, now)
        settings.founding = .shared(ClusterID(origin: 1), isFounder: seeds.isEmpty)
        feed(.tick)
        feed(.turnEnded)
    }

    private static func open(
        _ settings: NodeSettings, _ directory: inout MemoryDirectory, _ starts: UInt64, _ now: Instant,
        _ change: (inout DataOpening) -> Void = { _ in }
    ) throws -> RunningNode {
        var opening = DataOpening(freshReplica: ReplicaID(0xb0 + starts))
        change(&opening)
        return RunningNode(
            try NodeCore.open(
                settings, &directory, opening, wallMilliseconds: wallMs + now.milliseconds, now: now,
                rng: SeededRandom(seed: starts + 1)
            ) { _, _ in })
    }

    /// Simulates a crash and a restart: pending jobs are lost, and a new core recovers from the directory.
    mutating func restart(_ change: (inout DataOpening) -> Void = { _ in }) throws {
        starts += 1
        jobs.removeAll()
        unfinished.removeAll()
        now = now.advanced(milliseconds: 500)
        node = try Self.open(settings, &directory, starts, now, change)
        isPrompt = true
        feed(.tick)
        feed(.turnEnded)
    }

    // MARK: - Inputs

    mutating func feed(_ input: NodeCore.Input, _ body: String = "") {
        var effects = Effects()
        let bytes = Array(body.utf8)
        node.core.handle(input, bytes.span.bytes, now: now, into: &effects)
        for effect in effects.list {
            switch effect {
            case .reply(let id, let reply, let range):
                replies.append((id.rawValue, reply.status, String(decoding: effects.bytes[range], as: UTF8.self)))
            case .send(let session, let range):
                sent.append((session.rawValue, String(decoding: effects.bytes[range], as: UTF8.self)))
            case .log(_, let text): lines.append(text)
            case .disk(let job): jobs.append(job)
            default: kinds.append("\(effect)".prefix { $0 != "(" }.description)
            }
        }
        while isPrompt, !jobs.isEmpty { work() }
    }

    /// Writes a document.
    mutating func put(_ document: String, _ changes: [DocumentMap.Change]) {
        var effects = Effects()
        var reaction = Reaction(now: now, taking: &effects)
        #expect(throws: Never.self) { try node.core.engine.put(document, changes, &reaction) }
        node.core.follow(&reaction)
    }

    /// Completes the oldest pending disk job.
    mutating func work() {
        guard !jobs.isEmpty else { return }
        switch jobs.removeFirst() {
        case .commit(let bytes):
            guard !isFull else { return feed(.disk(.full)) }
            let newest = directory.contents.keys.filter { $0.kind == .segment }.max()!
            directory.contents[newest]! += bytes
            commits += 1
            feed(.disk(.committed(hasCapacity: true)))
        case .segment(let number, let bytes):
            guard !isFull else { return feed(.disk(.full)) }
            directory.contents[.segment(number)] = bytes
            commits += 1
            feed(.disk(.committed(hasCapacity: true)))
        case .probeSpace: feed(.disk(.room(!isFull)))
        case .snapshot(let number, let bytes): unfinished[number, default: []] += bytes
        case .finishSnapshot(let number):
            directory.contents[.snapshot(number)] = unfinished.removeValue(forKey: number)
            feed(.disk(.snapshotSaved(number)))
        case .dropSnapshot(let number): unfinished[number] = nil
        case .remove(let files): for file in files { directory.contents[file] = nil }
        }
    }

    /// Advances the clock, with one turn every `step` milliseconds.
    mutating func pass(milliseconds: UInt64, step: UInt64 = 1) {
        for _ in 0..<milliseconds / step {
            now = now.advanced(milliseconds: step)
            feed(.tick)
            feed(.turnEnded)
        }
    }

    /// Sends a request and ends the turn. Returns nil if the response is still pending.
    @discardableResult
    mutating func send(_ request: Request, _ body: String = "", ack: AckLevel = .local) -> (
        status: UInt16, text: String
    )? {
        requests += 1
        let id = requests
        feed(.request(RequestID(id), request, by: .local, ack: ack), body)
        feed(.turnEnded)
        return replies.last { $0.request == id }.map { ($0.status, $0.text) }
    }

    @discardableResult
    mutating func post(_ number: Int, _ type: String = "proposal", filler: Int = 0) -> UInt16? {
        send(.post("/api/events"), Self.event(number, type, filler: filler))?.status
    }

    static func event(_ number: Int, _ type: String = "proposal", filler: Int = 0) -> String {
        let digits = String(number, radix: 16)
        let id = "00000000-0000-4000-8000-" + String(repeating: "0", count: 12 - digits.utf8.count) + digits
        let text = String(repeating: "x", count: filler)
        return "{\"id\":\"\(id)\",\"type\":\"\(type)\",\"scope\":\"ui\",\"trace_id\":\"t\",\"agent_id\":\"a\","
            + "\"payload\":{\"action\":\"p\(number % 7)\",\"value\":0.1,\"text\":\"\(text)\"}}"
    }

    /// The node's events, graph and signals, as response bodies that can be compared across restarts.
    mutating func everything() -> [String] {
        let at = Self.wallMs + 3_600_000
        return [
            Request.get("/api/events?limit=100000"), .get("/api/graph/nodes?limit=1000"),
            .get("/api/signals", query: ["at": at]),
        ].map { send($0)?.text ?? "nothing" }
    }
}
