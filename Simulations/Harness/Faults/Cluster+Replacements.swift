import CRDT
import Engine
import Gossip
import NodeCore

/// How the machine that replaces another one is configured.
enum Successor: String, CaseIterable, Sendable {
    /// It has the same name, address and flags.
    case same
    /// Like `same`, but its first start lacks `--join`, so it depends on being called.
    case unjoined
    /// It has a new name and a new address. The operator removes the old member.
    case renamed

    var summary: String {
        switch self {
        case .same: "with the same name and address"
        case .unjoined: "with the same name and address, but without --join"
        case .renamed: "with a new name and address"
        }
    }
}

/// The disk of a machine whose node runs without it, and the harness's records about the data on that disk.
struct UnmountedDisk {
    fileprivate let disk: Disk
    fileprivate let history: Int
    fileprivate let standing: Node.Standing
    fileprivate let clusterID: ClusterID?
    fileprivate let secrets: Gossip.Cluster.Secrets?
    fileprivate let read: VersionVector
    fileprivate let contacts: Set<Address>
    fileprivate let lastObserver: Session?

    var blobs: BlobFolder { disk.blobs }
}

/// Injects the faults that replace and remove machines.
extension Cluster {
    /// Kills a node and starts its successor after `downMs`, from the machine's backup if it has one, and otherwise
    /// without data.
    func replace(_ node: Node, downMs: UInt64, by successor: Successor) {
        guard mayDestroy(node), takeDown(node, downMs) else { return }
        statistics.add(.replacements)
        switch successor {
        case .same: break
        case .unjoined:
            // Other nodes call this address only if it is one of their seeds, and if they have seeds at all.
            let isCalled = options.knowsAll && node.moves == 0 && nodes.allSatisfy { $0.seeding != .none }
            if isCalled { node.seeding = .none }
        case .renamed:
            operatorState.formerNames.insert(node.name)
            node.move(at: now)
            // A node that is still joining may have no other seed than the old address.
            for other in running where !other.isMember && other.state == .up {
                crash(other.index)
                start(other.index)
            }
        }
        if let backup = exchange(&node.backup, with: nil) {
            statistics.add(.restoredDisks)
            install(backup, on: node)
            markRestored(node, as: .restored)
        } else if node.disk != nil {
            wipe(node)
        }
        summonOperator()
    }

    /// Destroys a machine, whose member the operator then removes. Machine 0 is spared because the checkers send their
    /// requests to it, and so is one of the last two.
    func retire(_ node: Node) {
        guard node.index > 0, inService.count > 2, mayDestroy(node) else { return }
        crash(node.index)
        if node.disk != nil { wipe(node) }
        node.isRetired = true
        operatorState.formerNames.insert(node.name)
        summonOperator()
    }

    /// As with a crash, the last running node is spared if it has no disk.
    private func mayDestroy(_ node: Node) -> Bool {
        node.life > 0 && !node.isRetired && node.unmounted == nil && node.moves < 255
            && (node.disk != nil || running.count > 1 || !node.isRunning)
    }

    /// Kills a durable node, and starts it without its disk.
    func unmountDisk(of node: Node) {
        crash(node.index)
        node.unmounted = UnmountedDisk(
            disk: node.disk!, history: node.history, standing: node.standing, clusterID: node.clusterID,
            secrets: node.secrets, read: node.readAtEnd, contacts: node.contacts,
            lastObserver: node.commitsSynced > 1 ? node.sessions.first : node.lastObserver)
        statistics.add(.unmountedDisks)
        (node.disk, node.standing, node.clusterID) = (nil, .newcomer(Newcomer()), nil)
        // Give the nodes without the disk counts of their own, so that the disk's acknowledgements bind it again later.
        node.history = node.life << 20
        start(node.index)
    }

    /// Kills a node that runs without its disk, and starts it with the disk.
    func mountDisk(of node: Node) {
        guard let saved = node.unmounted else { return }
        crash(node.index)
        (node.unmounted, node.disk, node.history, node.standing) = (nil, saved.disk, saved.history, saved.standing)
        (node.clusterID, node.secrets, node.readAtEnd) = (saved.clusterID, saved.secrets, saved.read)
        node.lastObserver = saved.lastObserver
        // The end of a fault does not reach a disk that is not mounted.
        calm(node)
        start(node.index)
        node.contacts = saved.contacts
    }

    // MARK: Repairs

    /// Begins to watch whether a node that starts without the state repairs the loss of its machine. It must do so if
    /// every other machine has a healthy node that it can reach, and no fault interferes until it is healthy itself.
    func beginRepair(by node: Node) {
        guard node.newcomer != nil, losses.last?.node == node.index, !isInterrupted,
            nodes.allSatisfy({ $0.unmounted == nil })
        else { return }
        let others = inService.filter { $0 !== node }
        // After a heal, the operator waits until `hypha members` shows the nodes as alive.
        let areReady = others.allSatisfy { one in
            isHealthy(one)
                && others.allSatisfy { one.core!.engine.kernel.cluster.membership.member($0.replica)?.state == .alive }
        }
        if areReady, !others.isEmpty { node.repair = (loss: losses.count - 1, interruptions + statistics[.leaves]) }
    }

    /// Marks the losses whose successors have become healthy.
    func noteRepairs() {
        for node in running {
            guard let (loss, faults) = node.repair else { continue }
            if faults != interruptions + statistics[.leaves] || loss != losses.count - 1 {
                node.repair = nil
            } else if isHealthy(node), node.core!.engine.kernel.isSynced {
                statistics.add(.repairedLosses)
                (losses[loss].isRepaired, node.repair) = (true, nil)
            }
        }
    }
}
