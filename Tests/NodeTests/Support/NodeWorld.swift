import CRDT
import Foundation
import Soak
import Testing
@testable import Events

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import ServiceKit
@testable import SoormaEvents
@testable import Work

/// A node's response to a request.
struct TestResponse {
    let status: UInt16
    let text: String
    let tick: UInt64?
    /// The text of `Hypha-Stamp`; empty for none.
    var stamp = ""
    /// The text of `ETag`, without its quotes; empty for none.
    var tag = ""
    /// The texts of `Hypha-Clock`, `Hypha-Clock-Behind` and `Hypha-Clock-Lost`; empty for none.
    var clock = ""
    var behind = ""
    var lost = ""
    /// The text of `Hypha-Ack`; empty for none.
    var ack = ""
    /// The cursor of the next page, if a list continues.
    var cursor: String?

    /// The body as a JSON object; empty if it is not one.
    var object: [String: Any] {
        (try? JSONSerialization.jsonObject(with: Data(text.utf8))) as? [String: Any] ?? [:]
    }
    /// The body as an array of JSON objects; empty if it is not one.
    var list: [[String: Any]] {
        (try? JSONSerialization.jsonObject(with: Data(text.utf8))) as? [[String: Any]] ?? []
    }
    var id: String { object["id"] as? String ?? "" }
    var message: String { object["message"] as? String ?? "" }
    var signals: [String] { object["signals"] as? [String] ?? [] }
}

/// Holds a `NodeCore`, which is noncopyable, by reference.
///
/// It also checks that services derive their views from the replicated state alone: at the end of every test it
/// rebuilds the services, and verifies that each read request of the test gets the same response before and after.
final class RunningNode {
    var core: NodeCore
    var blobs = BlobFiles()
    /// The read requests of the test, keyed by their description.
    private var reads: [String: Request] = [:]
    private var now = Instant(milliseconds: 0)

    init(_ core: consuming NodeCore) { self.core = core }

    deinit {
        finishWork()
        let before = reads.mapValues { look($0) }
        var effects = Effects()
        core.rebuild(now: now, into: &effects)
        for case .blob(let job) in effects.list { blobs.jobs.append(job) }
        finishWork()
        for (read, response) in before {
            let after = look(reads[read]!)
            // A 503 means that the service is not ready yet. `text` ignores `has_more`, because a queue group scans its
            // logs incrementally.
            let text = (Self.text(response), Self.text(after))
            guard text.0 != text.1, after.status != 503 else { continue }
            Issue.record(
                """
                \(read) has a different response after a rebuild: \(text.0) became \(text.1)
                """)
        }
    }

    private func look(_ request: Request) -> (status: UInt16, body: [UInt8]) {
        core.look(request, now: now) { [blobs] in blobs.files[$0]?.bytes }
    }

    /// Runs up to 100 more turns, so that background work can finish.
    private func finishWork() {
        for _ in 0..<100 {
            var effects = Effects()
            core.handle(blobs.runNext().map { .blob($0) } ?? .tick, RawSpan(), now: now, into: &effects)
            for case .blob(let job) in effects.list { blobs.jobs.append(job) }
            let isDue = !blobs.jobs.isEmpty || core.services.wake.map { $0 <= now } ?? false
            guard isDue || core.engine.transfers.merge != nil || Soak.isOn else { return }
        }
    }

