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
    /// The duration of the event loop's turns, excluding idle time.
    var turns = Histogram(.seconds)
    /// The longest turn of the last ten seconds.
    var longestTurnMicroseconds: UInt64 = 0
    /// The CPU time of the process, on all processors.
    var processorMicroseconds: UInt64 = 0
    /// Nil for an in-memory node.
    var disk: DiskHealth?

    /// The attachment of `/health` and `/metrics`.
    func status(tenantProblem: HealthProblem? = nil) -> ServerStatus {
        ServerStatus(
            connections: clients.counters.open, longestTurnMicroseconds: longestTurnMicroseconds,
            tenantProblem: tenantProblem, writeMetrics: { write($0, into: &$1) })
    }

    private func write(_ cluster: borrowing Cluster, into out: inout MetricsWriter) {
        clients.writeMetrics(into: &out)
        out.gauge("links", "Open connections between this node and others.", links.open)
        out.counter("link_received_frames_total", "Frames that came over links.", links.framesIn)
        out.counter("link_sent_frames_total", "Frames written to links.", links.framesOut)
        out.counter("link_received_bytes_total", "Bytes read from links.", links.bytesIn)
        out.counter("link_sent_bytes_total", "Bytes given to the system for links.", links.bytesOut)
        out.counter("link_dials_failed_total", "Dials that came to nothing.", links.dialsFailed)
        out.counter(
            "link_connections_refused_total", "Connections of others that the limit or system refused.", links.refused)
        out.counter("link_oversized_total", "Links closed for a frame above the limit.", links.oversized)
        out.counter("link_overflowed_total", "Links closed because too much waited to be sent.", links.overflowed)
        out.counter("link_errors_total", "Links that failed.", links.errors)
        out.counter(
            "link_strangers_total", "Connections of others that have no key of the cluster.", links.failedHandshakes)
        writePeers(cluster, into: &out)
        out.counter("datagrams_unsent_total", "Datagrams that the system had no room for.", datagrams.dropped)
        out.counter("datagram_errors_total", "Datagrams that the system refused to send or receive.", datagrams.errors)
        let errors = clients.counters.sendErrors + links.errors + datagrams.dropped + datagrams.errors
        out.counter("network_errors_total", "Sends the system refused.", errors)
        out.counter(
            "cpu_seconds_total", "What the process has computed, on all processors.",
            microseconds: processorMicroseconds)
        out.histogram("loop_turn_seconds", "Turns of the event loop, without the wait before each.", turns)
        out.gauge(
            "loop_longest_turn_seconds", "The longest turn of the last ten seconds.",
            microseconds: Int64(clamping: longestTurnMicroseconds))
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
            "peer_received_frames_total", .counter, "Frames that came over the peer's present link.", link(\.framesIn))
        family("peer_sent_frames_total", .counter, "Frames written to the peer's present link.", link(\.framesOut))
        family("peer_received_bytes_total", .counter, "Bytes read from the peer's present link.", link(\.bytesIn))
        family(
            "peer_sent_bytes_total", .counter, "Bytes given to the system for the peer's present link.",
            link(\.bytesOut))
        family("peer_unsent_bytes", .gauge, "Bytes for the peer that the system has not taken.", link(\.unsentBytes))
        let head = cluster.log.head(of: cluster.log.mine)
        family("peer_unread_entries", .gauge, "Own entries that the peer has not said to have read.") { peer in
            cluster.replication.vector(of: peer).map { Int(head - min(head, $0[cluster.log.me])) }
        }
    }
}
