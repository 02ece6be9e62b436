import HyphaClient
import CLISupport
import Transport

/// `hypha bench post`: posts events as fast as possible over a fixed number of connections, each waiting for its
/// responses. Exits with 1 if a response was an error or is missing.
struct BenchPostCommand: Command {
    var load = Load()
    var connections = 16
    var pipeline = 1

    static let page = HelpPage(
        name: "bench post", summary: "Measure how many events a node accepts per second.",
        detail: "The events stay in the cluster, so use a disposable cluster.",
        examples: [
            ("bench post", "16 connections, one request at a time on each"),
            ("bench post --connections 64 --pipeline 8 --duration 10s", "maximum throughput"),
        ])

    static var flags: [Flag<Self>] {
        [
            .count("connections", \.connections, "Open connections", 1...10_000, variable: false),
            .count("pipeline", \.pipeline, "Outstanding requests per connection", 1...1_024, variable: false),
        ] + Load.flags(\.load)
    }

    func run() throws {
        try raiseOpenFileLimit(forConnections: connections)
        let loop = try EventLoop()
        let event = EventTemplate(run: UInt32(truncatingIfNeeded: Entropy.next()), nodes: load.nodes)
        let publishers = try Publishers(
            count: connections, pipeline: pipeline, nodes: load.nodes, request: event, loop: loop)
        let (delays, _) = publishers.saturate(for: load, loop)
        let result = BenchResult(
            title: "post: \(connections) connections, pipeline \(pipeline)", load: load, unit: "requests",
            delays: delays,
            faults: [
                ("errors", Int(publishers.errors)), ("unanswered", publishers.waiting), ("closed", publishers.closed),
            ], firstError: publishers.firstError)
        try result.report()
    }
}
