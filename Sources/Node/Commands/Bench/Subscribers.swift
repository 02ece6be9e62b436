import Client
import Transport

/// WebSocket clients that verify the events they receive.
final class Subscribers: EventHandler {
    private var connections: [LoadConnection] = []
    private var receivers: [WebSocketReceiver] = []
    /// One for each pair of subscriber and publisher.
    private var checks: [SequenceCheck]
    private var hint = 0
    private let publishers: Int
    private let run: UInt32
    private let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 16)
    /// When to measure. Nil until the benchmark begins.
    var times: Timetable?
    /// Delays of the events that arrived during the measurement.
    private(set) var delays = DelayHistogram()
    /// Events that arrived, without duplicates, measured or not.
    private(set) var delivered: UInt64 = 0
    private(set) var duplicates = 0
    private(set) var late = 0
    private(set) var errors = 0
    private(set) var firstError: String?

    /// Connects the subscribers one after the other, spread over the nodes.
    init(_ options: BenchFanoutCommand, run: UInt32, loop: EventLoop) throws {
        publishers = options.publishers
        self.run = run
        checks = Array(repeating: SequenceCheck(), count: options.subscribers * options.publishers)
        for index in 0..<options.subscribers {
            let node = options.load.nodes[index % options.load.nodes.count]
            let socket = try ClientSocket(to: node, milliseconds: 5_000)
            let (received, start) = try WebSocketClient.shakeHands(socket, node, "/ws")
            connections.append(
                try LoadConnection(
                    socket, index: index, input: Array(received[start...]), loop: loop, handler: self))
            receivers.append(WebSocketReceiver(.client))
        }
    }

    deinit { buffer.deallocate() }

    /// Connections that ended before the benchmark did.
    var closed: Int { connections.count { !$0.isOpen } }

    /// Events that were posted and never arrived.
    func missing(_ publishers: Publishers) -> Int {
        checks.indices.reduce(0) { $0 + checks[$1].missing(sent: publishers.sequence($1 % self.publishers)) }
    }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        let index = Int(token)
        let connection = connections[index]
        if readiness.contains(.write) { connection.flush() }
        connection.receive(into: buffer) { bytes, used in read(bytes, &used, index) }
    }

    private func read(_ bytes: UnsafeMutableRawBufferPointer, _ used: inout Int, _ index: Int) {
        let now = MonotonicClock.nanoseconds()
        var span = bytes.mutableBytes
        while true {
            switch receivers[index].read(&span, at: &used) {
            case .needMore: return
            case .message(_, let range): take(UnsafeRawBufferPointer(rebasing: bytes[range]).bytes, index, now)
            case .assembled:
                let whole = receivers[index].assembly
                take(whole.span.bytes, index, now)
            case .ping(let range):
                let mask = UInt32(truncatingIfNeeded: now)
                let payload = UnsafeRawBufferPointer(rebasing: bytes[range])
                connections[index].write {
                    WebSocketFrame.appendFromClient(.pong, payload.bytes, mask: mask, into: &$0)
                }
                connections[index].flush()
            case .pong: continue
            case .close(let code, let reason):
                let words = String(decoding: bytes[reason], as: UTF8.self)
                firstError = firstError ?? printable("a subscriber was closed: \(code.map(String.init) ?? "") \(words)")
                used = bytes.count
                return connections[index].end()
            case .failed(_, let reason):
                errors += 1
                firstError = firstError ?? reason
                used = bytes.count
                return connections[index].end()
            }
        }
    }

    private func take(_ message: RawSpan, _ index: Int, _ now: UInt64) {
        // An event without this run's mark comes from another client.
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
