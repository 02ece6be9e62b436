import CRDT
import Engine
import Gossip

/// Injects disk faults.
///
/// The durability guarantee depends on the kind of fault. A slow, stuck or full disk, a failed sync and a power loss
/// must not lose any write that a durable node has made visible. Bit rot, a lost file, a wiped disk and an outdated
/// image do destroy data: a write that was acknowledged with N copies must survive as long as fewer than N machines
/// have lost data.
extension Cluster {
    /// Cuts the power of these machines simultaneously.
    func losePower(_ machines: [Int], downMs: UInt64) {
        var isPlain = true
        for index in machines {
            let node = nodes[index]
            // Spare the last running node if it has no disk, because the cluster's state would be lost with it.
            guard node.disk != nil || running.count > 1 || !node.isRunning else { continue }
            if node.isRunning {
                if isPlain { statistics.add(.powerLosses) }
                isPlain = false
                trace.line(at: now, "n\(index) loses power")
                recorder?.note(.killed(index), at: now)
            }
            interruptArchive(node)
            interruptBlobJobs(node)
            node.disk?.losePower()
            guard node.isRunning else { continue }
            end(node, as: .down)
            eventQueue.add(.boot(node: index, life: node.life), at: now + downMs * 1_000)
        }
    }

    func inject(_ fault: DiskFault, _ node: Node) {
        guard node.disk != nil else { return }
        switch fault {
        case .slow(let ms):
            statistics.add(.slowDisks)
            node.disk!.slowUntil = max(node.disk!.slowUntil, now + ms * 1_000)
        case .stuck(let ms):
            statistics.add(.stuckDisks)
            node.disk!.stuckUntil = max(node.disk!.stuckUntil, now + ms * 1_000)
        case .full(let leftBytes, let ms):
            statistics.add(.fullDisks)
            node.disk!.capacity = node.disk!.usedBytes + Int(leftBytes)
            node.fillings += 1
            eventQueue.add(.spaceFreed(node: node.index, filling: node.fillings), at: now + ms * 1_000)
        case .flakyArchive(let percent, let ms): node.archiveRunner.fault = (percent, now + ms * 1_000)
        case .failure(let downMs):
            node.disk!.isFailing = true
            node.failureDownMs = downMs
        case .rot(let bits, let downMs):
            guard takeDown(node, downMs), node.disk!.flipBits(Int(bits)) else { return }
            statistics.add(.rottenDisks)
            for digest in drawUploads(at: node) { corruptBlob(digest, at: node) }
            noteDamage(node)
            markDamaged(node)
        case .lostFile(let downMs):
            guard takeDown(node, downMs), let gone = node.disk!.loseFile() else { return }
            statistics.add(.lostFiles)
            noteRewind()
            for digest in drawUploads(at: node) { node.blobs.lose(digest) }
            noteDamage(node)
            trace.line(at: now, "n\(node.index) loses \(gone)")
            markDamaged(node)
        case .wipe(let downMs):
            guard takeDown(node, downMs) else { return }
            wipe(node)
        case .stale(let afterMs, let downMs, let isReported):
            images.append(takeImage(of: node))
            eventQueue.add(
                .setBack(node: node.index, image: images.count - 1, downMs: downMs, isReported: isReported),
                at: now + afterMs * 1_000)
        }
    }

    /// Kills a node and restarts it from an earlier image of its disk.
    func setBack(_ node: Node, to image: Int, downMs: UInt64, isReported: Bool) {
        guard !isCalm, node.disk != nil, takeDown(node, downMs) else { return }
        statistics.add(isReported ? .restoredDisks : .staleDisks)
        if !isReported { noteRewind() }
        install(images[image], on: node)
        if isReported {
            markRestored(node, as: .restored)
        } else if let takenAt = images[image].takenAt {
            oldestStartedImageAt = min(oldestStartedImageAt ?? takenAt, takenAt)
        }
    }

    /// Empties the disk of a stopped machine.
    func wipe(_ node: Node) {
        statistics.add(.wipedDisks)
        node.disk!.wipe()
        markDamaged(node)
        (node.standing, node.clusterID, node.diskDamage.source) = (.newcomer(Newcomer()), nil, .own)
    }

