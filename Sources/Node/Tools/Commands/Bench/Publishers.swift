import HyphaClient
import CLISupport
import Transport

/// A serialized HTTP request that a benchmark sends repeatedly.
protocol BenchRequest {
    var bytes: [UInt8] { get }
    /// Writes the parts that differ from request to request.
    mutating func fill(publisher: Int, sequence: UInt32, nanoseconds: UInt64)
}

/// A POST request that never changes.
struct FixedRequest: BenchRequest {
    let bytes: [UInt8]

    init(_ path: String, body: String, nodes: [NodeURL]) {
        let token = Login.token(for: nodes).map { "Authorization: Bearer \($0)\r\n" } ?? ""
        bytes = Array(
            ("POST \(path) HTTP/1.1\r\nHost: \(nodes[0].target)\r\nContent-Type: application/json\r\n\(token)"
                + "Content-Length: \(body.utf8.count)\r\n\r\n\(body)").utf8)
    }

    func fill(publisher: Int, sequence: UInt32, nanoseconds: UInt64) {}
}

/// Connections that post over HTTP, each with at most `pipeline` outstanding requests.
final class Publishers: EventHandler {
    private struct State {
        /// When each request was sent or due. Requests before `head` have received their responses.
        var sentAt: [UInt64] = []
        var head = 0
        var sequence: UInt32 = 0
    }

    /// All connections. Closed ones stay in the list, so that indices stay valid.
    private(set) var connections: [LoadConnection] = []
    private var states: [State] = []
    private var template: any BenchRequest
    private let pipeline: Int
    private let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 16)
    private var turn = 0
    private(set) var sent: UInt64 = 0
    /// Responses that had no 2xx status or were not valid HTTP.
    private(set) var errors: UInt64 = 0
    /// The first of these errors, for the result.
    private(set) var firstError: String?
    /// Called after each response, with the time at which its request was sent.
    private var onResponse: (_ connection: Int, _ sentAt: UInt64) -> Void = { _, _ in }

    init(count: Int, pipeline: Int, nodes: [NodeURL], request: some BenchRequest, loop: EventLoop) throws {
        self.pipeline = pipeline
        template = request
        for index in 0..<count {
            let socket = try blockingWait {
                try await Connection.open(to: nodes[index % nodes.count], trust: Login.trust, timeout: .seconds(5))
            }
            connections.append(try LoadConnection(socket, index: index, loop: loop, handler: self))
            states.append(State())
        }
    }

    deinit { buffer.deallocate() }

    /// The number of events that one connection has posted.
    func sequence(_ index: Int) -> UInt32 { states[index].sequence }

    /// Outstanding requests on open connections.
    var waiting: Int { connections.indices.reduce(0) { $0 + (connections[$1].isOpen ? outstanding($1) : 0) } }

    /// Connections that ended before the benchmark did.
    var closed: Int { connections.count { !$0.isOpen } }

    private func outstanding(_ index: Int) -> Int { states[index].sentAt.count - states[index].head }

    /// Posts one event that was due at `moment`. Returns false if the connection is closed or has `pipeline`
    /// outstanding requests.
    @discardableResult func publish(on index: Int, at moment: UInt64) -> Bool {
        guard connections[index].isOpen, outstanding(index) < pipeline else { return false }
        template.fill(publisher: index, sequence: states[index].sequence, nanoseconds: moment)
        connections[index].write { $0 += template.bytes }
        states[index].sequence += 1
        states[index].sentAt.append(moment)
        sent += 1
        return true
    }

    /// Posts one event on the next connection that can take it; false if none can.
    func publishOnAny(at moment: UInt64) -> Bool {
        for _ in connections.indices {
            turn = (turn + 1) % connections.count
            if publish(on: turn, at: moment) { return true }
        }
        return false
    }

    /// Keeps every connection's pipeline full until the benchmark ends, and waits for the last responses. Returns the
    /// latencies of the responses in the measurement period, and the number of all responses.
    func saturate(for load: Load, _ loop: EventLoop) -> (delays: DelayHistogram, responses: Int) {
        let times = Schedule(load, start: MonotonicClock.nanoseconds())
        var (delays, responses) = (DelayHistogram(), 0)
        onResponse = { [self] connection, sentAt in
            let now = MonotonicClock.nanoseconds()
            responses += 1
            if times.isMeasured(now) { delays.record(now &- sentAt) }
            if now < times.stop { publish(on: connection, at: now) }
        }
        defer { onResponse = { _, _ in } }
        for connection in connections.indices {
            for _ in 0..<pipeline { publish(on: connection, at: MonotonicClock.nanoseconds()) }
        }
        while true {
            flush()
            let now = MonotonicClock.nanoseconds()
            let isOver = now >= times.stop && (waiting == 0 || now >= times.stop + Schedule.drainNanoseconds)
            if isOver || closed == connections.count { return (delays, responses) }
            loop.turn(waitingAtMost: 10_000)
        }
    }

    /// Writes the buffered requests to the sockets.
    func flush() {
        for connection in connections where connection.waitingBytes > 0 { connection.flush() }
    }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        let index = Int(token)
        let connection = connections[index]
        if readiness.contains(.write) { connection.flush() }
        connection.receive(into: buffer) { bytes, used in
            while let response = parseResponse(UnsafeRawBufferPointer(rebasing: bytes[used...])) {
                used += response.byteCount
                note(response, index)
            }
        }
        // Trim in batches, because removing from the front moves all remaining elements.
        if states[index].head > 1_024 {
            states[index].sentAt.removeFirst(states[index].head)
            states[index].head = 0
        }
    }

    private struct Response {
        var byteCount: Int
        /// Nil if the request was accepted.
        var problem: String?
    }

    private func parseResponse(_ bytes: UnsafeRawBufferPointer) -> Response? {
        guard !bytes.isEmpty else { return nil }
        switch HTTPResponseHead.read(bytes.bytes) {
        case .needMore: return nil
        case .malformed:
            return Response(byteCount: bytes.count, problem: "the response is not HTTP")
        case .head(let head):
            // Pipelining requires a `Content-Length`, which nodes send.
            guard let length = head.contentLength else {
                return Response(byteCount: bytes.count, problem: "a response has no Content-Length")
            }
            guard bytes.count >= head.end + length else { return nil }
            let end = head.end + length
            guard !(200..<300).contains(head.status) else { return Response(byteCount: end) }
            let body = String(decoding: bytes[head.end..<end].prefix(300), as: UTF8.self)
            return Response(byteCount: end, problem: "HTTP \(head.status) \(body)")
        }
    }

    private func note(_ response: Response, _ index: Int) {
        if response.problem != nil { errors += 1 }
        if let problem = response.problem, firstError == nil { firstError = printable(problem) }
        guard outstanding(index) > 0 else { return }
        let sentAt = states[index].sentAt[states[index].head]
        states[index].head += 1
        onResponse(index, sentAt)
    }
}

