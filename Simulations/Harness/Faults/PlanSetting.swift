import Gossip

/// One `key=value` setting in the text of a plan.
struct PlanSetting {
    static let dayMs: UInt64 = 86_400_000

    let key: String
    let about: String
    /// A phrase for the valid values, such as `a number from 0 to 1`.
    let expected: String
    let write: (Plan) -> String
    /// Sets the value from text. Returns false if the text is not a valid value.
    let read: (String, inout Plan) -> Bool

    static var all: [PlanSetting] {
        let options: [PlanSetting] = [
            .init("peers", \.options.size, 1...64, "the number of nodes"),
            .init(
                "profile", \.options.profile, ["lan": .lan, "fast": .fast], "the timing of the gossip: lan or fast"),
            .init("latency", \.options.latencyUs, 0...1_000_000, "the least delay between two nodes, in µs"),
            .init("jitter", \.options.jitterUs, 0...1_000_000, "the random addition to that delay, in µs"),
            .init("loss", \.options.lossRate, 0...1, "the fraction of packets that are lost"),
            .init("duplicates", \.options.duplicateRate, 0...1, "the fraction of datagrams that arrive twice"),
            .init("reorder", \.options.reorderRate, 0...1, "the fraction of datagrams that are overtaken"),
            .init("link", \.options.bytesPerMs, 1...125_000_000, "the bandwidth of a link, in bytes per ms"),
            .init("skew", \.options.skewMs, 0...dayMs, "the largest error of a wall clock, in ms"),
            .init(
                "broken", \.options.brokenClockMs, -Plan.farClockErrorMs...Plan.farClockErrorMs,
                "a further error of the last node's wall clock, in ms"),
            .init("drift", \.options.driftPpm, 0...99_999, "the largest drift of a clock, in parts per million"),
            .init("agents", \.options.agents, 0...1_000, "the number of agents that post events and signals"),
            .init("every", \.options.postIntervalMs, 1...dayMs, "the mean time between an agent's requests, in ms"),
            .init("subscribers", \.options.subscribersPerNode, 0...1_000, "the number of subscribers at each node"),
            .init("wanderers", \.options.roamers, 0...1_000, "the number of subscribers that move between nodes"),
            .init("clients", \.options.clients, 0...1_000, "the number of subscribers that resume with a cursor"),
            .init("twins", \.options.duplicateIDRate, 0...1, "the fraction of events that are posted at two nodes"),
            .init("conflicts", \.options.conflictRate, 0...1, "the fraction of those whose two bodies differ"),
            .init("hops", \.options.hopRate, 0...1, "the probability that an agent moves to another node"),
            .init("filler", \.options.filler, 0...500_000, "the largest padding of an event, in bytes"),
            .init("all-seeds", \.options.knowsAll, "every node is a seed, and not only node 0"),
            .init("social", \.options.usesServices, "agents also use manifests, chats, tasks, mailboxes and queues"),
            .init("sealed", \.options.isSealed, "the cluster has a key, and an attacker replays datagrams"),
            .init("keeps", \.options.keptEntries, 0...1_000_000, "the log entries that a node retains; 0 for all"),
            .init("folds", \.options.operationsMs, 1...dayMs, "the age at which signals are compacted, in ms"),
            .init("tombstones", \.options.tombstonesMs, 1...dayMs, "the age at which tombstones are collected, in ms"),
            .init("forgets", \.options.forgetMs, 1...dayMs, "the time after which a dead node is forgotten, in ms"),
            .init("disks", \.options.disks, 0...UInt64.max, "the nodes with a disk, as a bit mask: 7 is 0, 1 and 2"),
            .init("segments", \.options.segmentBytes, 1_024...(1 << 30), "the size of a file of the log, in bytes"),
            .init("sized", \.options.statesSize, "the nodes are started with --cluster-size"),
            .init("archive", \.options.archiveBytes, 0...(1 << 40), "the size of the archive, in bytes; 0 for none"),
            .init("grace", \.options.blobGraceMs, 1_000...60_000, "with blobs=true: how long an upload is kept, in ms"),
        ]
        let workloads = WorkloadKind.allCases.map { PlanSetting($0.rawValue, \.options[runs: $0], $0.about) }
        return options + workloads + [
            .init("quiet", \.quietMs, 0...dayMs, "the time between the start of the nodes and of the agents, in ms"),
            .init("ms", \.durationMs, 0...dayMs, "the time at which all faults end"),
            .init("settle", \.settleMs, 0...dayMs, "the time for which the agents continue after that, in ms"),
        ]
    }
}

extension PlanSetting {
    private init<Value: LosslessStringConvertible & Comparable>(
        _ key: String, _ path: WritableKeyPath<Plan, Value>, _ range: ClosedRange<Value>, _ about: String
    ) {
        self.init(
            key: key, about: about, expected: "a number from \(range.lowerBound) to \(range.upperBound)",
            write: { $0[keyPath: path].description },
            read: { text, plan in
                guard let value = Value(text), range.contains(value) else { return false }
                plan[keyPath: path] = value
                return true
            })
    }

    private init<Value: Equatable>(
        _ key: String, _ path: WritableKeyPath<Plan, Value>, _ choices: KeyValuePairs<String, Value>, _ about: String
    ) {
        self.init(
            key: key, about: about, expected: choices.map(\.key).joined(separator: " or "),
            write: { plan in choices.first { $0.value == plan[keyPath: path] }?.key ?? "" },
            read: { text, plan in
                guard let choice = choices.first(where: { $0.key == text }) else { return false }
                plan[keyPath: path] = choice.value
                return true
            })
    }

    private init(_ key: String, _ path: WritableKeyPath<Plan, Bool>, _ about: String) {
        self.init(key, path, ["true": true, "false": false], about)
    }
}
