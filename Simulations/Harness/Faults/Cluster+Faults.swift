import CRDT
import Engine
import Gossip
import NodeCore

/// Executes fault schedules.
extension Cluster {
    /// Runs a plan to its end. Afterwards all faults have ended, all machines in service are running, and the agents have stopped.
    func play(_ plan: Plan) throws(Violation) {
        let late = plan.latecomers
        for node in nodes where !late.contains(node.index) { start(node.index) }
        try run(milliseconds: plan.quietMs)
        startClientPool()
        let began = now
        for timed in plan.faults where timed.atMs <= plan.durationMs {
            try run(until: began + timed.atMs * 1_000)
            inject(timed.fault)
            try checkReportedState()
        }
        try run(until: began + plan.durationMs * 1_000)

        heal()
        calm()
        for node in nodes {
            mountDisk(of: node)
            setSafeMode(false, at: node)
        }
        // Restart all nodes at the end, because a node cannot join while its only seed is down.
        try eventually("a leaving node exits", withinMs: 15_000) { (cluster) throws(Violation) in
            cluster.nodes.first { $0.isPaused || $0.state == .leaving }.map {
                "node \($0.index) is still paused or leaving"
            }
        }
        startAll()
        try awaitOperator()
        try run(milliseconds: plan.settleMs)
        stopClientPool()
        if statistics[.farClocks] > 0 { try correctFarClocks() }
    }

    /// Corrects the clocks that are wrong by days and restarts their nodes, as an operator would. Then skips ahead
    /// until the leases that those nodes granted have expired.
    private func correctFarClocks() throws(Violation) {
        for node in nodes where abs(node.skewMs) > Plan.maxClockErrorMs {
            node.skewMs = 0
            crash(node.index)
            start(node.index)
        }
        try run(milliseconds: 5_000)
        jump(milliseconds: 2 * UInt64(Plan.farClockErrorMs))
        try run(milliseconds: 5_000)
    }

    /// Injects a fault. A fault that does not apply to the current state does nothing.
    func inject(_ fault: Fault) {
        recorder?.note(fault, at: now)
        switch fault {
        case .partition(let side):
            let rest = nodes.indices.filter { !side.contains($0) }
            guard !side.isEmpty, !rest.isEmpty else { return }
            statistics.add(.partitions)
            cut(Cut.between(side, rest))
        case .oneWay(let from, let to):
            guard from != to else { return }
            statistics.add(.oneWayCuts)
            cut(network.cuts + Cut.oneWay(from: [from], to: [to]))
        case .bridge(let over, let side):
            let rest = nodes.indices.filter { $0 != over && !side.contains($0) }
            guard !side.isEmpty, !rest.isEmpty else { return }
            statistics.add(.bridges)
            cut(Cut.between(side.filter { $0 != over }, rest))
        case .heal: heal()
        case .jump(let ms): jump(milliseconds: ms)
        case .crash(let node, let downMs):
            // Spare the last running node if it has no disk, because the cluster's state would be lost with it.
            guard nodes[node].isRunning, running.count > 1 || nodes[node].disk != nil else { return }
            crash(node)
            eventQueue.add(.boot(node: node, life: nodes[node].life), at: now + downMs * 1_000)
        case .power(let machines, let downMs): losePower(machines, downMs: downMs)
        case .disk(let node, let fault): inject(fault, nodes[node])
        case .pause(let node, let ms): pause(node, milliseconds: ms)
        case .leave(let node, let awayMs):
            guard running.count > 1 || nodes[node].disk != nil, nodes[node].state == .up else { return }
            leave(node)
            eventQueue.add(.boot(node: node, life: nodes[node].life), at: now + awayMs * 1_000)
        case .safeMode(let node, let ms):
            guard nodes[node].state == .up, nodes[node].disk != nil else { return }
            setSafeMode(true, at: nodes[node])
            eventQueue.add(.safeModeEnds(node: node), at: now + ms * 1_000)
        case .join(let node):
            guard nodes[node].life == 0 else { return }
            statistics.add(.joins)
            start(node)
        case .backup(let node):
            if nodes[node].disk != nil, nodes[node].life > 0 { nodes[node].backup = takeImage(of: nodes[node]) }
        case .replace(let node, let downMs, let successor): replace(nodes[node], downMs: downMs, by: successor)
        case .rolling(let machines, let successor):
            operatorState.replacements += machines.map { ($0, successor) }
            summonOperator()
        case .remove(let node): retire(nodes[node])
        case .diskless(let node, let ms):
            // The checkers can follow the repair of a damaged disk only while it is in use.
            guard nodes[node].state == .up, nodes[node].disk != nil, !nodes[node].diskDamage.wasEverDamaged else {
                return
            }
            unmountDisk(of: nodes[node])
            eventQueue.add(.mountDisk(node: node), at: now + ms * 1_000)
        case .rotate(let node): rotate(nodes[node])
        case .step(let node, let byMs): step(node, byMs: byMs)
        case .drift(let node, let ppm):
            statistics.add(.driftChanges)
            nodes[node].drift(ppm, at: now)
            trace.line(at: now, "the clock of n\(node) runs \(ppm) ppm fast")
        case .burst(let burst, let ms):
            statistics.add(.bursts)
            network.bursts += 1
            network.burst = burst
            eventQueue.add(.burstEnds(burst: network.bursts), at: now + ms * 1_000)
        case .slowLink(let a, let b, let times, let ms):
            guard a != b else { return }
            statistics.add(.slowLinks)
            network.slow(a, b, times: times)
            eventQueue.add(.restoreSpeed(a, b), at: now + ms * 1_000)
        case .clone(let of, let on):
            // Only a disk can be cloned. A run has at most one clone, because Hypha does not guarantee to tell three
            // copies of a node apart.
            guard of != on, nodes[of].state == .up, nodes[of].disk != nil, nodes[on].disk != nil,
                !nodes[on].isRetired, statistics[.clones] == 0
            else { return }
            if nodes[on].isRunning { crash(on) }
            statistics.add(.clones)
            noteRewind(twins: [of, on])
            oldestStartedImageAt = oldestStartedImageAt ?? now
            nodes[of].clonedAt = now
            nodes[of].commitsCloned = min(nodes[of].commitsRequested, nodes[of].commitsSynced + 1)
            install(takeImage(of: nodes[of]), on: nodes[on])
            // A data directory includes the file `keys`, which the simulated disk does not store.
            nodes[on].secrets = nodes[of].savedSecrets ?? nodes[of].secrets
            start(on)
        }
    }

