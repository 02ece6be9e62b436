import JSON
import NodeCore

/// The history of one execution as its agents and clients saw it, against which its final state is checked.
///
/// An undo that was handed out cannot be taken back, and neither can an ending that a client has read. The nodes' own
/// view of the undos (`undo_status`) is not consulted.
struct EndingInvariants {
    let id: String
    /// The parts whose undo an agent has received, each with the responses that delivered it.
    private var handedOut: [String: [Acknowledgement]] = [:]
    /// The final statuses that clients have read, each with the responses that showed it.
    private var seen: [String: Set<Acknowledgement>] = [:]
    /// The outputs of the completions among them.
    private var outputs: [(value: JSON?, source: Acknowledgement)] = []

    init(id: String) { self.id = id }

    mutating func noteUndo(of part: String, from source: Acknowledgement) {
        handedOut[part, default: []].append(source)
    }

    mutating func noteRead(_ execution: JSON, from source: Acknowledgement) {
        guard execution["completed_at"]?.text != nil, let status = execution["status"]?.text else { return }
        seen[status, default: []].insert(source)
        if status == "completed" { outputs.append((execution["output"], source)) }
    }

    /// The parts whose undo the cluster must know to have handed out, because the node that did so has kept its state.
    func undoneParts(_ cluster: Cluster) -> [String] {
        handedOut.filter { $0.value.contains { cluster.survives($0) } }.keys.sorted()
    }

    /// Checks that every ending that a client has read either still holds or is reported, whatever the faults were. An
    /// ending is exempt only if the node that showed it has lost its state.
    func checkReports(ending: String?, _ cluster: Cluster) throws(Violation) {
        let lost = seen.filter { $0.key != ending && $0.value.contains { cluster.survives($0) } }.keys.sorted()
        for status in lost where !cluster.mayHaveLostReports {
            let count = try cluster.countReports("overruled_ending", of: id, lost: status)
            guard count == 0 || count > 1 && !cluster.mayRepeatReports else { continue }
            throw Violation(
                "an ending that a merge has changed is reported once",
                "\(id) was \(status) and is \(ending ?? "unknown"), with \(count) reports")
        }
    }

    /// Checks the same for the outputs of an execution that is completed in the end.
    func checkOutput(of execution: JSON, _ cluster: Cluster) throws(Violation) {
        guard execution["status"]?.text == "completed", !cluster.mayHaveLostReports,
            let lost = outputs.first(where: { $0.value != execution["output"] && cluster.survives($0.source) }),
            try cluster.countReports("overruled_ending", of: id, lost: "another output") == 0
        else { return }
        throw Violation("an output that a merge has changed is reported", "\(lost.value ?? .null) became \(execution)")
    }
}

extension Cluster {
    /// The highest number of `cluster.conflict` events about a subject that any running node lists.
    func countReports(_ kind: String, of subject: String, lost: String? = nil) throws(Violation) -> Int {
        var most = 0
        for node in running {
            let events = try readHistory(.get("/api/events/topic/hypha.cluster?limit=10000"), at: node.index).json
            let count = (events.array ?? []).count { event in
                let data = event["data"]
                return event["type"]?.text == "cluster.conflict" && data?["kind"]?.text == kind
                    && data?["subject"]?.text == subject && (lost == nil || data?["lost"]?.text == lost)
            }
            most = max(most, count)
        }
        return most
    }

    func expectReports(_ expected: Int, _ kind: String, of subject: String) throws(Violation) {
        let count = try countReports(kind, of: subject)
        guard count != expected else { return }
        throw Violation("each conflict is reported once", "\(count) reports of \(kind) for \(subject), not \(expected)")
    }
}
