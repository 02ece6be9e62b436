import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Three consecutive releases, which run the same code with other ranges of versions. An empty node of the
/// old release starts below the range of the new one.
private enum Release {
    static let version = VersionInvariants.old
    static let old = version - 1...version, new = version...version + 1, later = version + 1...version + 2
}

/// Under load, nodes change between two releases. One is replaced, and the upgrade is then finished amid power failures
/// and partitions, while an operator keeps trying to go back.
struct UpgradeUnderFaults: Scenario {
    static let name = "upgrade-under-faults"
    static let invariant = "Nodes can go back until an upgrade is finishing, and it completes through any crashes."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.durable(3 + Int(rng.below(3)), &rng)
        (options.agents, options.knowsAll, options.isSealed) = (options.size, true, true)
        if rng.oneIn(3) { options.disks = Options.allDisks(options.size - 1) }
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        func anyNode() -> Int { Int(cluster.faults.below(UInt64(cluster.nodes.count))) }
        try cluster.startOldRelease()
        cluster.startClientPool()
        try cluster.roll(out: Release.new)
        let replaced = anyNode()
        cluster.destroy([replaced])
        try cluster.roll(out: Release.new, to: [replaced])
        try cluster.roll(out: Release.old, to: [replaced, anyNode()])
        try cluster.awaitUpgrade("waiting")
        cluster.rotate(cluster.nodes[anyNode()])
        try cluster.run(milliseconds: 1_000)
        try cluster.finishUpgrade(at: anyNode(), expecting: 409)
        try cluster.roll(out: Release.new)
        try cluster.awaitUpgrade("ready")
        try cluster.finishUpgrade(at: 0)
        for _ in 0..<6 {
            let node = anyNode()
            switch cluster.faults.below(3) {
            case 0: cluster.losePower([node], downMs: 100 + cluster.faults.below(1_000))
            case 1: cluster.inject(.partition([node]))
            default: if !cluster.install(Release.old, at: node) { cluster.start(node) }
            }
            try cluster.run(milliseconds: cluster.faults.below(cluster.faults.oneIn(2) ? 50 : 1_000))
        }
        cluster.heal()
        try cluster.run(milliseconds: 5_000)
        for node in cluster.nodes where node.versions != Release.new { cluster.install(Release.new, at: node.index) }
        try cluster.awaitUpgrade("finished")
        try cluster.eventually("an upgraded cluster has one keyset", withinMs: 60_000) { cluster in
            let keysets = cluster.running.map { $0.secrets?.ring.keyset }
            return keysets.allSatisfy { $0 != nil && $0 == keysets[0] } ? nil : "the nodes have stored none, or several"
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}

/// Just as the operator finishes an upgrade, a member is cut off. It then goes back, or lets an old node join.
struct UpgradeRace: Scenario {
    static let name = "upgrade-race"
    static let invariant = "A member with the old release holds up a finishing upgrade, and keeps replicating."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 4, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startOldRelease(spares: 1)
        try cluster.roll(out: Release.new, to: [0, 1, 2])
        try cluster.awaitUpgrade("ready")
        cluster.inject(.partition([2, 3]))
        try cluster.finishUpgrade(at: 0)
        let old = cluster.faults.oneIn(2) ? 2 : 3
        cluster.nodes[3].seeding = .all
        try check(cluster, "a node that knows of no finish can go back") { $0.install(Release.old, at: old) }
        try cluster.run(milliseconds: 20_000)
        try cluster.writeKey("old", 1, at: old)
        try check(cluster, "a finishing node cannot go back") { !$0.install(Release.old, at: 0) }
        cluster.start(0)
        try cluster.healAndConverge()
        try cluster.expectKey("old", 1, at: [0, 1, 2], Self.invariant)
        try cluster.awaitUpgrade("finishing")
        cluster.install(Release.new, at: old)
        try cluster.awaitUpgrade("finished")
    }
}

