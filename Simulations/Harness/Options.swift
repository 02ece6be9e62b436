import Gossip

/// The parameters of a run. A scenario chooses them, possibly at random, before the cluster is created.
struct Options: CustomStringConvertible, Equatable, Sendable {
    /// The number of machines.
    var size = 3
    /// The timing profile of the gossip layer.
    var profile = Profile.lan
    /// The minimum one-way latency between machines.
    var latencyUs: UInt64 = 150
    /// The maximum random addition to the latency. For one packet in 16 it is multiplied by up to eight.
    var jitterUs: UInt64 = 300
    /// The fraction of lost datagrams. On a connection, loss causes a retransmission delay instead.
    var lossRate = 0.0
    /// The fraction of datagrams that are delivered twice.
    var duplicateRate = 0.0
    /// The fraction of datagrams that are delayed long enough to be overtaken.
    var reorderRate = 0.0
    /// The bandwidth of each direction of a link. 12,500 bytes per millisecond are 100 Mbit/s.
    var bytesPerMs: UInt64 = 12_500
    /// The maximum error of the wall clocks, in either direction.
    var skewMs: UInt64 = 0
    /// An additional error of the last machine's wall clock.
    var brokenClockMs: Int64 = 0
    /// The maximum drift of the monotonic clocks, in parts per million.
    var driftPpm: UInt64 = 0
    /// The number of agents that post events.
    var agents = 6
    /// The mean interval between two requests of an agent.
    var postIntervalMs: UInt64 = 500
    /// The number of subscribers at each node, in addition to its observer.
    var subscribersPerNode = 1
    /// The number of subscribers without a cursor that move between nodes.
    var roamers = 2
    /// The number of resuming clients.
    var clients = 2
    /// The fraction of events that are posted at two nodes at once with the same id.
    var duplicateIDRate = 0.02
    /// The fraction of those duplicates whose bodies differ.
    var conflictRate = 0.1
    /// The probability that an agent moves to a random node before a request.
    var hopRate = 0.15
    /// The maximum padding of a payload, in bytes.
    var filler = 0
    /// The approximate number of entries that a node retains across all logs; 0 for no limit. Comments in the simulator
    /// call a limit "short retention".
    var keptEntries = 0
    /// The time for which a node remembers the ids of dropped entries.
    var memoryMs: UInt64 = 600_000
    /// The ages at which signal operations are compacted and tombstones are collected.
    var operationsMs: UInt64 = 600_000
    var tombstonesMs: UInt64 = 86_400_000
    /// `--documents-bytes`; nil for the default.
    var documentsBytes: Int?
    /// The time after which a dead peer is forgotten. The fast profile uses a tenth of it.
    var forgetMs: UInt64 = 300_000
    /// A bit mask of the machines that have a disk. The other machines run in-memory nodes.
    var disks: UInt64 = 0
    /// The approximate size at which a durable node starts a new segment and writes a snapshot.
    var segmentBytes: Int = 32 << 10
    /// `--history-bytes` of the durable nodes; 0 for no archive.
    var archiveBytes = 0
    /// `--blob-grace` in a run with the workload `blobs`.
    var blobGraceMs: UInt64 = 8_000
    /// `--blob-bytes`; nil for the default.
    var blobBytes: Int?
    /// Whether `BlobClient` is the only client, and may therefore delete its events at any time.
    var hasOnlyBlobs = false
    /// Whether clients publish on live topics.
    var hasLiveTopics = false
    /// Whether agents also use manifests, chats, turns, tasks, accounts, mailboxes and queue groups.
    var usesServices = true
    /// Whether the cluster has a key. An attacker then replays datagrams.
    var isSealed = false
    /// Whether every node has all others as seeds. Otherwise node 0 is the only seed.
    var knowsAll = true
    /// Whether the nodes are started with `--cluster-size`.
    var statesSize = true
    var workloads: Set<WorkloadKind> = []

    var description: String {
        let profile = profile == .lan ? "lan" : "fast"
        return "size \(size), profile \(profile), latency \(latencyUs)+\(jitterUs) µs, loss \(lossRate), "
            + "duplicates \(duplicateRate), reordered \(reorderRate), link \(bytesPerMs) B/ms, skew ±\(skewMs) ms, "
            + "drift ±\(driftPpm) ppm, \(agents) agents every \(postIntervalMs) ms, duplicate ids \(duplicateIDRate), "
            + "filler \(filler) B, keeps \(keptEntries == 0 ? "all" : "\(keptEntries)") entries, remembers the others for "
            + "\(memoryMs) ms, compacts after "
            + "\(operationsMs) ms, collects tombstones after \(tombstonesMs) ms and forgets dead members after \(forgetMs) ms, \(knowsAll ? "every node is a seed" : "the first node is the seed"), \(diskSummary)"
            + (usesServices ? ", with manifests, chats and tasks" : "")
            + (isSealed ? ", sealed" : "") + (statesSize ? "" : ", no --cluster-size")
            + WorkloadKind.allCases.filter(workloads.contains).map { ", \($0.rawValue)" }.joined()
    }

    private var diskSummary: String {
        let durable = (0..<size).filter(hasDisk)
        if durable.isEmpty { return "all in memory" }
        let segments = ", segments of \(segmentBytes) B" + (archiveBytes > 0 ? ", archives of \(archiveBytes) B" : "")
        return
            (durable.count == size ? "all with disks" : "disks at \(durable.map { "n\($0)" }.joined(separator: ", "))")
            + segments
    }

    /// Whether a workload is enabled.
    subscript(runs kind: WorkloadKind) -> Bool {
        get { workloads.contains(kind) }
        set { workloads = newValue ? workloads.union([kind]) : workloads.subtracting([kind]) }
    }

    func hasDisk(_ node: Int) -> Bool { disks >> UInt64(node) & 1 == 1 }
    /// The value of `disks` for a cluster in which every machine has a disk.
    static func allDisks(_ size: Int) -> UInt64 { size == 64 ? .max : 1 << UInt64(size) - 1 }
}

/// A violated invariant. The shrinker treats two violations with the same `invariant` as the same failure, so the
/// values of a particular run belong in `detail`.
struct Violation: Error, Equatable, Sendable {
    let invariant: String
    /// The observation that contradicts the invariant.
    let detail: String

    init(_ invariant: String, _ detail: String = "") {
        self.invariant = invariant
        self.detail = detail
    }
}

extension Options {
    /// For scenarios about the log, membership or clocks. Nodes then publish no events of their own, which lets the
    /// checkers compare whole histories.
    static var withoutServices: Self {
        var options = Self()
        options.usesServices = false
        return options
    }
}
