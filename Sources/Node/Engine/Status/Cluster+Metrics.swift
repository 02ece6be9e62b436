import CRDT
import Gossip

extension Membership {
    package func writeMetrics(into out: inout MetricsWriter) {
        let members = self.members
        let others = members.count { $0.state == .alive && $0.replica != me.replica }
        out.gauge("members", "Known members, including those that are dead or have left.", members.count)
        out.gauge("members_gone", "Members that are dead or have left.", members.count { !$0.isPresent })
        out.family("members_by_state", .gauge, "Known members by state, including this node.")
        for state in MemberState.allCases {
            out.sample(["state": "\(state)"], members.count { $0.state == state })
        }
        out.gauge("peers_alive", "Other members that are alive.", others)
        out.gauge(
            "local_health",
            "Lifeguard's local health score. Probe timeouts grow with it when this node itself is slow.",
            Int(localHealth.multiplier))
        out.counter("probes_total", "Failure detection probes started.", counters.probes)
        out.counter("probes_failed_total", "Probes without a response.", counters.probesFailed)
        out.counter("suspicions_total", "Suspicions that this node started or confirmed.", counters.suspicions)
        out.counter("deaths_total", "Times a member was declared dead.", counters.deaths)
        out.counter(
            "refutations_total", "Times this node refuted a rumor that it is suspect or dead.", counters.refutations)
        out.counter("stalls_total", "Times this node's timer fired much later than scheduled.", counters.stalls)
        out.counter(
            "members_refused_total", "Members, relayed probes and announcements dropped at a size limit.",
            counters.refused)
        out.counter("datagrams_sent_total", "Datagrams sent.", counters.datagramsSent)
        out.counter("datagrams_sent_bytes_total", "Bytes of datagrams sent.", counters.bytesSent)
        out.counter("datagrams_received_total", "Datagrams received.", counters.datagramsReceived)
        out.counter(
            "datagrams_malformed_total", "Datagrams that were damaged or not in Hypha's format.", counters.malformed)
        out.counter(
            "datagrams_incompatible_total", "Datagrams dropped because the peer has no protocol version in common.",
            counters.foreignVersion + counters.noCommonVersion)
        out.counter("datagrams_foreign_total", "Datagrams from another cluster.", counters.foreignCluster)
        out.counter(
            "datagrams_unknown_total", "Datagrams of a type that this build does not know.", counters.unknownType)
        out.counter(
            "datagrams_stale_total", "Datagrams from an earlier run of a peer, and late responses.", counters.stale)
    }
}

extension Cluster {
    /// Metrics of peer links and their frames, at the protocol level.
    func writeLinkMetrics(into out: inout MetricsWriter) {
        out.gauge("peers_linked", "Other members with a link.", mesh.linkedPeers.count)
        out.counter("bad_frames_total", "Frames refused.", replication.counters.badFrames + badFrames)
        out.counter("unknown_frames_total", "Frames of a newer protocol, ignored.", unknownFrames)
        out.counter("links_refused_total", "Handshakes refused.", mesh.refused)
        out.counter(
            "links_incompatible_total", "Handshakes refused because the peer has no protocol version in common.",
            mesh.incompatible)
    }

    func writeKeyMetrics(into out: inout MetricsWriter) {
        out.gauge("keys", "Cluster keys in use; 0 if any node may join.", keys.count)
        out.gauge("key_holders", "Linked members that have the newest key.", keys.first?.holders.count ?? 0)
        out.family("datagrams_refused_total", .counter, "Datagrams rejected by authentication, by reason.")
        let counters = seal?.counters ?? .init()
        for (reason, count) in [
            ("key", counters.refused), ("replay", counters.replayed), ("unknown", counters.challenged),
            ("flood", counters.skipped), ("open", counters.open),
        ] { out.sample(["reason": reason], count) }
    }

    func writeClockMetrics(into out: inout MetricsWriter) {
        out.gauge(
            "clock_behind_peers_seconds", "How far this node's clock is behind the median of its peers' clocks.",
            microseconds: Int64(clock.medianAheadMs) * 1_000)
        out.counter(
            "clock_corrections_total", "Times the clock was corrected to match the peers' clocks.", clock.corrections)
    }
}

extension Replication {
    package func writeMetrics(into out: inout MetricsWriter) {
        out.counter("replicated_total", "Entries from peers that were applied.", counters.applied)
        out.counter("replicated_duplicates_total", "Entries received more than once.", counters.duplicates)
        out.counter(
            "replicated_waited_total", "Entries that arrived before their causal dependencies.", counters.waited)
        out.counter(
            "replicated_unread_total", "Frames of entries skipped because the buffer of waiting entries was full.",
            counters.unread)
        out.gauge("waiting_bytes", "Bytes of entries waiting for their causal dependencies.", waitingBytes)
        out.counter("waiting_dropped_total", "Entries dropped while waiting.", waitingDropped)
        out.gauge("repairing", "1 while a repair is in progress.", isRepairing ? 1 : 0)
        out.counter("repairs_total", "Repairs requested from peers.", counters.repairs)
        out.counter("snapshots_sent_total", "Snapshot transfers to peers started.", counters.snapshots)
        out.counter("snapshots_read_total", "Snapshots received completely from peers.", counters.adoptions)
        out.counter("log_lost_total", "Entries lost from disk that no peer has supplied.", counters.lost)
        out.counter("log_forks_total", "Logs of which a peer holds a diverging copy.", counters.forks)
        out.gauge("retired_logs", "Logs that are retired and get no further entries.", retiredCount)
        out.counter("retirements_total", "Log retirements applied.", counters.retirements)
        out.counter("retirements_malformed_total", "Malformed log retirements.", counters.malformed)
    }
}

extension ReplicatedLog {
    package func writeMetrics(into out: inout MetricsWriter) {
        out.gauge("log_bytes", "Bytes of entries in all logs.", heldBytes)
        out.gauge("log_entries", "Entries in all logs.", heldEntries)
        out.counter("log_dropped_total", "Entries dropped by log retention.", dropped)
        out.gauge("logs", "Logs that this node knows.", logCount)
        out.gauge("log_slots", "Slots for logs, including free ones.", slotCount)
        out.gauge("vector_entries", "Logs listed in the version vector.", vector.entries.count)
        out.gauge("log_remembered", "Dropped entries whose ids are kept for deduplication.", start - remembered)
        out.counter("log_forgotten_early_total", "Ids removed from the deduplication window early.", forgottenEarly)
    }
}
