import Engine

/// What the shell measures about itself, as clocks and sockets are its business: for `/health` and `/metrics`.
package struct ShellMetrics: Sendable {
    /// The event loop.
    package var loop = LoopMetrics()
    /// Clients' connections.
    package var clients = ClientMetrics()
    /// Peers' connections.
    package var links = LinkMetrics()
    /// The socket for datagrams.
    package var datagrams = DatagramMetrics()
    /// What the disk does; nil for a node in memory.
    package var disk: DiskHealth?
    /// A fault of the disk that the core of a tenant has found. The node's own core may not have written since.
    package var tenantProblem: HealthProblem?

    /// Nothing measured yet.
    package init() {}

    /// What the system refused: sends to clients, links, and datagrams.
    package var networkErrors: Int { clients.sendErrors + links.errors + datagrams.dropped + datagrams.errors }
}

/// The event loop, since the start unless said otherwise.
package struct LoopMetrics: Sendable {
    /// How long the turns took, without waiting for something to happen.
    package var turns = Histogram(.seconds)
    /// The longest turn of the last ten seconds, in microseconds.
    package var longestMicroseconds: UInt64 = 0
    /// What the process has computed, on all processors.
    package var processorMicroseconds: UInt64 = 0

    /// No turn yet.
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

/// The socket for datagrams, since the start.
package struct DatagramMetrics: Sendable {
    /// Refused for want of room in the socket's buffer.
    package var dropped = 0
    /// Refused for another reason, such as an unreachable network.
    package var errors = 0

    /// Nothing sent yet.
    package init() {}

    package func writeMetrics(into out: inout MetricsWriter) {
        out.counter("datagrams_unsent_total", "Datagrams that the system had no room for.", dropped)
        out.counter("datagram_errors_total", "Datagrams that the system refused to send or receive.", errors)
    }
}