/// A member with the old release is removed during a partition, and returns after the upgrade. An empty one tries to join.
struct OutdatedNodes: Scenario {
    static let name = "outdated-nodes"
    static let invariant = "An old release gets no link to an upgraded cluster, reports that, and loses no write."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 4, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startOldRelease(spares: 1)
        try cluster.roll(out: Release.new, to: [0, 1])
        cluster.inject(.partition([2]))
        try cluster.run(milliseconds: 60_000)
        try cluster.writeKey("apart", 1, at: 2)
        try cluster.finishUpgrade(at: 0, expecting: 409)
        try cluster.removeMember(2, at: 0)
        try cluster.finishUpgrade(at: 0)
        try cluster.run(milliseconds: 5_000)
        if cluster.faults.oneIn(2) { try cluster.restartNow(2) }
        cluster.heal()
        // The removed node could still pass its own state on.
        cluster.nodes[3].seeding = .only(0)
        cluster.start(3)
        for _ in 0..<7 {
            try cluster.run(milliseconds: 60_000)
            for node in [2, 3] { try cluster.expectHealth("outdated", at: node, Self.invariant) }
            try cluster.expectHealth("ok", at: 0, Self.invariant)
            try check(cluster, "an outdated node is not alive") {
                !$0.nodes[0].core!.engine.kernel.isPresent($0.nodes[2].replica)
            }
        }
        try cluster.expect(503..<504, Self.invariant, .put("/api/context/a/b"), Array(#"{"value":1}"#.utf8), at: 2)
        try check(cluster, "no release is skipped") { !$0.install(Release.later, at: 2) }
        for node in [2, 3] { cluster.install(Release.new, at: node) }
        try cluster.awaitUpgrade("finished")
        try cluster.run(milliseconds: 10_000)
        try cluster.expectKey("apart", 1, at: [0, 1, 3], Self.invariant)
    }
}

/// A backup from before an upgrade joins the upgraded cluster. Later the cluster is founded again from that backup.
struct BackupsAcrossUpgrade: Scenario {
    static let name = "backups-across-upgrade"
    static let invariant = "An old backup follows its cluster's version, and a new one never finishes an upgrade."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 2, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let (first, second) = (cluster.nodes[0], cluster.nodes[1])
        try cluster.startOldRelease()
        try cluster.writeKey("kept", 1, at: 0)
        try cluster.roll(out: Release.new)
        cluster.inject(.backup(0))
        let backup = first.backup!
        func restoreFirst(as source: DataOpening.Source) {
            cluster.crash(0)
            cluster.install(backup, on: first)
            cluster.markRestored(first, as: source)
            cluster.start(0)
        }
        try cluster.awaitUpgrade("ready")
        try cluster.finishUpgrade(at: 1)
        try cluster.awaitUpgrade("finished")
        restoreFirst(as: .restored)
        try cluster.awaitVoters(withinMs: 60_000)
        try cluster.awaitUpgrade("finished")

        cluster.crash(1)
        cluster.restore(second)
        restoreFirst(as: .newCluster)
        cluster.start(1)
        try cluster.run(milliseconds: 60_000)
        try cluster.expectJoining([1], Self.invariant)
        cluster.destroy([1])
        try cluster.roll(out: Release.old)
        try cluster.expectKey("kept", 1, at: [0, 1], Self.invariant)
    }
}

extension Cluster {
    /// Installs the old release everywhere, and founds the cluster without the last `spares` machines.
    fileprivate func startOldRelease(spares: Int = 0) throws(Violation) {
        upgrade = VersionInvariants()
        for node in nodes { node.versions = Release.old }
        hasRunOldRelease = true
        for node in nodes.dropLast(spares) { start(node.index) }
        try awaitVoters(withinMs: 60_000)
    }

    /// Kills a node and starts another release. If that refuses the disk, the machine stays down with its earlier one.
    @discardableResult
    fileprivate func install(_ release: Versions, at index: Int) -> Bool {
        let node = nodes[index]
        crash(index)
        if var disk = node.disk {
            var (settings, opening) = (settings(of: node), DataOpening(freshReplica: ReplicaID(1)))
            (settings.supportedVersions, opening.requiredVersion) = (release, disk.requiredVersion)
            disk.mount()
            do throws(StoreError) {
                _ = try NodeCore.open(
                    settings, &disk, opening, wallMilliseconds: wallMs, now: node.clock(at: now),
                    rng: SeededRandom(seed: 1), progress: { _, _ in })
            } catch {
                if [.newerFormat, .olderFormat].contains(error.cause) { return false }
            }
            if !release.contains(disk.statedVersion) || disk.requiredVersion > release.upperBound {
                fail("a release opens only the versions that it supports", "\(release) opens the disk of node \(index)")
                return false
            }
        }
        node.versions = release
        start(index)
        return true
    }

    /// Installs a release on these machines, by default on all, one at a time.
    fileprivate func roll(out release: Versions, to machines: [Int]? = nil) throws(Violation) {
        for index in machines ?? Array(nodes.indices) {
            guard install(release, at: index) else {
                throw Violation(
                    "both releases open the data of an unfinished upgrade", "node \(index) refuses \(release)")
            }
            try eventually("a node works with the neighbouring release", withinMs: 60_000) {
                (cluster) throws(Violation) in
                cluster.isHealthy(cluster.nodes[index])
                    ? try cluster.membershipMismatch() : "node \(index) is not healthy"
            }
        }
    }

    fileprivate func finishUpgrade(at index: Int, expecting status: Int = 200) throws(Violation) {
        // The effects precede the response, and any other status ends the run.
        if status == 200 { upgrade?.finishing.insert(nodes[index].clusterID) }
        try expect(
            status..<status + 1, "an upgrade can be finished once every member runs the new release",
            .post("/api/cluster/upgrade"), by: nodes[index].operatorCredential, [], at: index)
    }

    fileprivate func awaitUpgrade(_ state: String) throws(Violation) {
        let version = state == "finished" ? VersionInvariants.new : VersionInvariants.old
        try eventually("the upgrade is \(state) at version \(version)", withinMs: 60_000) {
            (cluster) throws(Violation) in
            for node in cluster.running {
                let (_, upgrade) = try cluster.response(.get("/api/cluster/upgrade"), at: node.index)
                if upgrade["state"]?.text != state || upgrade["cluster_version"]?.number != Double(version) {
                    return "node \(node.index): \(upgrade)"
                }
                if let stated = node.disk?.statedVersion, stated != version {
                    return "the files of node \(node.index) have version \(stated)"
                }
            }
            return nil
        }
        if state == "finished", upgrade?.finishedAt == nil { upgrade?.finishedAt = now }
    }
}
