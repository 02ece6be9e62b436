import CRDT
import Gossip
import JSON

/// The metrics of the events and documents that the kernel holds.
enum StateMetrics {
    static func writeEvents(into out: inout MetricsWriter, _ kernel: borrowing Kernel) {
        out.gauge("events", "Events stored at this node.", kernel.index.eventCount)
        out.counter("events_accepted_total", "Events accepted from clients.", kernel.counters.accepted)
        out.counter("events_announced_total", "System events published by this node.", kernel.counters.announced)
        out.counter("events_repeated_total", "Events posted again under a known id.", kernel.counters.repeated)
        out.counter("events_conflicts_total", "Ids accepted twice with different contents.", kernel.counters.conflicts)
        out.counter("events_malformed_total", "Malformed event entries from peers.", kernel.counters.malformedEvents)
        out.counter(
            "copies_unresolved_total", "Duplicates whose original was dropped before they could be resolved.",
            kernel.counters.unresolvedCopies)
    }

    static func writeDocuments(
        into out: inout MetricsWriter, _ learning: Learning, _ quotas: QuotaState, _ kernel: borrowing Kernel
    ) {
        out.gauge("documents", "Documents that exist.", kernel.documents.count)
        out.gauge(
            "documents_bytes", "Memory of documents and signals that counts towards the limit.",
            quotas.memory(learning, kernel).used)
        out.gauge(
            "documents_bytes_limit", "Memory limit for documents and signals. At the limit, clients can only delete.",
            quotas.memory(learning, kernel).limit)
        out.gauge(
            "insecure", "1 if other machines can reach the node without authentication.",
            kernel.settings.isInsecure ? 1 : 0)
        out.gauge(
            "joined", "1 if the node has reached the cluster that it is configured to join.", kernel.hasJoined ? 1 : 0)
        out.gauge("copying", "1 while a new node copies the archive.", kernel.isIn(.copying) ? 1 : 0)
        out.gauge(
            "clock_skews", "Linked peers whose clocks differ by more than --max-skew.", kernel.cluster.skews.count)
        out.counter("documents_malformed_total", "Malformed document writes from peers.", kernel.counters.malformedPuts)
        out.counter(
            "stored_values_unreadable_total", "Reads of stored values that did not have their declared shape.",
            kernel.counters.unreadableValues)
        out.gauge("tombstones", "Tombstones of removed documents and fields.", kernel.documents.tombstoneCount)
        out.counter(
            "tombstones_collected_total", "Tombstones removed by garbage collection.",
            kernel.counters.collectedTombstones)
    }

    static func writeState(into out: inout MetricsWriter, _ kernel: borrowing Kernel) {
        out.counter("state_comparisons_total", "State comparisons with peers.", kernel.counters.comparisons)
        out.counter(
            "state_mismatches_total", "Comparisons that found equal logs but different states.",
            kernel.counters.mismatches)
        out.counter("state_malformed_total", "Malformed snapshot parts.", kernel.counters.malformedStates)
        out.counter(
            "merge_dropped_total", "Fields and documents dropped during merges because a peer had deleted them.",
            kernel.counters.droppedByMerges)
        out.counter(
            "compacted_early_total",
            "Operations, tombstones and finished work compacted without waiting for an absent member, to save memory.",
            kernel.counters.compactedEarly)
        out.gauge(
            "clock_lead_ms", "How far this node's stamps run ahead of its wall clock.", Int(kernel.cluster.leadMs))
    }
}
