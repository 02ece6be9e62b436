import CLISupport
import CRDT
import Engine
import Gossip
import NodeCore
import Transport

/// The server's measurements at one moment. Counts are totals since the start.
struct ServerMetrics: Sendable {
    var clients = ClientMetrics()
    var links = LinkCounters()
    /// The links that are open.
    var traffic: [LinkTraffic] = []
    var datagrams = DatagramSocket.Counters()
    /// The durations of event loop iterations, excluding idle time.
    var turns = Histogram(.seconds)
    /// The longest event loop iteration of the last ten seconds.
    var longestTurnMicroseconds: UInt64 = 0
    /// The CPU time of the process, on all processors.
    var processorMicroseconds: UInt64 = 0
    /// Nil for an in-memory node.
    var disk: DiskHealth?
    var traces = TraceExporter.Counts()
    /// When the TLS certificate expires, in milliseconds since the Unix epoch; nil if no listener uses TLS.
    var certificateExpiryMs: UInt64?
    var levels: [Level] = []
    var warnings: [HealthWarning] = []

    /// The status that the server attaches to requests for `/health` and `/metrics`.
    func status(tenantProblem: HealthProblem? = nil) -> ServerStatus {
        ServerStatus(
            connections: clients.counters.open, longestTurnMicroseconds: longestTurnMicroseconds,
            tenantProblem: tenantProblem, levels: levels, warnings: warnings, writeMetrics: { write($0, into: &$1) })
    }

    private func write(_ cluster: borrowing Cluster, into out: inout MetricsWriter) {
        clients.writeMetrics(into: &out)
        out.counter("traces_exported_total", "Traces that the collector has accepted.", traces.exported)
        out.counter(
            "traces_dropped_total", "Traces that the collector has refused, or that did not fit into the queue.",
            traces.dropped)
        out.gauge("links", "Open connections between this node and others.", links.open)
        out.counter("link_received_frames_total", "Frames received over links.", links.framesIn)
        out.counter("link_sent_frames_total", "Frames written to links.", links.framesOut)
        out.counter("link_received_bytes_total", "Bytes read from links.", links.bytesIn)
        out.counter("link_sent_bytes_total", "Bytes written to links.", links.bytesOut)
        out.counter("link_dials_failed_total", "Failed attempts to connect to a peer.", links.dialsFailed)
        out.counter(
            "link_connections_refused_total",
            "Incoming peer connections refused by the operating system or at the limit.", links.refused)
        out.counter("link_oversized_total", "Links closed for a frame above the limit.", links.oversized)
        out.counter("link_overflowed_total", "Links closed because their send queue was full.", links.overflowed)
        out.counter("link_errors_total", "Links that failed.", links.errors)
        out.counter(
            "link_strangers_total", "Incoming peer connections without a cluster key.", links.failedHandshakes)
        writePeers(cluster, into: &out)
        out.counter(
            "datagrams_unsent_total", "Datagrams dropped because the socket buffer was full.", datagrams.dropped)
        out.counter(
            "datagram_errors_total", "Datagrams that the operating system failed to send or receive.", datagrams.errors)
        let errors = clients.counters.sendErrors + links.errors + datagrams.dropped + datagrams.errors
        out.counter("network_errors_total", "Sends that the operating system refused.", errors)
        out.counter(
            "cpu_seconds_total", "CPU time used by the process.",
            microseconds: processorMicroseconds)
        ProcessUsage.writeMetrics(into: &out)
        out.histogram("loop_turn_seconds", "Duration of event loop iterations, excluding idle time.", turns)
        out.gauge(
            "loop_longest_turn_seconds", "The longest event loop iteration of the last ten seconds.",
            microseconds: Int64(clamping: longestTurnMicroseconds))
        if let certificateExpiryMs {
            out.gauge(
                "tls_certificate_expiry_seconds", "When the TLS certificate expires, in seconds since the Unix epoch.",
                Int(certificateExpiryMs / 1_000))
        }
        disk?.writeMetrics(into: &out)
    }

    /// Writes the metrics of each peer's active link.
    private func writePeers(_ cluster: Cluster, into out: inout MetricsWriter) {
        func family(_ name: String, _ kind: MetricsWriter.Kind, _ help: String, _ value: (ReplicaID) -> Int?) {
            out.family(name, kind, help)
            for peer in cluster.mesh.linkedPeers {
                guard let value = value(peer) else { continue }
                out.sample(["peer": cluster.membership.member(peer)?.name ?? "", "replica": peer.description], value)
            }
        }
        let byID = Dictionary(traffic.map { (LinkID($0.id.rawValue), $0) }) { $1 }
        func link(_ count: KeyPath<LinkTraffic, Int>) -> (ReplicaID) -> Int? {
            { peer in cluster.mesh.link(to: peer).flatMap { byID[$0]?[keyPath: count] } }
        }
        family(
            "peer_received_frames_total", .counter, "Frames received over the current link to the peer.",
            link(\.framesIn))
        family("peer_sent_frames_total", .counter, "Frames written to the current link to the peer.", link(\.framesOut))
        family("peer_received_bytes_total", .counter, "Bytes read from the current link to the peer.", link(\.bytesIn))
        family(
            "peer_sent_bytes_total", .counter, "Bytes written to the current link to the peer.",
            link(\.bytesOut))
        family("peer_unsent_bytes", .gauge, "Bytes queued for the peer.", link(\.unsentBytes))
        let head = cluster.log.head(of: cluster.log.mine)
        family("peer_unread_entries", .gauge, "Entries of this node's log that the peer has not acknowledged.") {
            peer in
            cluster.replication.vector(of: peer).map { Int(head - min(head, $0[cluster.log.me])) }
        }
    }
}
