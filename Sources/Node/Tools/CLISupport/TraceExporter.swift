import HyphaClient
import Synchronization
import Transport

/// Sends traces to an OpenTelemetry collector as OTLP/HTTP with JSON (OpenTelemetry Protocol 1.x, "OTLP/HTTP"), off the event loop.
///
/// Traces wait in a queue of 8 MiB while the collector is slow or unavailable. Further ones are dropped and counted.
package final class TraceExporter: Sendable {
    package struct Counts: Sendable {
        package var exported = 0, dropped = 0

        package init() {}
    }

    private struct State {
        var queue: [[UInt8]] = []
        var bytes = 0
        var isSending = false
        var counts = Counts()
    }

    private static let maximumQueueBytes = 8 << 20, batchBytes = 1 << 20
    /// The statuses after which the protocol asks for a retry.
    private static let retryable = [429, 502, 503, 504]

    private let collector: NodeURL, path: String
    private let warn: @Sendable (String) -> Void
    private let pool = ConnectionPool(trust: .system(andFile: nil), connectTimeout: .seconds(10))
    private let state = Mutex(State())

    /// `/v1/traces` is appended to `endpoint` unless it ends so.
    package init(_ endpoint: String, warn: @escaping @Sendable (String) -> Void) throws(Problem) {
        guard let (collector, path) = NodeURL.split(endpoint) else {
            throw Problem("--otlp-endpoint: expected a URL such as http://localhost:4318")
        }
        (self.collector, self.path, self.warn) = (
            collector, path.hasSuffix("/v1/traces") ? path : path + "/v1/traces", warn
        )
    }

    package var counts: Counts { state.withLock { $0.counts } }

    /// Queues the `ResourceSpans` of one trace, without blocking.
    package func add(_ spans: [UInt8]) {
        let starts = state.withLock { state in
            guard state.bytes + spans.count <= Self.maximumQueueBytes else {
                state.counts.dropped += 1
                return false
            }
            state.queue.append(spans)
            state.bytes += spans.count
            return !exchange(&state.isSending, with: true)
        }
        if starts { Task { await drain() } }
    }

    private func nextBatch() -> [[UInt8]]? {
        state.withLock { state in
            var bytes = 0
            let batch = state.queue.prefix { spans in exchange(&bytes, with: bytes + spans.count) < Self.batchBytes }
            state.isSending = !batch.isEmpty
            return batch.isEmpty ? nil : Array(batch)
        }
    }

    private func drain() async {
        var (backoff, hasWarned) = (Backoff(), false)
        while let batch = nextBatch() {
            let status: Int
            do { status = try await send(batch) } catch {
                if !exchange(&hasWarned, with: true) { warn("--otlp-endpoint: \(error); retrying") }
                try? await backoff.wait()
                continue
            }
            if Self.retryable.contains(status) {
                try? await backoff.wait()
                continue
            }
            let isAccepted = (200..<300).contains(status)
            if !isAccepted, !exchange(&hasWarned, with: true) {
                warn(
                    "--otlp-endpoint: the collector refuses traces with HTTP \(status); check that it accepts OTLP/HTTP"
                )
            }
            backoff = Backoff()
            state.withLock { state in
                state.queue.removeFirst(batch.count)
                state.bytes -= batch.reduce(0) { $0 + $1.count }
                if isAccepted { state.counts.exported += batch.count } else { state.counts.dropped += batch.count }
            }
        }
    }

    private func send(_ batch: [[UInt8]]) async throws -> Int {
        let body = Array(#"{"resourceSpans":["#.utf8) + batch.joined(separator: ",".utf8) + "]}".utf8
        let head =
            "POST \(path) HTTP/1.1\r\nHost: \(collector.target)\r\nContent-Type: application/json\r\n"
            + "Content-Length: \(body.count)\r\n\r\n"
        let deadline = ContinuousClock.now + .seconds(30)
        let reader = try await pool.send(Array(head.utf8) + body, to: collector, mayResend: true, until: deadline)
        while try await reader.next(until: deadline) != nil {}
        return Int(reader.head.status)
    }
}
