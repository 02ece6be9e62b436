import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// The plans and the records of the simulated operator.
struct OperatorState {
    /// A scenario turns this off to found and restore the cluster itself.
    var isAutomatic = true
    /// Whether the operator's next visit is in the event queue.
    var isExpected = false
    /// The value of `--cluster-size`.
    var clusterSize: Int
    /// The cluster that was founded last, and the number of times that a node has founded one.
    var clusterID: ClusterID?
    var foundings = 0
    /// The names of the machines that are gone for good, whose members must be removed from the roster.
    var formerNames: Set<String> = []
    /// The members whose removal the operator has requested.
    var removed: Set<ReplicaID> = []
    /// The member of each such request that was not refused. A removal takes effect before its response arrives.
    var unrefusedRemovals: [ReplicaID] = []
    /// Whether a removal has left a node without any member that knew of some other member.
    var hasHiddenMember = false
    /// The time of the last request to remove a member, and whether it was refused.
    var lastRemoval = (at: UInt64(0), wasRefused: false)
    /// The time of the last request to give up a replaced disk.
    var lastGivenUpAt: UInt64 = 0
    /// The machines that are still to be replaced, one after the other.
    var replacements: [(node: Int, successor: Successor)] = []
}

/// Acts as the operator of a cluster on a network, where no empty node founds a cluster unless it is asked to.
///
/// The operator founds the cluster, founds it again if the faults have destroyed every member, and removes the members
/// of machines that are gone. It is not a checker, so it may read the nodes' state.
extension Cluster {
    /// Schedules a visit of the operator, who then returns for as long as there is work.
    func summonOperator(afterUs wait: UInt64 = 1) {
        guard !operatorState.isExpected else { return }
        operatorState.isExpected = true
        eventQueue.add(.operatorVisit, at: now + wait)
    }

    func operatorVisits() {
        noteRepairs()
        if operatorState.isAutomatic {
            foundIfLost()
            removeFormerMember()
            giveUpReplacedDisks()
            restoreRemovedNodes()
            continueReplacements()
        }
        operatorState.isExpected = false
        if !operatorState.replacements.isEmpty {
            summonOperator(afterUs: 20_000)
        } else if !operatorState.formerNames.isEmpty || running.contains(where: { !$0.isMember || $0.repair != nil }) {
            summonOperator(afterUs: 200_000)
        } else if running.contains(where: { $0.disk != nil && $0.core?.engine.kernel.admission != .voter }) {
            summonOperator(afterUs: 200_000)
        }
    }

    // MARK: Founding

    /// Sends `hypha init` to a node.
    func found(at node: Node) {
        trace.line(at: now, "the operator founds a cluster at n\(node.index)")
        node.newcomer?.mayFound = true
        // If enough nodes have run, they may be founding a cluster by themselves. The operator returns if that fails.
        let size = operatorState.clusterSize
        let mayBeFounding = size > 1 && nodes.count { $0.life > 0 } >= size
        send(.post("/api/cluster"), by: node.operatorCredential, to: node) { (response) throws(Violation) in
            if [201, 503, 507].contains(response.status) || response.status == 409 && mayBeFounding { return }
            throw Violation("an empty node founds a cluster on request", "\(response.status) \(response.json)")
        }
    }

    /// Whether no machine can bring the cluster back: all running nodes are joining, and no other machine has a disk
    /// that a node has used. A node that should have the state does not count as joining, whatever it reports.
    private var isClusterLost: Bool {
        !running.isEmpty
            && nodes.allSatisfy { node in
                guard node.unmounted == nil else { return false }
                guard node.isRunning else { return node.disk == nil || node.life == 0 || node.isRetired }
                guard node.takesClients, !node.isMember, node.core!.engine.kernel.isSynced else { return false }
                // The backup of a lone node serves by itself, once it has listened for peers.
                if nodes.count == 1, node.clusterID != nil, node.core!.engine.kernel.admission == .founding {
                    return false
                }
                return !node.core!.engine.kernel.admission.hasState
            }
    }

