import CRDT
import Gossip
import JSON

extension Engine {
    package func measure(now: Instant, into out: inout MetricsWriter) {
        out.family("build_info", .gauge, "Always 1; the label gives the version.")
        out.sample(["version": kernel.settings.release], 1)
        out.gauge(
            "cluster_version", "The version of the formats that this node writes.", Int(kernel.cluster.version.active))
        out.gauge(
            "cluster_version_supported", "The newest cluster version that this release supports.",
            Int(kernel.settings.supportedVersions.upperBound))
        out.gauge(
            "uptime_seconds", "Time since the node started.", Int(now.milliseconds(since: kernel.startedAt) / 1_000))
        // Clients.
        out.counter(
            "requests_refused_total", "Requests and WebSocket messages that got an error response.",
            kernel.counters.refused)
        clockWaits.writeMetrics(into: &out, kernel)
        acks.writeMetrics(into: &out, kernel)
        sessions.writeMetrics(kernel.counters, into: &out)
        presence.writeMetrics(into: &out)
        live.writeMetrics(into: &out)
        out.gauge(
            "lag_milliseconds", "How long the frames of the worst link wait before this node reads them.",
            Int(pace.lagMs))
        // State.
        StateMetrics.writeEvents(into: &out, kernel)
        learning.signals.writeMetrics(foldedOperations: kernel.counters.foldedOperations, into: &out)
        StateMetrics.writeDocuments(into: &out, learning, quotas, kernel)
        quotas.writeMetrics(into: &out, kernel)
        StateMetrics.writeState(into: &out, kernel)
        // Replication and membership.
        kernel.cluster.log.writeMetrics(into: &out)
        kernel.cluster.replication.writeMetrics(into: &out)
        kernel.cluster.membership.writeMetrics(into: &out)
        partitions.writeMetrics(into: &out)
        kernel.cluster.writeClockMetrics(into: &out)
        kernel.cluster.writeLinkMetrics(into: &out)
        kernel.cluster.writeKeyMetrics(into: &out)
        // The disk of a durable node.
        store.writeMetrics(into: &out, kernel)
        history.writeMetrics(into: &out, retained, kernel)
        blobs.writeMetrics(into: &out)
    }

    /// See `HealthMonitor.firstProblem`.
    package var problem: HealthProblem? { health.firstProblem(transfers, joining, store, history, blobs, kernel) }

    package var deliveryProblem: HealthProblem? { health.deliveryProblem(kernel) }

    package var hasFullCopy: Bool { store.hasFullCopy(kernel) }

    package var documentsBytes: Int { quotas.documentsBytes(learning, kernel) }
}
