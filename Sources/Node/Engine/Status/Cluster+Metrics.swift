import CRDT
import Gossip

// Metrics of membership and replication. Each part of the cluster layer writes its own.

extension Membership {
    package func writeMetrics(into out: inout MetricsWriter) {
        let members = self.members
        let others = members.count { $0.state == .alive && $0.replica != me.replica }
        out.gauge("members", "Members known, gone ones included.", members.count)
        out.gauge("members_gone", "Of them, those that are dead or left.", members.count { !$0.isPresent })
        out.family("members_by_state", .gauge, "Members known, this node included, by state.")
        for state in MemberState.allCases {
            out.sample(["state": "\(state)"], members.count { $0.state == state })
        }
        out.gauge("peers_alive", "Other members alive.", others)
        out.gauge(
            "local_health", "How much longer this node waits for others, being late itself.",
            Int(localHealth.multiplier))
        out.counter("probes_total", "Probes begun.", counters.probes)
        out.counter("probes_failed_total", "Probes that nobody answered.", counters.probesFailed)
        out.counter("suspicions_total", "Suspicions begun or joined.", counters.suspicions)
        out.counter("deaths_total", "Times a member was found dead.", counters.deaths)
        out.counter("refutations_total", "Accusations contradicted.", counters.refutations)
        out.counter("stalls_total", "Times this node was woken much later than it asked for.", counters.stalls)
        out.counter(
            "members_refused_total", "Members, relays and announcements for which there was no room.", counters.refused)
        out.counter("datagrams_sent_total", "Datagrams sent.", counters.datagramsSent)
        out.counter("datagrams_sent_bytes_total", "Bytes of datagrams sent.", counters.bytesSent)
        out.counter("datagrams_received_total", "Datagrams received.", counters.datagramsReceived)
        out.counter("datagrams_malformed_total", "Datagrams damaged or not ours.", counters.malformed)
        out.counter(
            "datagrams_incompatible_total", "Datagrams not exchanged for want of a common protocol.",
            counters.foreignVersion + counters.unspeakable)
        out.counter("datagrams_foreign_total", "Datagrams of another cluster.", counters.foreignCluster)
        out.counter(
            "datagrams_unknown_total", "Datagrams of a type that this build does not know.", counters.unknownType)
        out.counter("datagrams_stale_total", "Datagrams of an earlier start, and answers too late.", counters.stale)
    }
}

extension Cluster {
    /// Metrics of peer links and their frames, at the protocol level.
    func writeLinkMetrics(into out: inout MetricsWriter) {
        out.gauge("peers_linked", "Other members with a link.", mesh.linkedPeers.count)
        out.gauge("neighbours", "Links over which entries of all nodes go; 0 in a full mesh.", neighbourCount)
        out.gauge("unlinked_bytes", "Bytes for members without a link.", unlinkedBytes)
        out.gauge("notice_bytes", "What members have told about their clients.", noticeCounts.bytes)
        out.counter("notices_refused_total", "Of it, what was too much to keep.", noticeCounts.refused)
        out.counter("bad_frames_total", "Frames refused.", replication.counters.badFrames + badFrames)
        out.counter("unknown_frames_total", "Frames of a newer protocol, ignored.", unknownFrames)
        out.counter("links_refused_total", "Handshakes refused.", mesh.refused)
        out.counter("links_incompatible_total", "Of them, for want of a common protocol.", mesh.incompatible)
    }

    func writeKeyMetrics(into out: inout MetricsWriter) {
        out.gauge("keys", "Keys of the cluster in use; 0 if anybody may join.", keys.count)
        out.gauge("key_holders", "Linked members that have the newest key.", keys.first?.holders.count ?? 0)
        out.family("datagrams_refused_total", .counter, "Datagrams that did not count, by reason.")
        let counters = seal?.counters ?? .init()
        for (reason, count) in [
            ("key", counters.refused), ("replay", counters.replayed), ("unknown", counters.challenged),
            ("flood", counters.skipped), ("open", counters.open),
        ] { out.sample(["reason": reason], count) }
    }

    func writeClockMetrics(into out: inout MetricsWriter) {
        out.gauge(
            "clock_behind_peers_seconds", "How far the median of the peers' clocks is ahead.",
            microseconds: Int64(clock.medianAheadMs) * 1_000)
        out.counter("clock_corrections_total", "Times the clock was set to the peers'.", clock.corrections)
    }
}

extension Replication {
    package func writeMetrics(into out: inout MetricsWriter) {
        out.counter("replicated_total", "Entries applied that came from peers.", counters.applied)
        out.counter("replicated_duplicates_total", "Entries that came again.", counters.duplicates)
        out.counter("replicated_pruned_total", "Times a neighbour was told to send no more of a log.", counters.pruned)
        out.counter("replicated_waited_total", "Entries that came before their causes.", counters.waited)
        out.counter(
            "replicated_unread_total", "Frames of entries not read, for want of room for them.", counters.unread)
        out.gauge("waiting_bytes", "Bytes of entries that wait.", waitingBytes)
        out.counter("waiting_dropped_total", "Entries dropped while waiting.", waitingDropped)
        out.gauge("repairing", "Whether a repair is under way.", isRepairing ? 1 : 0)
        out.counter("repairs_total", "Repairs asked for.", counters.repairs)
        out.counter("snapshots_sent_total", "Snapshots begun for a peer.", counters.snapshots)
        out.counter("snapshots_read_total", "Snapshots of peers read to the end.", counters.adoptions)
        out.counter("log_lost_total", "Entries that a disk has lost and no peer has supplied.", counters.lost)
        out.counter("log_forks_total", "Logs that a peer holds differently.", counters.forks)
        out.gauge("retired_logs", "Logs that have ended.", retiredCount)
        out.counter("retirements_total", "Logs found to have ended.", counters.retirements)
        out.counter("retirements_malformed_total", "Retirements that could not be read.", counters.malformed)
    }
}

extension ReplicatedLog {
    package func writeMetrics(into out: inout MetricsWriter) {
        out.gauge("log_bytes", "Bytes of entries in all logs.", heldBytes)
        out.gauge("log_entries", "Entries held of all logs.", heldEntries)
        out.counter("log_dropped_total", "Entries dropped by the retention.", dropped)
        out.gauge("logs", "Logs of which something is held.", logCount)
        out.gauge("log_slots", "Places for logs, free ones included.", slotCount)
        out.gauge("vector_entries", "Logs that vectors name.", vector.entries.count)
        out.gauge("log_remembered", "Dropped entries whose ids are known.", start - remembered)
        out.counter("log_forgotten_early_total", "Ids forgotten too soon.", forgottenEarly)
    }
}