    private static func text(_ response: (status: UInt16, body: [UInt8])) -> String {
        "\(response.status) \(String(decoding: response.body, as: UTF8.self))"
            .replacingOccurrences(of: #""has_more":true"#, with: #""has_more":false"#)
    }

    func note(_ input: NodeCore.Input, now: Instant) {
        self.now = now
        guard case .request(_, let request, _, _, _) = input, request.traits.kind == .read else { return }
        reads["\(request)"] = request
    }

    var engine: Engine { _read { yield core.engine } }
    var isCatchingUp: Bool { !core.engine.kernel.allows(.read) }
}

/// An in-memory cluster of node cores, with a network and a clock that the test controls.
///
/// Frames between nodes are queued until the test calls `deliver()` or `run(milliseconds:)`, and time advances only on
/// request. After each input the node's invariants are checked, and each response is validated against its route's
/// schema. The effects that tests inspect are recorded in arrays indexed by node.
struct NodeWorld {
    private(set) var nodes: [RunningNode] = []
    /// Messages sent to single sessions, per node.
    private(set) var sent: [[(session: SessionID, text: String)]] = []
    /// Messages broadcast on channels, per node.
    private(set) var broadcasts: [[(channel: ChannelID, text: String)]] = []
    /// The current channel of each session that has one, per node.
    private(set) var tuned: [[SessionID: ChannelID]] = []
    /// Requests that became event streams, per node.
    private(set) var streams: [[UInt64]] = []
    /// All messages that each session received, directly or through its channel, in order, per node.
    private(set) var received: [[SessionID: [String]]] = []
    /// Channels closed, per node.
    private(set) var closedChannels: [[ChannelID]] = []
    /// Log lines, per node.
    private(set) var lines: [[String]] = []
    /// All responses, per node.
    private(set) var replies: [[(request: UInt64, response: TestResponse)]] = []
    /// The wake-up time that each node last requested.
    private(set) var wakes: [Instant?] = []
    var now = Instant(milliseconds: 1_000)
    /// Whether nodes can dial each other and exchange datagrams. Without it, tests create links with `link`.
    var hasNetwork = false
    /// The nodes on one side of a partition. They reach each other, but none of the remaining nodes.
    var cutOff: Set<Int> = [] {
        didSet {
            for (link, ends) in ends where isCut(ends[0], ends[1]) { close(link, noticedBy: ends) }
        }
    }
    /// Nodes whose outgoing frames are held back. They still respond to clients.
    var silent: Set<Int> = [] {
        didSet {
            inputs += held.filter { !silent.contains($0.from) }.map { ($0.to, $0.input, $0.bytes) }
            held.removeAll { !silent.contains($0.from) }
        }
    }
    /// For each node, the types of frame that never reach it. Its links stay open.
    var lostFrames: [Int: [Frame.FrameType]] = [:]
    /// Nodes whose disk has only its reserve left. That affects their blobs, and any write-ahead log.
    var fullDisks: Set<Int> = []
    /// Nodes whose write-ahead log never completes the commits that they submit from now on.
    var stuckDisks: Set<Int> = []
    /// Responses must conform to their schemas. Off for tests that forge events, which a node serves as they are stored.
    var checksResponses = true
    /// The sessions that each node closed, with the close code.
    private(set) var closedSessions: [[(session: SessionID, code: UInt16)]] = []
    private var inputs: [(to: Int, input: NodeCore.Input, bytes: [UInt8])] = []
    private var held: [(from: Int, to: Int, input: NodeCore.Input, bytes: [UInt8])] = []
    private var ends: [LinkID: [Int]] = [:]
    private var nextLink: UInt64 = 1
    private let router: Router
    /// The last request under each number, per node, for checking its response.
    private var requests: [Int: [RequestID: Request]] = [:]
    private var repairsBySnapshot = false
    private var runningBlobJobs: Set<Int> = []
    private var withStore: Set<Int> = []

    /// Milliseconds since the Unix epoch on an exact clock, when a test begins.
    static let startMs: UInt64 = 1_740_000_030_123

    /// Creates one node per element of `clocksAheadMs`, which gives its clock offset. Replica ids are 0xa1, 0xa2 and so
    /// on. The nodes in `durable` advertise themselves as durable, but have no write-ahead log.
    init(
        clocksAheadMs: [Int64] = [0], logBytes: Int = 1 << 30, replication: Replication.Settings? = nil,
        profile: Profile = .lan, clockWaitMs: UInt64 = 2_000, durable: Set<Int> = [], router: Router = .standard
    ) {
        self.router = router
        for (i, aheadMs) in clocksAheadMs.enumerated() {
            add(
                aheadMs: aheadMs, replication: replication ?? .init(retention: .init(bytes: logBytes)),
                profile: profile, clockWaitMs: clockWaitMs, isDurable: durable.contains(i))
        }
    }

