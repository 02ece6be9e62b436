import Client
import JSON
import Transport

/// `hypha bench executions`: runs a workflow repeatedly, with its own agents that echo their input. Exits with 1 if an
/// execution did not complete.
struct BenchExecutionsCommand: Command {
    var load = Load()
    var connections = 16
    var steps = 3
    var agents = 4

    static let page = HelpPage(
        name: "bench executions", summary: "Measure how many workflows a cluster runs each second, and what one costs.",
        detail:
            "The steps come one after the other. Executions are kept for a week: measure a cluster that you can throw away.",
        examples: [
            ("bench executions", "16 at a time, three steps each"),
            ("bench executions --connections 1", "how long one takes alone"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value(
                "connections", "COUNT", \.connections, "Executions under way", default: "16", variable: false,
                Read.integer(1...10_000)),
            .value("steps", "COUNT", \.steps, "Steps of each", default: "3", variable: false, Read.integer(1...100)),
            .value(
                "agents", "COUNT", \.agents, "Agents that do them", default: "4", variable: false,
                Read.integer(1...1_000)),
        ] + Load.flags(\.load)
    }

    /// Each step returns its input.
    private func definition(run: UInt32) -> JSONValue {
        .object([
            (
                "steps",
                .array(
                    (1...steps).map { number in
                        .object([
                            ("id", .string("s\(number)")),
                            ("agent_id", .string(BenchAgents.name(number % agents, run: run))),
                            ("input", .string(number == 1 ? "{{input}}" : "{{s\(number - 1).output}}")),
                        ])
                    })
            )
        ])
    }

    func run() throws -> Int32 {
        try makeRoom(forConnections: connections + agents)
        let loop = try EventLoop()
        let run = UInt32(truncatingIfNeeded: Entropy.next())
        let path = "/api/workflows/bench-\(run)"
        _ = try HTTPClient(load.nodes[0]).json("PUT", path, body: definition(run: run).encoded())
        let agents = try BenchAgents(count: agents, nodes: load.nodes, run: run, loop: loop)
        let publishers = try Publishers(
            count: connections, pipeline: 1, nodes: load.nodes,
            request: FixedRequest("\(path)/execute", body: #"{"input":1}"#, host: load.nodes[0].target.description),
            loop: loop)
        // Wait for the workflow and the agents to reach the other nodes.
        let settled = MonotonicClock.nanoseconds() + 500_000_000
        while MonotonicClock.nanoseconds() < settled { loop.turn(waitingAtMost: 10_000) }

        let before = try cpuSeconds()
        let times = Timetable(load, start: MonotonicClock.nanoseconds())
        var delays = DelayHistogram()
        var ended = 0
        publishers.onAnswer = { connection, sentAt in
            let now = MonotonicClock.nanoseconds()
            ended += 1
            if times.isMeasured(now) { delays.record(now &- sentAt) }
            if now < times.stop { publishers.publish(on: connection, at: now) }
        }
        defer { publishers.onAnswer = { _, _ in } }
        for connection in publishers.connections.indices {
            publishers.publish(on: connection, at: MonotonicClock.nanoseconds())
        }
        while MonotonicClock.nanoseconds() < times.stop || publishers.waiting > 0 {
            publishers.flush()
            let isLost = MonotonicClock.nanoseconds() >= times.stop + Timetable.drainNanoseconds
            if isLost || publishers.closed == connections { break }
            loop.turn(waitingAtMost: 10_000)
        }
        let cpu = try cpuSeconds() - before
        let result = BenchResult(
            title: "executions: \(connections) at a time, \(steps) steps", load: load, unit: "executions",
            delays: delays,
            faults: [
                ("errors", Int(publishers.errors)), ("unanswered", publishers.waiting),
                ("closed", publishers.closed + agents.closed),
            ], firstError: publishers.firstError, cpuSeconds: cpu / Double(max(1, ended)))
        say(result.output(json: load.json))
        return result.isClean ? 0 : 1
    }

    /// The total CPU time of all nodes since they started.
    private func cpuSeconds() throws -> Double {
        var sum = 0.0
        for node in load.nodes {
            let text = String(decoding: try HTTPClient(node).ask("GET", "/metrics").body, as: UTF8.self)
            let line = text.split(separator: "\n").first { $0.hasPrefix("hypha_cpu_seconds_total ") }
            sum += line.flatMap { Double($0.split(separator: " ")[1]) } ?? 0
        }
        return sum
    }
}

/// Agents that complete each task with its input as the result.
private final class BenchAgents: EventHandler {
    private var connections: [LoadConnection] = []
    private var receivers: [WebSocketReceiver] = []
    private let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 16)

    static func name(_ number: Int, run: UInt32) -> String { "bench-\(run)-\(number)" }

    init(count: Int, nodes: [NodeURL], run: UInt32, loop: EventLoop) throws {
        for index in 0..<count {
            let node = nodes[index % nodes.count]
            let socket = try ClientSocket(to: node, milliseconds: 5_000)
            let (received, start) = try WebSocketClient.shakeHands(
                socket, node, "/ws?agent=\(Self.name(index, run: run))")
            connections.append(
                try LoadConnection(socket, index: index, input: Array(received[start...]), loop: loop, handler: self))
            receivers.append(WebSocketReceiver(.client))
            send(.object([("type", .string("work")), ("max", .number(1_000))]), index)
            connections[index].flush()
        }
    }

    deinit { buffer.deallocate() }

    var closed: Int { connections.count { !$0.isOpen } }

    private func send(_ message: JSONValue, _ index: Int) {
        connections[index].write {
            WebSocketFrame.appendFromClient(.text, message.encoded().span.bytes, mask: 0x5a5a_5a5a, into: &$0)
        }
    }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        let index = Int(token)
        connections[index].receive(into: buffer) { bytes, used in
            var span = bytes.mutableBytes
            while true {
                switch receivers[index].read(&span, at: &used) {
                case .needMore: return
                case .message(_, let range): answer(UnsafeRawBufferPointer(rebasing: bytes[range]).bytes, index)
                case .assembled:
                    let whole = receivers[index].assembly
                    answer(whole.span.bytes, index)
                case .ping, .pong: continue
                case .close, .failed:
                    used = bytes.count
                    return connections[index].end()
                }
            }
        }
        connections[index].flush()
    }

    private func answer(_ message: RawSpan, _ index: Int) {
        guard let task = (try? JSONValue(message))?["data"], let id = task["id"], let token = task["token"] else {
            return
        }
        send(
            .object([("type", .string("complete")), ("task", id), ("token", token), ("result", task["input"] ?? .null)]
            ), index)
    }
}