    /// Founds the cluster if there is none, unless `--cluster-size` lets the nodes do that. If some disk has data, that
    /// node is restored with `--new-cluster`.
    private func foundIfLost() {
        guard isClusterLost else { return }
        let machines = running
        let best = machines.filter { $0.disk != nil && $0.clusterID != nil }.max { entries(of: $0) < entries(of: $1) }
        let size = operatorState.clusterSize
        // Wait for an in-memory node that restarts, but not for a machine that has not been added yet.
        if best == nil, size > 1, nodes.count(where: { $0.life > 0 }) >= size, operatorState.formerNames.isEmpty {
            return
        }
        guard operatorState.foundings > 0, machines.count > 1 || machines[0].clusterID != nil else {
            return found(at: machines[0])
        }
        // Stop all nodes, because they may have the id of the lost cluster, or be about to receive it.
        statistics.add(.refoundings)
        for node in machines { crash(node.index) }
        let founder = best ?? machines[0]
        if best != nil { restore(founder, as: .newCluster) }
        start(founder.index)
        if best == nil { found(at: founder) }
        for node in machines where node !== founder { start(node.index) }
    }

    private func entries(of node: Node) -> UInt64 { node.read.entries.reduce(0) { $0 + $1.sequence } }

    /// Marks the disk of a stopped machine as a backup, as `hypha data restore` does.
    func restore(_ node: Node, as source: DataOpening.Source = .restored) {
        let read = written(to: node)
        statistics.add(.restoredDisks)
        markDamaged(node)
        node.diskDamage.copied = read
        markRestored(node, as: source)
    }

    /// Makes a machine start its next node as a restore of the data on its disk.
    func markRestored(_ node: Node, as source: DataOpening.Source) {
        node.diskDamage.source = source
        node.standing = .newcomer(Newcomer(mayFound: source == .newCluster || nodes.count == 1))
        // Without `--join` and `--cluster-size`, a backup from before the second node joined would serve alone.
        if operatorState.clusterSize == 1, node.seeding == .none || seeds(of: node).isEmpty { node.seeding = .all }
    }

    /// Restores or empties a disk that belongs to an earlier cluster, whose node the current one would refuse.
    func convertForeignDisk(of node: Node) {
        guard operatorState.isAutomatic, node.disk != nil, node.diskDamage.source != .newCluster,
            let stored = node.clusterID, let current = operatorState.clusterID, stored != current
        else { return }
        if stored.origin != current.origin { return wipe(node) }
        if node.newcomer == nil { restore(node) }
    }

    // MARK: Removing

    /// A member of a machine that is gone, and a node that still has it on its roster. A node that accepts writes goes first.
    var formerMember: (member: Member, at: Node)? {
        guard !operatorState.formerNames.isEmpty else { return nil }
        let candidates = nodes.filter { $0.takesClients && $0.isMember }
        for node in candidates.filter({ $0.core!.engine.kernel.allows(.write) }) + candidates {
            let members = node.core!.engine.kernel.cluster.roster.members
            if let member = members.first(where: { operatorState.formerNames.contains($0.name) }) {
                return (member, node)
            }
        }
        return nil
    }

    /// Requests one removal per second. It uses force only after the faults have ended, because a side without a
    /// majority may just be cut off before that.
    private func removeFormerMember() {
        guard now >= operatorState.lastRemoval.at + 1_000_000, let (member, node) = formerMember, !member.isPresent
        else { return }
        if isCalm, hadHoles, inService.allSatisfy(isRecoveringOrJoining) { return acceptLoss(at: node) }
        let force = isCalm && operatorState.lastRemoval.wasRefused
        operatorState.lastRemoval = (now, false)
        operatorState.removed.insert(member.replica)
        operatorState.unrefusedRemovals.append(member.replica)
        trace.line(at: now, "the operator removes \(member.name) at n\(node.index)\(force ? " by force" : "")")
        let request = Request.delete(
            "/api/cluster/members/\(member.replica.description)", query: ["force": force ? "true" : nil])
        send(request, by: node.operatorCredential, to: node) { [unowned self] response in
            operatorState.lastRemoval.wasRefused = response.status == 409
            if response.isSuccess {
                statistics.add(.removals)
                noteRemoval(at: node)
            }
            if response.status == 409, let place = operatorState.unrefusedRemovals.firstIndex(of: member.replica) {
                operatorState.unrefusedRemovals.remove(at: place)
            }
        }
    }