    /// Adds a node. With `hasNetwork`, it uses node 0 as its seed.
    mutating func add(
        aheadMs: Int64 = 0, replication: Replication.Settings = .init(), profile: Profile = .lan,
        clockWaitMs: UInt64 = 2_000, replica: ReplicaID? = nil, isDurable: Bool = false, documentsBytes: Int = 1 << 30,
        with change: (inout NodeSettings) -> Void = { _ in }
    ) {
        let i = nodes.count
        var settings = NodeSettings(
            name: "n\(i)", replica: replica ?? ReplicaID(0xa1 + UInt64(i)),
            advertise: Address(ipv4: 0x7f00_0001 + UInt32(i), port: 7946), httpAddress: "127.0.0.1:\(5000 + i)",
            seeds: hasNetwork && i > 0 ? [address(0)] : [], profile: profile, replication: replication,
            clockWaitMs: clockWaitMs)
        (settings.isDurable, settings.documentsBytes) = (isDurable, documentsBytes)
        change(&settings)
        let elapsed = now.milliseconds - 1_000
        nodes.append(
            RunningNode(
                NodeCore(
                    settings, wallMilliseconds: UInt64(Int64(Self.startMs + elapsed) + aheadMs), now: now,
                    rng: SeededRandom(seed: UInt64(i) + 1), router: router)))
        sent.append([])
        broadcasts.append([])
        (streams, received) = (streams + [[]], received + [[:]])
        tuned.append([:])
        closedChannels.append([])
        closedSessions.append([])
        lines.append([])
        replies.append([])
        wakes.append(hasNetwork ? now : nil)
    }

    /// Adds a node with a write-ahead log. Its disk confirms every job and stores nothing.
    mutating func addWithStore(profile: Profile) throws {
        add(profile: profile, isDurable: true)
        let i = nodes.count - 1
        let settings = nodes[i].engine.kernel.settings
        var directory = MemoryDirectory()
        nodes[i] = RunningNode(
            try NodeCore.open(
                settings, &directory, DataOpening(freshReplica: settings.replica),
                wallMilliseconds: Self.startMs + now.milliseconds - 1_000, now: now,
                rng: SeededRandom(seed: UInt64(i) + 1)
            ) { _, _ in })
        withStore.insert(i)
    }

    // MARK: - Requests

    /// The responses that node `i` has sent for a request id.
    func responses(_ i: Int, to request: UInt64 = 7) -> [TestResponse] {
        replies[i].filter { $0.request == request }.map(\.response)
    }

    /// Discards the recorded responses for a request id.
    mutating func forget(_ i: Int, _ request: UInt64) { replies[i].removeAll { $0.request == request } }

    mutating func send(_ i: Int, _ request: Request, by agent: Name? = nil, _ body: [UInt8]) -> TestResponse {
        feed(.request(RequestID(1), request, by: Credential(agent, .loopback)), body, to: i)!
    }

    mutating func send(_ i: Int, _ request: Request, by agent: Name? = nil, _ body: String = "") -> TestResponse {
        send(i, request, by: agent, Array(body.utf8))
    }

    /// Sends a request, and runs the cluster until the response arrives.
    mutating func sendAndWait(_ i: Int, _ request: Request, by agent: Name? = nil, _ body: String = "") -> TestResponse
    {
        forget(i, 7)
        if let response = feed(
            .request(RequestID(7), request, by: Credential(agent, .loopback)), Array(body.utf8), to: i)
        {
            return response
        }
        deliver()
        for _ in 0..<400 where responses(i).isEmpty { run(milliseconds: 20) }
        return responses(i).last ?? TestResponse(status: 0, text: "no answer", tick: nil)
    }

    /// Sends a request whose response may come later; `responses` returns it.
    mutating func begin(_ request: Request, by agent: Name? = nil, _ body: String = "", at i: Int, id: UInt64 = 7) {
        feed(.request(RequestID(id), request, by: Credential(agent, .loopback)), Array(body.utf8), to: i)
    }

    mutating func post(_ i: Int, _ event: String) -> TestResponse { send(i, .post("/api/events"), event) }

    /// Posts a SEMP event, with defaults for its required fields.
    mutating func post(
        _ i: Int, id: String? = nil, _ type: String, scope: String = "ui", trace: String = "t", parents: [String] = [],
        _ payload: String
    ) -> TestResponse {
        let id = id.map { "\"id\":\"\($0)\"," } ?? ""
        let parents = parents.map { "\"\($0)\"" }.joined(separator: ",")
        return post(
            i,
            "{\(id)\"type\":\"\(type)\",\"scope\":\"\(scope)\",\"trace_id\":\"\(trace)\",\"agent_id\":\"a\","
                + "\"parent_ids\":[\(parents)],\"payload\":\(payload)}")
    }

