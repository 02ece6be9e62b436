import HyphaClient
import Transport

/// WebSocket clients that verify the events they receive.
final class Subscribers {
    let sockets: LoadSockets
    /// One for each pair of subscriber and publisher.
    private var checks: [SequenceCheck]
    private var hint = 0
    private let publishers: Int
    private let run: UInt32
    /// The measurement period; nil until the benchmark begins.
    var times: Schedule?
    /// Delays of the events that arrived during the measurement.
    private(set) var delays = DelayHistogram()
    /// The number of deliveries, including the warm-up but excluding duplicates.
    private(set) var delivered: UInt64 = 0
    private(set) var duplicates = 0
    private(set) var late = 0

    init(_ options: BenchFanoutCommand, run: UInt32, loop: EventLoop) throws {
        publishers = options.publishers
        self.run = run
        checks = Array(repeating: SequenceCheck(), count: options.subscribers * options.publishers)
        sockets = try LoadSockets(count: options.subscribers, nodes: options.load.nodes, loop: loop) { _ in "/ws" }
        sockets.onMessage = { [unowned(unsafe) self] in take($0, $1, $2) }
    }

    /// Events that were posted and never arrived.
    func missing(_ publishers: Publishers) -> Int {
        checks.indices.reduce(0) { $0 + checks[$1].missing(sent: publishers.sequence($1 % self.publishers)) }
    }

    private func take(_ message: RawSpan, _ index: Int, _ now: UInt64) {
        // Ignore events without this run's marker. They come from other clients of the cluster.
        guard let mark = Mark.find(in: message, run: run, hint: &hint), Int(mark.publisher) < publishers else { return }
        switch checks[index * publishers + Int(mark.publisher)].receive(mark.sequence) {
        case .inOrder: delivered += 1
        case .late:
            delivered += 1
            late += 1
        case .duplicate:
            duplicates += 1
            return
        }
        if times?.isMeasured(now) == true { delays.record(now > mark.nanoseconds ? now - mark.nanoseconds : 0) }
    }
}