    /// Changes the flag `--safe-mode` of a machine, and restarts its node if that is up.
    func setSafeMode(_ isOn: Bool, at node: Node) {
        guard node.isInSafeMode != isOn else { return }
        node.isInSafeMode = isOn
        guard node.state == .up else { return }
        crash(node.index)
        start(node.index)
    }

    /// Advances all clocks at once. Agents abandon their earlier requests.
    func jump(milliseconds: UInt64) {
        // Skip the jump while a process is paused. On resuming, it would accept queued requests that are up to a year
        // old.
        guard !nodes.contains(where: \.isPaused) else { return }
        statistics.add(.jumps)
        trace.line(at: now, "\(milliseconds) ms pass at once")
        jumped = (jumped.ms + milliseconds, now)
        if milliseconds >= 3_500_000, !workerPool.workers.contains(where: { $0.kind == .soorma && $0.session != nil }) {
            workerPool.soormaExpiredAt = now
        }
        if options.keptEntries > 0 { deliveries.expiredIDs = writeHistory.postings.count }
        collaboration.mail.actsBeforeJump = collaboration.acts.count
        for node in nodes { node.jump(milliseconds: milliseconds) }
        for node in running { feed(node, .tick) }
    }

    /// Steps a machine's wall clock. A running node must be unaffected, because its stamps follow the monotonic clock.
    func step(_ index: Int, byMs: Int64) {
        statistics.add(.clockSteps)
        let node = nodes[index]
        let limit =
            max(abs(byMs), abs(node.skewMs)) > Plan.maxClockErrorMs ? Plan.farClockErrorMs : Plan.maxClockErrorMs
        node.skewMs = min(max(node.skewMs + byMs, -limit), limit)
        if abs(node.skewMs) > Plan.maxClockErrorMs { statistics.add(.farClocks) }
        trace.line(at: now, "the wall clock of n\(index) jumps; it is off by \(node.skewMs) ms")
    }

    /// Restarts a machine's node. If the previous process is still leaving, tries again later.
    func boot(_ node: Node, _ life: Int) {
        guard node.life == life else { return }
        if node.state == .leaving { return eventQueue.add(.boot(node: node.index, life: life), at: now + 500_000) }
        if !node.isRunning { start(node.index) }
    }
}