    /// Every signal's strength, as "scope/pattern". Read with the node's own parser: Foundation takes numbers through
    /// decimals and loses their last bit.
    mutating func strengths(_ i: Int, at: UInt64? = nil) -> [String: Double] {
        let text = send(i, .get("/api/signals", query: ["at": at])).text
        guard case .array(let list)? = try? JSONValue(Array(text.utf8)) else { return [:] }
        var strengths: [String: Double] = [:]
        for signal in list {
            guard let scope = signal["scope"]?.string, let pattern = signal["pattern"]?.string else { continue }
            strengths["\(scope)/\(pattern)"] = signal["strength"]?.double
        }
        return strengths
    }

    mutating func open(_ session: UInt64, at i: Int) { feed(.sessionOpened(SessionID(session), by: .local), [], to: i) }
    mutating func sendText(_ session: UInt64, _ text: String, to i: Int) {
        feed(.sessionText(SessionID(session)), Array(text.utf8), to: i)
    }
    mutating func close(_ session: UInt64, at i: Int) { feed(.sessionClosed(SessionID(session)), [], to: i) }

    /// The ids of all events that were broadcast on the session's current channel, in order.
    func delivered(_ session: UInt64, at i: Int) -> [String] {
        guard let channel = tuned[i][SessionID(session)] else { return [] }
        return broadcasts[i].filter { $0.channel == channel }.map { frame in
            let object = (try? JSONSerialization.jsonObject(with: Data(frame.text.utf8))) as? [String: Any]
            return (object?["data"] as? [String: Any])?["id"] as? String ?? ""
        }
    }

    // MARK: - Links

    /// Opens a link between two nodes and completes their handshake.
    @discardableResult
    mutating func link(_ a: Int, _ b: Int) -> LinkID {
        let id = LinkID(nextLink)
        nextLink += 1
        ends[id] = [a, b]
        feed(.linkOpened(id, dialled: address(b)), [], to: a)
        feed(.linkOpened(id, dialled: nil), [], to: b)
        deliver()
        return id
    }

    private func address(_ i: Int) -> Address { nodes[i].engine.kernel.settings.advertise }
    private func isCut(_ a: Int, _ b: Int) -> Bool { cutOff.contains(a) != cutOff.contains(b) }

    /// Closes the link between two nodes at both ends.
    mutating func unlink(_ a: Int, _ b: Int) {
        for (link, ends) in ends where Set(ends) == [a, b] { close(link, noticedBy: ends) }
    }

    private mutating func close(_ link: LinkID, noticedBy nodes: [Int]) {
        ends[link] = nil
        held.removeAll { if case .linkFrame(link) = $0.input { true } else { false } }
        inputs.removeAll {
            switch $0.input {
            case .linkFrame(link), .linkDrained(link): true
            default: false
            }
        }
        for i in nodes { feed(.linkClosed(link), [], to: i) }
    }

    /// Delivers queued inputs until none are left, including those that the deliveries produce.
    mutating func deliver() {
        while !inputs.isEmpty {
            let next = inputs.removeFirst()
            feed(next.input, next.bytes, to: next.to)
        }
    }

    /// Advances the clock, wakes the nodes when they are due, and delivers frames without delay.
    mutating func run(milliseconds: UInt64) {
        let end = now.advanced(milliseconds: milliseconds)
        deliver()
        while let next = nodes.indices.filter({ (wakes[$0] ?? end.advanced(milliseconds: 1)) <= end })
            .min(by: { wakes[$0]! < wakes[$1]! })
        {
            now = max(now, wakes[next]!)
            wakes[next] = nil
            feed(.tick, [], to: next)
            deliver()
        }
        now = end
    }

    /// Advances the clock, but wakes only one node.
    mutating func tick(_ i: Int, afterMs: UInt64 = 0) {
        now = now.advanced(milliseconds: afterMs)
        feed(.tick, [], to: i)
    }

    /// Gives a test direct access to a node's core, for example to corrupt its state.
    mutating func tamper(_ i: Int, _ body: (inout NodeCore) -> Void) { body(&nodes[i].core) }

    mutating func metric(_ i: Int, _ name: String) -> Int? {
        let text = send(i, .get("/metrics")).text
        return text.split(separator: "\n").first { $0.hasPrefix("hypha_\(name) ") }
            .flatMap { Int($0.split(separator: " ")[1]) }
    }

    /// Passes one input to a node, executes the effects, and returns the response if there is one.
    @discardableResult
    mutating func feed(_ input: NodeCore.Input, _ bytes: [UInt8], to i: Int) -> TestResponse? {
        var effects = Effects()
        nodes[i].note(input, now: now)
        if case .request(let id, let request, _, _, _) = input { requests[i, default: [:]][id] = request }
        nodes[i].core.handle(input, bytes.span.bytes, now: now, into: &effects)
        nodes[i].core.checkInvariants()
        if withStore.contains(i) { nodes[i].core.handle(.turnEnded, RawSpan(), now: now, into: &effects) }
        return carryOut(effects, of: i)
    }

