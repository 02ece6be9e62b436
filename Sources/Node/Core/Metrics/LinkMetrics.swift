import CRDT
import Engine
import Gossip

/// The transport's peer link metrics. Counts are totals since the start unless noted.
package struct LinkMetrics: Sendable {
    /// One open link.
    package struct Link: Sendable {
        package var id: LinkID
        package var bytesIn: Int
        /// Bytes written to the socket.
        package var bytesOut: Int
        package var framesIn: Int
        package var framesOut: Int
        /// Bytes still waiting in the send buffer.
        package var unsentBytes: Int

        package init(id: LinkID, bytesIn: Int, bytesOut: Int, framesIn: Int, framesOut: Int, unsentBytes: Int) {
            self.id = id
            self.bytesIn = bytesIn
            self.bytesOut = bytesOut
            self.framesIn = framesIn
            self.framesOut = framesOut
            self.unsentBytes = unsentBytes
        }
    }

    /// Currently open connections, including those that have not sent their hello.
    package var open = 0
    /// Dials that failed.
    package var dialsFailed = 0
    /// Incoming connections that the limit or the system refused.
    package var refused = 0
    package var framesIn = 0
    package var framesOut = 0
    package var bytesIn = 0
    /// Bytes written to sockets.
    package var bytesOut = 0
    /// Links closed for a frame above the limit.
    package var oversized = 0
    /// Links closed because their send buffer overflowed.
    package var overflowed = 0
    /// Links that failed.
    package var errors = 0
    /// Incoming connections without a cluster key.
    package var strangers = 0
    /// The currently open links.
    package var links: [Link] = []

    package init() {}

    package func writeMetrics(_ cluster: borrowing Cluster, into out: inout MetricsWriter) {
        out.gauge("links", "Open connections between this node and others.", open)
        out.counter("link_received_frames_total", "Frames that came over links.", framesIn)
        out.counter("link_sent_frames_total", "Frames written to links.", framesOut)
        out.counter("link_received_bytes_total", "Bytes read from links.", bytesIn)
        out.counter("link_sent_bytes_total", "Bytes given to the system for links.", bytesOut)
        out.counter("link_dials_failed_total", "Dials that came to nothing.", dialsFailed)
        out.counter(
            "link_connections_refused_total", "Connections of others that the limit or system refused.", refused)
        out.counter("link_oversized_total", "Links closed for a frame above the limit.", oversized)
        out.counter("link_overflowed_total", "Links closed because too much waited to be sent.", overflowed)
        out.counter("link_errors_total", "Links that failed.", errors)
        out.counter("link_strangers_total", "Connections of others that have no key of the cluster.", strangers)
        writePeers(cluster, into: &out)
    }

    /// Writes the metrics of each peer's active link.
    private func writePeers(_ cluster: borrowing Cluster, into out: inout MetricsWriter) {
        var peers: [(name: String, replica: ReplicaID, link: Link?)] = []
        for replica in cluster.mesh.linkedPeers {
            let id = cluster.mesh.link(to: replica)
            let name = cluster.membership.member(replica)?.name ?? ""
            peers.append((name, replica, links.first { $0.id == id }))
        }
        func family(
            _ name: String, _ kind: MetricsWriter.Kind, _ help: String, _ value: (ReplicaID, Link?) -> Int?
        ) {
            out.family(name, kind, help)
            for peer in peers {
                guard let value = value(peer.replica, peer.link) else { continue }
                out.sample(["peer": peer.name, "replica": peer.replica.description], value)
            }
        }
        family("peer_received_frames_total", .counter, "Frames that came over the peer's present link.") {
            $1?.framesIn
        }
        family("peer_sent_frames_total", .counter, "Frames written to the peer's present link.") { $1?.framesOut }
        family("peer_received_bytes_total", .counter, "Bytes read from the peer's present link.") { $1?.bytesIn }
        family("peer_sent_bytes_total", .counter, "Bytes given to the system for the peer's present link.") {
            $1?.bytesOut
        }
        family("peer_unsent_bytes", .gauge, "Bytes for the peer that the system has not taken.") { $1?.unsentBytes }
        let head = cluster.log.head(of: cluster.log.mine)
        let me = cluster.log.me
        var vectors: [UInt64?] = []
        for peer in peers { vectors.append(cluster.replication.vector(of: peer.replica)?[me]) }
        let replicas = peers.map(\.replica)
        family("peer_unread_entries", .gauge, "Own entries that the peer has not said to have read.") { replica, _ in
            guard let at = replicas.firstIndex(of: replica), let read = vectors[at] else { return nil }
            return Int(head - min(head, read))
        }
    }
}