    /// Gives up one replaced disk per second, while so many are gone that the other voters cannot admit the successors.
    private func giveUpReplacedDisks() {
        guard now >= operatorState.lastGivenUpAt + 1_000_000 else { return }
        for node in nodes where node.takesClients && node.isMember && node.core!.engine.kernel.allows(.write) {
            guard node.core!.engine.kernel.admission != .voter else { continue }
            let roster = node.core!.engine.kernel.cluster.roster
            guard roster.hasLostMajority, roster.successors.contains(node.replica) else { continue }
            operatorState.lastGivenUpAt = now
            trace.line(at: now, "the operator gives up the earlier disk of n\(node.index)")
            let request = Request.delete("/api/cluster/members/\(node.replica.description)", query: ["force": "true"])
            return send(request, by: node.operatorCredential, to: node)
        }
    }

    /// Restores the disk of a running node that the operator has removed. A new machine runs such a node if it was set back
    /// to a copy of its predecessor's disk.
    private func restoreRemovedNodes() {
        for node in running
        where operatorState.removed.contains(node.replica) && node.core!.engine.kernel.mode == .removed {
            crash(node.index)
            restore(node)
            start(node.index)
        }
    }

    /// Whether a node has run for a while without getting a complete state.
    private func isRecoveringOrJoining(_ node: Node) -> Bool {
        node.takesClients && now > node.startedAt + 40_000_000
            && [.recovering, .joining].contains(node.core!.engine.kernel.mode)
    }

    /// Restarts a node with `--accept-loss`, because it waits for a machine that is gone, and no node can remove that.
    private func acceptLoss(at node: Node) {
        trace.line(at: now, "the operator accepts the loss at n\(node.index)")
        crash(node.index)
        node.diskDamage.isAccepted = true
        start(node.index)
    }

    // MARK: Replacing

    /// Whether `/health` responds with 200.
    func isHealthy(_ node: Node) -> Bool {
        node.takesClients && node.look(.get("/health"), at: now).status == 200
    }

    /// The machines that have been added and not removed.
    var inService: [Node] { nodes.filter { $0.life > 0 && !$0.isRetired } }

    /// Replaces the next machine as soon as all nodes are healthy, and the last one's member is off the roster.
    private func continueReplacements() {
        guard let (node, successor) = operatorState.replacements.first,
            inService.allSatisfy({ isHealthy($0) && $0.core!.engine.kernel.isSynced }), formerMember == nil
        else { return }
        operatorState.replacements.removeFirst()
        replace(nodes[node], downMs: 100, by: successor)
    }

    /// Waits until the operator has replaced and removed all the machines that it was asked to.
    func awaitOperator() throws(Violation) {
        for left in (0...operatorState.replacements.count).reversed().dropFirst() {
            try eventually("all nodes become healthy, so that the next can be replaced", withinMs: 120_000 + carryingMs)
            {
                cluster in
                guard cluster.operatorState.replacements.count > left else { return nil }
                return "nodes \(cluster.inService.filter { !cluster.isHealthy($0) }.map(\.index)) are not healthy"
            }
        }
        guard !operatorState.formerNames.isEmpty || inService.contains(where: { !$0.isRunning }) else { return }
        try eventually("the member of a machine that is gone can be removed", withinMs: 120_000 + carryingMs) {
            cluster in
            if let node = cluster.inService.first(where: { !$0.isRunning || !$0.isMember }) {
                return "node \(node.index) has not joined"
            }
            return cluster.formerMember.map { "node \($0.at.index) has \($0.member.name) on its roster" }
        }
    }
}