    /// Passes inputs to a node as one batch, and executes the effects. Returns the progress of each.
    @discardableResult
    mutating func feed(batch: [(input: NodeCore.Input, text: String)], to i: Int) -> [NodeCore.Progress] {
        var (effects, progress) = (Effects(), [NodeCore.Progress]())
        for (input, text) in batch {
            nodes[i].note(input, now: now)
            // The responses of one connection may belong to different routes, so none is checked against a schema.
            if case .request(let id, _, _, _, _) = input { requests[i]?[id] = nil }
            progress.append(nodes[i].core.add(input, Array(text.utf8).span.bytes, now: now, into: &effects))
        }
        carryOut(effects, of: i)
        feed(.backgroundWork, [], to: i)
        return progress
    }

    /// Runs `body` on a node's core outside any request, and executes the effects.
    mutating func act(_ i: Int, _ body: (inout NodeCore, inout Reaction) throws -> Void) rethrows {
        var effects = Effects()
        var reaction = Reaction(now: now, taking: &effects)
        try body(&nodes[i].core, &reaction)
        nodes[i].core.follow(&reaction)
        reaction.finish(into: &effects)
        carryOut(effects, of: i)
    }

    /// Makes a node's services rebuild their views.
    mutating func rebuild(_ i: Int) {
        var effects = Effects()
        nodes[i].core.rebuild(now: now, into: &effects)
        carryOut(effects, of: i)
    }

    /// Writes a document at a node.
    mutating func put(_ document: String, _ changes: [DocumentMap.Change], at i: Int) {
        act(i) { core, reaction in
            #expect(throws: Never.self) { try core.engine.put(document, changes, &reaction) }
        }
    }

    /// Lets a node continue under a new id, as if it had found an older process with its id.
    mutating func takeNewID(_ i: Int) {
        let other = address((i + 1) % nodes.count)
        act(i) { $0.engine.takeNewID(besides: other, &$1) }
    }

    /// Ends the partition. The nodes catch up by merging snapshots, as if the missing entries had been dropped.
    mutating func healByMerging() {
        let merged = cutOff.map { ($0, nodes[$0].engine.kernel.snapshotsRead) }
        (cutOff, repairsBySnapshot) = ([], true)
        run(milliseconds: 20_000)
        repairsBySnapshot = false
        for (i, before) in merged {
            #expect(nodes[i].engine.kernel.snapshotsRead > before, "node \(i) has merged no state")
        }
    }

    /// Turns a request for missing entries into a request for the whole state. Returns other frames unchanged.
    private static func requestingState(_ frame: [UInt8]) -> [UInt8] {
        guard frame[4] == Frame.FrameType.want.rawValue else { return frame }
        var out: [UInt8] = []
        let start = Frame.begin(.want, into: &out)
        out += [1] + frame.dropFirst(6)
        let range = Frame.end(start, into: &out)
        return Array(out[range])
    }