    /// Replaces the content of a machine's disk, and its contacts. If the node starts as a restore, `start` clears the
    /// contacts, because `--join` takes precedence over the roster of a backup.
    func install(_ image: DiskImage, on node: Node) {
        node.disk!.adopt(image.disk)
        markDamaged(node)
        (node.diskDamage.copied, node.diskDamage.source, node.clusterID) = (image.read, .own, image.clusterID)
        // The image may list an earlier node at an address. It cannot know a successor that has joined since.
        let unchanged = nodes.filter { $0.isMember && $0.joinedAt < (image.takenAt ?? .max) }
        node.contacts = image.contacts.intersection(unchanged.map(\.address))
        if image.isDamaged { noteDamage(node) }
    }

    /// Kills a running node and schedules its restart. Returns false if the machine has never run a node.
    func takeDown(_ node: Node, _ downMs: UInt64) -> Bool {
        guard node.life > 0 else { return false }
        forgetRepairedDamage()
        if node.isRunning {
            crash(node.index)
            eventQueue.add(.boot(node: node.index, life: node.life), at: now + downMs * 1_000)
        }
        return true
    }

    /// Records that a machine's disk may have lost data.
    func markDamaged(_ node: Node) {
        trace.line(at: now, "the disk of n\(node.index) is damaged")
        everWritten.merge(written(to: node))
        node.history += 1
        node.standing = .unknown
        node.syncedContacts = []
        (node.readAtEnd, node.diskDamage.copied) = (VersionVector(), VersionVector())
        node.diskDamage.isDamaged = true
        node.diskDamage.wasEverDamaged = true
        losses.append(Loss(at: now, node: node.index, life: node.life))
        noteLostMajority()
    }

    /// Removes the capacity limit of a full disk.
    func freeSpace(_ node: Node) {
        guard node.disk?.capacity != nil else { return }
        node.disk!.capacity = nil
        node.calmSince = now
    }

    /// Ends all faults of a disk.
    func calm(_ node: Node) {
        freeSpace(node)
        node.disk!.isFailing = false
        node.disk!.slowUntil = 0
        node.archiveRunner.fault = (0, 0)
        guard node.disk!.stuckUntil > now else { return }
        node.disk!.stuckUntil = 0
        node.calmSince = now
        guard node.disk!.isBusy else { return }
        eventQueue.add(.diskIsDone(node: node.index, life: node.life, turn: node.disk!.turn), at: now + 1_000)
    }

    /// Whether an acknowledged write must still exist: either its node has kept its state, or the losses since then
    /// cannot have destroyed all of its copies.
    func survives(_ given: Acknowledgement, leftGracefully: Bool = false) -> Bool {
        let node = nodes[given.node]
        let isThere = node.disk != nil || node.isRunning || leftGracefully && node.state == .left
        return node.history == given.history && isThere || outlivesLosses(given)
    }

    /// Whether some copy of a write has existed after each loss. It assumes the worst case: every machine that lost
    /// state held a copy, and only the successor of a repaired loss has made a new one.
    func outlivesLosses(_ given: Acknowledgement) -> Bool {
        let later = losses.filter { $0.at >= given.at }
        // The machines that certainly have a copy, and those that may have lost one.
        var holders: Set = later.contains { $0.node == given.node } ? [given.node] : []
        var lost: Set<Int> = []
        for loss in later {
            holders.remove(loss.node)
            lost.insert(loss.node)
            guard !holders.isEmpty || lost.count < given.copies else { return false }
            guard loss.isRepaired else { continue }
            lost.remove(loss.node)
            if given.confirmedAt < loss.at { holders.insert(loss.node) }
        }
        return true
    }

    /// Checks a 507 response. It is allowed only while the disk is full, and for `roomPatienceUs` afterwards.
    func diskFullViolation(_ node: Node) -> Violation? {
        statistics.add(.refusedFull)
        guard let disk = node.disk else {
            return Violation("only a full disk refuses a write with 507", "node \(node.index) is in memory")
        }
        let since = max(node.calmSince, disk.slowUntil, disk.stuckUntil)
        guard disk.capacity == nil, now > since + Cluster.diskRecoveryLimitUs else { return nil }
        return Violation(
            "a node accepts writes once its disk has free space",
            "node \(node.index) refuses one \((now - since) / 1_000) ms later")
    }

    /// A node with a full disk checks for free space about once a second.
    private static let diskRecoveryLimitUs: UInt64 = 5_000_000
}
