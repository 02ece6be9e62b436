import CRDT
import Engine
import Gossip
import NodeCore

/// The archive thread of a simulated process. A job takes effect at the end of its random duration.
struct ArchiveRunner {
    var archive = Archive()
    /// The first job is running.
    var jobs: [ArchiveJob] = []
    /// Whether the running job became due while the process was paused.
    var isOverdue = false
    /// Reads and writes fail at this rate, and jobs are slow, until this simulated time.
    var fault: (percent: UInt64, until: UInt64) = (0, 0)
}

/// Runs the jobs of the nodes' archives on their virtual disks.
extension Cluster {
    func hasArchive(_ node: Node) -> Bool { node.disk != nil && options.archiveBytes > 0 && !node.isArchiveDisabled }

    func takeArchiveJob(_ job: ArchiveJob, _ node: Node) {
        guard hasArchive(node) else {
            return fail("a node without an archive issues no archive jobs", "node \(node.index): \(job.summary)")
        }
        saveKeys(of: node)
        node.archiveRunner.jobs.append(job)
        if node.archiveRunner.jobs.count == 1 { beginArchiveJob(node) }
    }

    private func beginArchiveJob(_ node: Node) {
        let isSlow = now < max(node.disk!.slowUntil, node.archiveRunner.fault.until)
        let usualUs: UInt64 = node.disk!.archive.rng.below(16) == 0 ? 20_000 : 1_000
        let wait = 20 + node.disk!.archive.rng.below(isSlow ? 200_000 : usualUs)
        eventQueue.add(.archiveIsDone(node: node.index, life: node.life), at: now + wait)
    }

    func archiveIsDone(_ node: Node, _ life: Int) {
        guard node.isRunning, node.life == life, !node.archiveRunner.jobs.isEmpty else { return }
        node.archiveRunner.isOverdue = node.isPaused
        if node.isPaused { return }
        if now < node.disk!.stuckUntil {
            return eventQueue.add(.archiveIsDone(node: node.index, life: life), at: now + 50_000)
        }
        let result = performArchiveJob(node)
        if !node.archiveRunner.jobs.isEmpty { beginArchiveJob(node) }
        feed(node, .archive(result))
    }

    /// Advances time until the scrubs have replaced all segments with flipped bits. A read that finds such damage first gets
    /// 503 (docs/reference/retention.md), so the fault has not ended before that.
    func awaitScrubs() throws(Violation) {
        func damaged() -> [Node] { running.filter { hasArchive($0) && $0.disk!.archive.hasFlippedBits } }
        guard let segments = damaged().map({ $0.disk!.archive.segments.count }).max() else { return }
        // Each repair adds a segment to the round.
        let timeoutLimit = now + UInt64(2 * segments + 1) * Cluster.scrubIntervalUs
        while now < timeoutLimit, !damaged().isEmpty { try run(milliseconds: 1_000) }
        // The nodes copy the events of the damaged blocks from their peers.
        try run(milliseconds: 3_000)
    }

    /// A node verifies one segment every 10 s, in a maintenance step that runs once a second.
    private static let scrubIntervalUs: UInt64 = 11_000_000

    /// Discards the jobs of a process that ends. The running job may have changed the files already.
    func interruptArchive(_ node: Node) {
        guard !node.archiveRunner.jobs.isEmpty else { return }
        if node.disk!.archive.rng.below(2) == 0 { _ = performArchiveJob(node) }
        node.archiveRunner.jobs = []
    }

    private func performArchiveJob(_ node: Node) -> ArchiveResult {
        let (job, fault) = (node.archiveRunner.jobs.removeFirst(), node.archiveRunner.fault)
        var files = node.disk!.archive
        files.freeBytes = node.disk!.freeBytes
        files.failurePercent = now < fault.until ? fault.percent : 0
        if files.usedBytes > options.archiveBytes { archiveFullAt = now }
        let result = node.archiveRunner.archive.perform(job, &files)
        (files.freeBytes, files.failurePercent) = (.max, 0)
        node.disk!.archive = files
        statistics.add(.archiveJobs)
        if case .backlog = result.outcome { statistics.add(.backlogPages) }
        if case .failed = result.outcome { statistics.add(.archiveFailures) }
        return result
    }
}

extension ArchiveJob {
    var summary: String {
        switch work {
        case .store(_, _, let events): "job \(ticket), store \(events.count) B"
        case .search: "job \(ticket), search"
        case .replay: "job \(ticket), replay"
        case .copy: "job \(ticket), copy for a peer"
        case .backlog: "job \(ticket), read a backlog"
        case .confirm: "job \(ticket), confirm"
        case .maintain(let scrubs): "job \(ticket), \(scrubs ? "scrub" : "maintain")"
        }
    }
}

extension ArchiveResult {
    var summary: String {
        switch outcome {
        case .stored: "job \(ticket) has stored its events"
        case .page(let page): "job \(ticket) has found \(page.events.count) events"
        case .copied(_, _, let events, _): "job \(ticket) has copied \(events.count) B"
        case .backlog(let page): "job \(ticket) has found \(page.events.count) pending events"
        case .confirmed(let entries): "job \(ticket) has confirmed \(entries.count) events"
        case .maintained(let hasMore): "job \(ticket) is done\(hasMore ? ", more work remains" : "")"
        case .failed(let reason): "job \(ticket) has failed: \(reason)"
        }
    }
}
