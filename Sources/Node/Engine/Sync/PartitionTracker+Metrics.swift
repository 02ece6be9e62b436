extension PartitionTracker {
    func writeMetrics(into out: inout MetricsWriter) {
        out.gauge(
            "rifts", "Members declared dead that have not returned, or whose writes have not all been read.",
            separations.count)
        out.counter("heals_total", "Members that returned after being declared dead.", counters.heals)
        out.counter("heal_reports_total", "cluster.healed events published by this node.", counters.reports)
        out.family("conflicts_total", .counter, "Conflicts between the sides of a partition, by kind.")
        for (kind, count) in zip(Conflict.Kind.allCases, counters.conflicts) {
            out.sample(["kind": kind.rawValue], count)
        }
    }
}
