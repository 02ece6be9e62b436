import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Collects the data for the HTML report: a list of incidents, and periodic samples of each node's membership view and
/// replication lag.
///
/// It only reads nodes with `NodeCore.look` between two inputs, and uses no random numbers. A run therefore has the
/// same trace hash with and without a recorder.
final class Recorder {
    enum Note: Equatable {
        case started(Int, wrongMs: Int64)
        case killed(Int)
        case leaving(Int)
        case left(Int)
        case stopped(Int, ms: UInt64)
        /// A running node took a new replica id.
        case reborn(Int)
        case cut([Cut])
        case schedule(Fault)
        case broken(String)
    }

    /// The state of one machine's node in the membership view of a peer.
    enum ObservedState: Int {
        case unknown, alive, suspect, dead, left
        /// The peer knows only an earlier process of the machine, and considers that one alive.
        case outdated

        init(_ state: String) {
            switch state {
            case "alive": self = .alive
            case "suspect": self = .suspect
            case "dead": self = .dead
            case "left": self = .left
            default: self = .unknown
            }
        }
    }

    /// The replication state of the cluster at one time.
    struct Sample {
        var at: UInt64
        /// For each machine: the entries that it lacks and another running node has; nil while it is down.
        var missing: [Int?]
        /// For each machine: the number of log entries that it has applied.
        var read: [Int?]
        /// The total size of the entries that wait for their causal dependencies.
        var waitingBytes: Int
        var traffic: Traffic
    }

    struct Change {
        var at: UInt64
        var observer: Int
        var about: Int
        var observedState: ObservedState
    }

    private(set) var notes: [(at: UInt64, note: Note)] = []
    private(set) var samples: [Sample] = []
    private(set) var changes: [Change] = []
    private(set) var names: [String] = []
    private(set) var endUs: UInt64 = 0
    /// The simulated time of the next sample.
    private(set) var nextSample: UInt64 = 0
    /// The sampling interval. It doubles whenever the number of samples reaches its limit.
    private var stepUs: UInt64 = 100_000
    /// Limits that keep the report of a long run small enough to open quickly.
    private static let maxSamples = 1_600
    private static let maxNotes = 100_000

    private var observedStates: [[ObservedState]] = []
    private var selves: [(life: Int, replica: String)] = []

    func note(_ note: Note, at time: UInt64) { if notes.count < Recorder.maxNotes { notes.append((time, note)) } }

    /// Records a fault, unless it is recorded through its effect, such as a cut or a killed node.
    func note(_ fault: Fault, at time: UInt64) {
        switch fault {
        case .rotate, .safeMode, .step, .jump, .drift, .burst, .slowLink, .clone, .power, .disk, .backup, .replace,
            .rolling, .remove, .diskless:
            note(.schedule(fault), at: time)
        case .partition, .oneWay, .bridge, .heal, .crash, .pause, .leave, .join: break
        }
    }

    /// Records the end of the run and takes a last sample.
    func end(_ cluster: Cluster, _ violation: Violation?) {
        if let violation, !notes.contains(where: { $0.note == .broken(violation.invariant) }) {
            note(.broken(violation.invariant), at: cluster.now)
        }
        endUs = cluster.now
        sample(cluster, at: cluster.now)
    }

    /// Samples every running node.
    func sample(_ cluster: Cluster, at time: UInt64) {
        let nodes = cluster.nodes
        if names.isEmpty {
            names = nodes.map { "n\($0.index)" }
            observedStates = nodes.map { _ in nodes.map { _ in .unknown } }
            selves = nodes.map { _ in (0, "") }
        }
        var vectors: [[String: Int]?] = []
        var waitingBytes = 0
        for node in nodes {
            guard node.isRunning else {
                vectors.append(nil)
                continue
            }
            let now = node.clock(at: time)
            waitingBytes += node.core!.engine.kernel.cluster.replication.waitingBytes
            vectors.append(look(node.core!.look(.get("/api/cluster"), now: now).body, node, nodes, at: time))
        }
        var heads: [String: Int] = [:]
        for vector in vectors { for (log, last) in vector ?? [:] { heads[log] = max(heads[log] ?? 0, last) } }
        let total = heads.values.reduce(0, +)
        let read = vectors.map { $0.map { $0.values.reduce(0, +) } }
        samples.append(
            Sample(
                at: time, missing: read.map { $0.map { total - $0 } }, read: read, waitingBytes: waitingBytes,
                traffic: cluster.traffic))
        if samples.count >= Recorder.maxSamples {
            samples = stride(from: 0, to: samples.count, by: 2).map { samples[$0] }
            stepUs *= 2
        }
        nextSample = (samples.last?.at ?? time) + stepUs
    }

    /// Records the changes in one node's membership view, and returns the last sequence number that it has applied from
    /// each log.
    private func look(_ body: [UInt8], _ node: Node, _ nodes: [Node], at time: UInt64) -> [String: Int] {
        guard let response = try? JSONReader.parse(body), let own = response["replica"]?.text,
            let memberViews = try? MembershipInvariants.memberViews(body)
        else { return [:] }
        if selves[node.index].life == node.life, selves[node.index].replica != own {
            note(.reborn(node.index), at: time)
        }
        selves[node.index] = (node.life, own)
        for other in nodes where other !== node && other.life > 0 {
            let current = memberViews.first { $0.replica == other.replica.description }
            let isOutdated =
                current == nil && memberViews.contains { $0.name == other.name && $0.state == "alive" }
            let observedState = current.map { ObservedState($0.state) } ?? (isOutdated ? .outdated : .unknown)
            guard observedState != observedStates[node.index][other.index], changes.count < Recorder.maxNotes else {
                continue
            }
            observedStates[node.index][other.index] = observedState
            changes.append(Change(at: time, observer: node.index, about: other.index, observedState: observedState))
        }
        var read: [String: Int] = [:]
        for (log, last) in memberViews.first(where: { $0.replica == own })?.read ?? [:] {
            read[log] = last.number.map { Int($0) } ?? 0
        }
        return read
    }
}
