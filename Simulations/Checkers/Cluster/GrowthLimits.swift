import Engine
import JSON
import NodeCore

/// Checks that the state of a node does not grow with the number of restarts in its cluster, and records the maximum of
/// each gauge.
struct GrowthLimits {
    /// The observed gauges, by their names in `/metrics`.
    enum Gauge: String, CaseIterable {
        case vectorEntries = "hypha_vector_entries"
        case logs = "hypha_logs"
        case logSlots = "hypha_log_slots"
        case retiredLogs = "hypha_retired_logs"
        case members = "hypha_members"
        case membersGone = "hypha_members_gone"
        case events = "hypha_events"
        case remembered = "hypha_log_remembered"
        case logBytes = "hypha_log_bytes"
        case waitingBytes = "hypha_waiting_bytes"
        case operations = "hypha_operations"
        case tombstones = "hypha_tombstones"
        case documents = "hypha_documents"
        case signals = "hypha_signals"
    }

    private var most = [Int](repeating: 0, count: Gauge.allCases.count)
    /// The maximum size of the response to `GET /api/cluster`.
    private var maxTableBytes = 0
    private var samples = 0

    /// Samples a node's gauges. Throws if one exceeds its limit in `bounds`.
    mutating func look(at node: Node, of cluster: Cluster, _ bounds: [Gauge: Int]) throws(Violation) {
        let metrics = try cluster.metrics(of: node)
        samples += 1
        for (place, gauge) in Gauge.allCases.enumerated() {
            guard let value = metrics[gauge.rawValue] else {
                throw Violation("/metrics has \(gauge.rawValue)", "not at node \(node.index)")
            }
            most[place] = max(most[place], value)
            if let bound = bounds[gauge], value > bound {
                throw Violation(
                    "\(gauge.rawValue) does not grow with the number of restarts",
                    "\(value) at node \(node.index) exceeds the limit of \(bound) after "
                        + "\(cluster.statistics[.restarts]) restarts"
                )
            }
        }
        maxTableBytes = max(maxTableBytes, try cluster.ask(node, .get("/api/cluster")).body.count)
    }

    /// The maxima, as lines for the report.
    var figures: [String] {
        let lines = zip(Gauge.allCases, most).map { (name: $0.rawValue, value: $1) }
        return ["the maximum at any node, in \(samples) samples:"]
            + (lines + [(name: "bytes of GET /api/cluster", value: maxTableBytes)]).map { line in
                let count = String(line.value)
                return String(repeating: " ", count: max(1, 12 - count.utf8.count)) + count + "  " + line.name
            }
    }
}
