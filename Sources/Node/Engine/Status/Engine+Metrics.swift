import CRDT
import Gossip

extension Engine {
    package func measure(now: Instant, into out: inout MetricsWriter) {
        out.family("build_info", .gauge, "Always 1; the label gives the version.")
        out.sample(["version": settings.release], 1)
        out.gauge("cluster_version", "The version of the formats that this node writes.", Int(cluster.version.active))
        out.gauge(
            "cluster_version_supported", "The newest cluster version that this release supports.",
            Int(settings.supportedVersions.upperBound))
        out.gauge("uptime_seconds", "Time since the node started.", Int(now.milliseconds(since: startedAt) / 1_000))
        // Clients.
        out.counter(
            "requests_refused_total", "Requests and WebSocket messages that got an error response.", counters.refused)
        writeWaits(into: &out)
        sessions.writeMetrics(counters, into: &out)
        presence.writeMetrics(into: &out)
        live.writeMetrics(into: &out)
        out.gauge(
            "lag_milliseconds", "How long the frames of the worst link wait before this node reads them.",
            Int(pace.lagMs))
        // State.
        writeEvents(into: &out)
        signals.writeMetrics(foldedOperations: counters.foldedOperations, into: &out)
        writeDocuments(into: &out)
        writeQuotaMetrics(into: &out)
        writeState(into: &out)
        // Replication and membership.
        cluster.log.writeMetrics(into: &out)
        cluster.replication.writeMetrics(into: &out)
        cluster.membership.writeMetrics(into: &out)
        partitions.writeMetrics(into: &out)
        cluster.writeClockMetrics(into: &out)
        cluster.writeLinkMetrics(into: &out)
        cluster.writeKeyMetrics(into: &out)
        // The disk of a durable node.
        writeStoreMetrics(into: &out)
        writeHistoryMetrics(into: &out)
        measureBlobs(into: &out)
    }

    private func writeWaits(into out: inout MetricsWriter) {
        out.gauge("clock_waiting", "Requests waiting for their Hypha-Clock.", waits.count)
        out.counter("clock_waits_total", "Requests that had to wait for their Hypha-Clock.", counters.clockWaits)
        out.counter(
            "clock_timeouts_total", "Requests that timed out waiting for their Hypha-Clock.", counters.clockTimeouts)
        out.counter(
            "clock_refused_total", "Requests refused because too many were waiting for their Hypha-Clock.",
            counters.clockRefused)
        out.counter("clock_lost_total", "Requests whose Hypha-Clock named lost entries.", counters.clockLost)
        out.counter(
            "clock_shortened_total", "Logs omitted from a Hypha-Clock to keep it within 8 KiB.", counters.clockShortened
        )
        out.histogram("clock_wait_seconds", "Time that requests waited for their Hypha-Clock.", counters.clockWait)
        out.gauge("ack_waiting", "Writes waiting for acknowledgements from other nodes.", acks.count)
        out.gauge(
            "ack_waiting_bytes", "Bytes of responses waiting for acknowledgements from other nodes.", heldReplyBytes)
        out.counter("ack_waits_total", "Writes that waited for acknowledgements from other nodes.", counters.ackWaits)
        out.counter("ack_timeouts_total", "Writes that timed out waiting for acknowledgements.", counters.ackTimeouts)
        out.counter("ack_refused_total", "Writes refused because of their ack level.", counters.ackRefused)
        out.histogram("ack_wait_seconds", "Time that writes waited for acknowledgements.", counters.ackWait)
    }

    private func writeEvents(into out: inout MetricsWriter) {
        out.gauge("events", "Events stored at this node.", index.eventCount)
        out.counter("events_accepted_total", "Events accepted from clients.", counters.accepted)
        out.counter("events_announced_total", "System events published by this node.", counters.announced)
        out.counter("events_repeated_total", "Events posted again under a known id.", counters.repeated)
        out.counter("events_conflicts_total", "Ids accepted twice with different contents.", counters.conflicts)
        out.counter("events_malformed_total", "Malformed event entries from peers.", counters.malformedEvents)
        out.counter(
            "copies_unresolved_total", "Duplicates whose original was dropped before they could be resolved.",
            counters.unresolvedCopies)
    }

    private func writeDocuments(into out: inout MetricsWriter) {
        out.gauge("documents", "Documents that exist.", documents.count)
        out.gauge("documents_bytes", "Memory of documents and signals that counts towards the limit.", memory.used)
        out.gauge(
            "documents_bytes_limit", "Memory limit for documents and signals. At the limit, clients can only delete.",
            memory.limit)
        out.gauge(
            "insecure", "1 if other machines can reach the node without authentication.",
            settings.isInsecure ? 1 : 0)
        out.gauge("joined", "1 if the node has reached the cluster that it is configured to join.", hasJoined ? 1 : 0)
        out.gauge("copying", "1 while a new node copies the archive.", isIn(.copying) ? 1 : 0)
        out.gauge("clock_skews", "Linked peers whose clocks differ by more than --max-skew.", cluster.skews.count)
        out.counter("documents_malformed_total", "Malformed document writes from peers.", counters.malformedPuts)
        out.counter(
            "stored_values_unreadable_total", "Reads of stored values that did not have their declared shape.",
            counters.unreadableValues)
        out.gauge("tombstones", "Tombstones of removed documents and fields.", documents.tombstoneCount)
        out.counter(
            "tombstones_collected_total", "Tombstones removed by garbage collection.", counters.collectedTombstones)
    }

    private func writeState(into out: inout MetricsWriter) {
        out.counter("state_comparisons_total", "State comparisons with peers.", counters.comparisons)
        out.counter(
            "state_mismatches_total", "Comparisons that found equal logs but different states.", counters.mismatches)
        out.counter("state_malformed_total", "Malformed snapshot parts.", counters.malformedStates)
        out.counter(
            "merge_dropped_total", "Fields and documents dropped during merges because a peer had deleted them.",
            counters.droppedByMerges)
        out.counter(
            "compacted_early_total",
            "Operations, tombstones and finished work compacted without waiting for an absent member, to save memory.",
            counters.compactedEarly)
        out.gauge("clock_lead_ms", "How far this node's stamps run ahead of its wall clock.", Int(cluster.leadMs))
    }
}