    @discardableResult
    private mutating func carryOut(_ effects: Effects, of i: Int) -> TestResponse? {
        func text(_ range: Range<Int>) -> String { String(decoding: effects.bytes[range], as: UTF8.self) }
        var response: TestResponse?
        for effect in effects.list {
            switch effect {
            case .reply(let request, let reply, let body):
                let recorded = TestResponse(
                    status: reply.status, text: text(body), tick: reply.tick,
                    stamp: reply.stamp?.description ?? "", tag: reply.tag?.description ?? "",
                    clock: text(reply.tokens.clock),
                    behind: text(reply.tokens.behind), lost: text(reply.tokens.lost), ack: reply.ack?.description ?? "",
                    cursor: reply.cursor)
                if checksResponses, let original = requests[i]?[request],
                    let violation = original.violation(status: reply.status, body: Array(effects.bytes[body]))
                {
                    Issue.record("\(original): \(violation)")
                }
                response = recorded
                replies[i].append((request.rawValue, recorded))
            case .send(let session, let range):
                sent[i].append((session, text(range)))
                received[i][session, default: []].append(text(range))
            case .message(let session, let subscription, let range):
                // Skip the two-byte length prefix.
                received[i][session, default: []].append("\(subscription): \(text(range.dropFirst(2)))")
            case .broadcast(let channel, let range, _):
                broadcasts[i].append((channel, text(range)))
                for (session, tuned) in tuned[i] where tuned == channel {
                    received[i][session, default: []].append(text(range))
                }
            case .setChannel(let session, let channel): tuned[i][session] = channel
            case .closeChannel(let channel): closedChannels[i].append(channel)
            case .close(let session, let code, _): closedSessions[i].append((session, code))
            case .write(let link, let range):
                guard let both = ends[link] else { break }
                for other in both where other != i {
                    var frame = Array(effects.bytes[range])
                    if lostFrames[other, default: []].contains(where: { $0.rawValue == frame[4] }) { continue }
                    if repairsBySnapshot { frame = Self.requestingState(frame) }
                    if silent.contains(i) {
                        held.append((i, other, .linkFrame(link), frame))
                    } else {
                        inputs.append((other, .linkFrame(link), frame))
                    }
                }
                inputs.append((i, .linkDrained(link), []))
            case .datagram(let to, let range):
                guard hasNetwork, let other = nodes.indices.first(where: { address($0) == to }), !isCut(i, other)
                else { break }
                inputs.append((other, .datagram(from: address(i)), Array(effects.bytes[range])))
            case .dial(let to):
                guard hasNetwork else { break }
                dial(to, from: i)
            case .log(_, let line): lines[i].append(line)
            case .resolveSeeds, .keys, .tenants, .removed, .spans, .relay, .requireVersion: break
            case .hangUp(let link, let flush): hangUp(link, flush: flush, from: i)
            case .wake(let at):
                #expect(at >= now, "a wake-up in the past")
                wakes[i] = at
            case .notify(let session): inputs.append((i, .sessionEmptied(session), []))
            case .stream(let request): streams[i].append(request.rawValue)
            case .disk where stuckDisks.contains(i): break
            case .disk(.commit), .disk(.segment):
                inputs.append((i, .disk(.committed(hasCapacity: !fullDisks.contains(i))), []))
            case .disk(.probeSpace): inputs.append((i, .disk(.room(!fullDisks.contains(i))), []))
            case .blob(let job): nodes[i].blobs.jobs.append(job)
            case .disk, .archive, .leaving, .left: break
            }
        }
        let later = runBlobJobs(i)
        return response ?? later
    }

    /// Runs a node's blob jobs at once, so that a request that reads a blob gets its response from `send`.
    private mutating func runBlobJobs(_ i: Int) -> TestResponse? {
        guard !nodes[i].blobs.jobs.isEmpty, runningBlobJobs.insert(i).inserted else { return nil }
        defer { runningBlobJobs.remove(i) }
        let peers = nodes.indices.filter { $0 != i && !isCut(i, $0) && !silent.contains($0) }
            .map { (address: address($0), files: nodes[$0].blobs.files) }
        func files(at address: Address) -> [BlobDigest: BlobFiles.File]? {
            peers.first { $0.address == address }?.files
        }
        var response: TestResponse?
        while let result = nodes[i].blobs.runNext(isFull: fullDisks.contains(i), peer: files) {
            response = feed(.blob(result), [], to: i) ?? response
        }
        return response
    }

    private mutating func dial(_ to: Address, from i: Int) {
        guard let other = nodes.indices.first(where: { address($0) == to }), !isCut(i, other) else {
            return inputs.append((i, .dialFailed(to), []))
        }
        let id = LinkID(nextLink)
        nextLink += 1
        ends[id] = [i, other]
        inputs.append((i, .linkOpened(id, dialled: to), []))
        inputs.append((other, .linkOpened(id, dialled: nil), []))
    }

    private mutating func hangUp(_ link: LinkID, flush: Bool, from i: Int) {
        lines[i].append("hung up \(link.rawValue)")
        guard let other = ends[link]?.first(where: { $0 != i }) else { return }
        if flush {
            for next in inputs where next.to == other {
                if case .linkFrame(link) = next.input { feed(next.input, next.bytes, to: other) }
            }
        }
        close(link, noticedBy: [other])
    }
}

/// A deterministic UUID that ends in `number`, in hexadecimal.
func id(_ number: Int) -> String {
    let digits = String(number, radix: 16)
    return "0190b5e2-7c1a-4d3e-9f00-" + String(repeating: "0", count: 12 - digits.count) + digits
}