/// A complete request that posts one event. The few parts that change are overwritten in place.
struct EventTemplate: BenchRequest {
    private(set) var bytes: [UInt8]
    private let scopeAt: Int
    private let traceAt: Int
    private let markAt: Int
    private let run: UInt32

    init(run: UInt32, nodes: [NodeURL]) {
        self.run = run
        let hole = { (count: Int) in String(repeating: "0", count: count) }
        let parts = [
            #"{"type":"reward","scope":"bench.s"#, hole(2), #"","trace_id":"trace-"#, hole(16),
            #"","agent_id":"bench-agent-1","parent_ids":[],"payload":{"value":0.01,"note":"load generator","mark":""#,
            hole(Mark.byteCount), #""}}"#,
        ]
        let body = parts.joined()
        bytes = FixedRequest("/api/events", body: body, nodes: nodes).bytes
        let offsets = parts.reduce(into: [bytes.count - body.utf8.count]) {
            $0.append($0[$0.count - 1] + $1.utf8.count)
        }
        (scopeAt, traceAt, markAt) = (offsets[1], offsets[3], offsets[5])
    }

    /// Overwrites the scope, trace id and marker for the next event.
    mutating func fill(publisher: Int, sequence: UInt32, nanoseconds: UInt64) {
        bytes[scopeAt] = 0x30 + UInt8(sequence / 10 % 10)
        bytes[scopeAt + 1] = 0x30 + UInt8(sequence % 10)
        let mark = Mark(
            run: run, publisher: UInt8(truncatingIfNeeded: publisher), sequence: sequence, nanoseconds: nanoseconds)
        Mark.put(UInt64(run) << 32 | UInt64(sequence), digits: 16, &bytes, traceAt)
        mark.write(over: &bytes, at: markAt)
    }
}
