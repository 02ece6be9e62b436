import HyphaClient
import CLISupport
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
        name: "bench executions", summary: "Measure workflow executions per second, and their CPU time.",
        detail:
            "The steps run in sequence. Finished executions are kept, so use a disposable cluster.",
        examples: [
            ("bench executions", "16 at a time, three steps each"),
            ("bench executions --connections 1", "the latency of a single execution"),
        ])

    static var flags: [Flag<Self>] {
        [
            .count("connections", \.connections, "Concurrent executions", 1...10_000, variable: false),
            .count("steps", \.steps, "Steps per execution", 1...100, variable: false),
            .count("agents", \.agents, "Agents that run the steps", 1...1_000, variable: false),
        ] + Load.flags(\.load)
    }

    /// Builds a workflow of sequential steps, each of which receives the previous step's output.
    private func definition(run: UInt32) -> JSONValue {
        let all = (1...steps).map { number -> JSONValue in
            let input = number == 1 ? "{{input}}" : "{{s\(number - 1).output}}"
            let agent = agentName(number % agents, run: run)
            return ["id": .string("s\(number)"), "agent_id": .string(agent), "input": .string(input)]
        }
        return ["steps": .array(all)]
    }

    func run() throws {
        try raiseOpenFileLimit(forConnections: connections + agents)
        let loop = try EventLoop()
        let run = UInt32(truncatingIfNeeded: Entropy.next())
        let path = "/api/workflows/bench-\(run)"
        try Client.forUser(load.nodes, retryTimeout: .zero).blockingRequest(
            .put, .init(encoded: path), body: definition(run: run))
        let agents = try startAgents(count: agents, nodes: load.nodes, run: run, loop: loop)
        let publishers = try Publishers(
            count: connections, pipeline: 1, nodes: load.nodes,
            request: FixedRequest("\(path)/execute", body: #"{"input":1}"#, nodes: load.nodes), loop: loop)
        // Wait for the workflow and the agents to reach the other nodes.
        let settled = MonotonicClock.nanoseconds() + 500_000_000
        while MonotonicClock.nanoseconds() < settled { loop.turn(waitingAtMost: 10_000) }

        let before = try cpuSeconds()
        let (delays, ended) = publishers.saturate(for: load, loop)
        let cpu = try cpuSeconds() - before
        let result = BenchResult(
            title: "executions: \(connections) at a time, \(steps) steps", load: load, unit: "executions",
            delays: delays,
            faults: [
                ("errors", Int(publishers.errors)), ("unanswered", publishers.waiting),
                ("closed", publishers.closed + agents.closed),
            ], firstError: publishers.firstError, cpuSeconds: cpu / Double(max(1, ended)))
        try result.report()
    }

    /// The total CPU time of all nodes since they started.
    private func cpuSeconds() throws -> Double {
        var sum = 0.0
        for node in load.nodes {
            let metrics = try blockingWait { try await Client.forUser([node]).send(.init(.get, "/metrics"), to: node) }
            let text = String(decoding: metrics.body, as: UTF8.self)
            let line = text.split(separator: "\n").first { $0.hasPrefix("hypha_cpu_seconds_total ") }
            sum += line.flatMap { Double($0.split(separator: " ")[1]) } ?? 0
        }
        return sum
    }
}

/// The name of an agent that completes each task with its input as the result.
private func agentName(_ number: Int, run: UInt32) -> String { "bench-\(run)-\(number)" }

private func startAgents(count: Int, nodes: [NodeURL], run: UInt32, loop: EventLoop) throws -> LoadSockets {
    let sockets = try LoadSockets(count: count, nodes: nodes, loop: loop) { "/ws?agent=\(agentName($0, run: run))" }
    sockets.onMessage = { [unowned sockets] message, index, _ in
        guard let task = (try? JSONValue(message))?["data"], let id = task["id"], let token = task["token"] else {
            return
        }
        sockets.send(["type": "complete", "task": id, "token": token, "result": task["input"] ?? .null], on: index)
    }
    for index in 0..<count { sockets.send(["type": "work", "max": .number(1_000)], on: index) }
    sockets.flush()
    return sockets
}
