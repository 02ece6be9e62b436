import Engine

/// The server's measurements for `/health` and `/metrics`. They need clocks and sockets, which the core lacks.
package struct ShellMetrics: Sendable {
    package var loop = LoopMetrics()
    package var clients = ClientMetrics()
    package var links = LinkMetrics()
    package var datagrams = DatagramMetrics()
    /// Nil for an in-memory node.
    package var disk: DiskHealth?
    /// A disk fault that a tenant's core has found. The node's own core may not have written since.
    package var tenantProblem: HealthProblem?

    package init() {}

    /// The total of failed sends to clients, link errors, and failed datagrams.
    package var networkErrors: Int { clients.sendErrors + links.errors + datagrams.dropped + datagrams.errors }
}

/// Event loop metrics, since the start unless noted.
package struct LoopMetrics: Sendable {
    /// The duration of turns, excluding idle time.
    package var turns = Histogram(.seconds)
    /// The longest turn of the last ten seconds, in microseconds.
    package var longestMicroseconds: UInt64 = 0
    /// The CPU time of the process, on all processors.
    package var processorMicroseconds: UInt64 = 0

    package init() {}

    package func writeMetrics(into out: inout MetricsWriter) {
        out.counter(
            "cpu_seconds_total", "What the process has computed, on all processors.",
            microseconds: processorMicroseconds)
        out.histogram("loop_turn_seconds", "Turns of the event loop, without the wait before each.", turns)
        out.gauge(
            "loop_longest_turn_seconds", "The longest turn of the last ten seconds.",
            microseconds: Int64(clamping: longestMicroseconds))
    }
}

/// Datagram socket metrics, since the start.
package struct DatagramMetrics: Sendable {
    /// Dropped because the socket's buffer was full.
    package var dropped = 0
    /// Refused for another reason, such as an unreachable network.
    package var errors = 0

    package init() {}

    package func writeMetrics(into out: inout MetricsWriter) {
        out.counter("datagrams_unsent_total", "Datagrams that the system had no room for.", dropped)
        out.counter("datagram_errors_total", "Datagrams that the system refused to send or receive.", errors)
    }
}
