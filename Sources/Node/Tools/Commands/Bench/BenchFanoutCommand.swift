import HyphaClient
import CLISupport
import Transport

/// `hypha bench fanout`: publishers post events. Every WebSocket subscriber must receive each event exactly once, and
/// each publisher's events in order. Exits with 1 otherwise.
struct BenchFanoutCommand: Command {
    var load = Load()
    var subscribers = 1_000
    var publishers = 4
    var window = 32
    var rate: Double?

    static let page = HelpPage(
        name: "bench fanout",
        summary: "Measure delivery to WebSocket subscribers, and verify that each event arrives once.",
        detail: """
            Without --rate, events are published as fast as the window allows. With --rate, they follow a fixed
            schedule, and latency is measured from the scheduled time. The events stay in the cluster, so use
            a disposable cluster.
            """,
        examples: [
            ("bench fanout", "maximum throughput with 1,000 subscribers"),
            ("bench fanout --rate 200", "latency at 200 events per second"),
            ("bench fanout --node 127.0.0.1:5000,127.0.0.1:5001", "across nodes"),
        ])

    static var flags: [Flag<Self>] {
        [
            .count("subscribers", \.subscribers, "WebSocket clients", 1...50_000, variable: false),
            .count("publishers", \.publishers, "Connections that post events", 1...64, variable: false),
            .count("window", \.window, "The maximum number of events in flight", 1...65_536, variable: false),
            .value(
                "rate", "COUNT", \.rate, "Publish this many events per second, ignoring --window", variable: false,
                Read.decimal("a number of events per second from 1 to 1000000") { (1...1e6).contains($0) }),
        ] + Load.flags(\.load)
    }

    func run() throws {
        try raiseOpenFileLimit(forConnections: subscribers + publishers)
        let loop = try EventLoop()
        let run = UInt32(truncatingIfNeeded: Entropy.next())
        let subscribers = try Subscribers(self, run: run, loop: loop)
        let event = EventTemplate(run: run, nodes: load.nodes)
        let publishers = try Publishers(count: publishers, pipeline: 1, nodes: load.nodes, request: event, loop: loop)
        // Give the nodes time to announce the new subscriptions to their peers.
        let settled = MonotonicClock.nanoseconds() + 300_000_000
        while MonotonicClock.nanoseconds() < settled { loop.turn(waitingAtMost: 10_000) }

        let times = Schedule(load, start: MonotonicClock.nanoseconds())
        subscribers.times = times
        while MonotonicClock.nanoseconds() < times.stop, publishers.closed < self.publishers {
            let wait = publish(publishers, subscribers, times)
            publishers.flush()
            loop.turn(waitingAtMost: wait)
        }
        // Wait for all posted events, and for another 100 ms to detect duplicates.
        let limit = MonotonicClock.nanoseconds() + Schedule.drainNanoseconds
        var end = limit
        while MonotonicClock.nanoseconds() < end {
            publishers.flush()
            loop.turn(waitingAtMost: 5_000)
            if end == limit, publishers.waiting == 0,
                subscribers.delivered == publishers.sent * UInt64(self.subscribers)
            {
                end = min(limit, MonotonicClock.nanoseconds() + 100_000_000)
            }
        }
        let result = BenchResult(
            title: "fanout: \(self.subscribers) subscribers, \(self.publishers) publishers, "
                + (rate.map { "\(fixed($0, 0)) events/s" } ?? "window \(window)"),
            load: load, unit: "deliveries", delays: subscribers.delays,
            faults: [
                ("missing", subscribers.missing(publishers)), ("duplicates", subscribers.duplicates),
                ("out_of_order", subscribers.late), ("errors", Int(publishers.errors) + subscribers.sockets.errors),
                ("closed", publishers.closed + subscribers.sockets.closed),
            ], firstError: publishers.firstError ?? subscribers.sockets.firstError)
        try result.report()
    }

    /// Posts the events that are due. Returns how long the loop may wait, in microseconds.
    private func publish(_ publishers: Publishers, _ subscribers: Subscribers, _ times: Schedule) -> UInt64 {
        guard let rate else {
            while publishers.sent - subscribers.delivered / UInt64(self.subscribers) < UInt64(window),
                publishers.publishOnAny(at: MonotonicClock.nanoseconds())
            {}
            return 5_000
        }
        while true {
            let due = times.start + UInt64(Double(publishers.sent) * 1e9 / rate)
            let now = MonotonicClock.nanoseconds()
            // The loop's timeout has millisecond resolution. Round down, and busy-poll for the remainder.
            if due > now { return (due - now) / 1_000_000 * 1_000 }
            if !publishers.publishOnAny(at: due) { return 1_000 }
        }
    }
}
