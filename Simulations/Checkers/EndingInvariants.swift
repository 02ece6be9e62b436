/// The history of one execution as its agents and clients saw it, against which its final state is checked.
///
/// An undo that was handed out cannot be taken back, and neither can an ending that a client has read. The nodes' own
/// view of the undos (`undo_status`) is not consulted.
struct EndingInvariants {
    let id: String
    /// The parts whose undo an agent has received, each with the responses that delivered it.
    private var handedOut: [String: [Acknowledgement]] = [:]
    /// The final statuses that clients have read, at any node.
    private var seen: Set<String> = []

    init(id: String) { self.id = id }

    mutating func noteUndo(of part: String, from source: Acknowledgement) {
        handedOut[part, default: []].append(source)
    }

    mutating func noteRead(_ execution: JSON) {
        if execution["completed_at"]?.text != nil, let status = execution["status"]?.text { seen.insert(status) }
    }

    /// The parts whose undo the cluster must know to have handed out, because the node that did so has kept its state.
    func undoneParts(_ cluster: Cluster) -> [String] {
        handedOut.filter { $0.value.contains { cluster.survives($0) } }.keys.sorted()
    }

    /// Checks that every ending that a client has read either still holds or is listed in a `cluster.healed` event.
    ///
    /// Call it only if no node has crashed, and each partition has lasted until both sides declared the other dead.
    /// Shorter faults are not reported.
    func checkReports(ending: String?, _ cluster: Cluster) throws(Violation) {
        let lost = seen.filter { $0 != ending }.sorted()
        guard !lost.isEmpty else { return }
        let conflicts = try cluster.reportedConflicts().filter { $0["subject"]?.text == id }
        let reported = conflicts.filter { $0["kind"]?.text == "overruled_ending" }.compactMap { $0["lost"]?.text }
        for status in lost where !reported.contains(where: { $0.contains(status) }) {
            throw Violation(
                "an ending that a merge has changed is reported",
                "\(id) was \(status) and is \(ending ?? "unknown"); its conflicts are \(conflicts)")
        }
    }
}
