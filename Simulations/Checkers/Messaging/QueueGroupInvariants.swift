import CRDT
import Engine
import Events
import JSON
import NodeCore
import Queues

/// The invariants of queue groups: each job goes to one consumer at a time, and is redelivered until a consumer
/// finishes it.
extension Cluster {
    /// Returns a violation if a job from the fault-free phase is delivered a second time.
    func redeliveryViolation(_ place: Int) -> Violation? {
        // Skip jobs that were posted twice, because each copy may go to a different consumer.
        guard isFaultFree, writeHistory[place].offers < 2, writeHistory[place].requestedAt ?? 0 > faultFreeSince,
            workerPool.handedOut.contains(place)
        else { return nil }
        return Violation("a job is delivered once in the absence of faults", writeHistory[place].key.text)
    }

    /// Describes an unfinished job that was acknowledged after its group was created and before `end`; nil if there is
    /// none.
    func unfinishedJob(before end: UInt64) -> String? {
        for kind in [Worker.Kind.group, .soorma] {
            let since = kind == .soorma ? workerPool.soormaExpiredAt : 0
            let foundings = workerPool.foundings.filter { $0.kind == kind && $0.by.at >= since && survives($0.by) }
            let founded = foundings.map(\.by.at).min() ?? .max
            for (place, posting) in writeHistory.postings.enumerated() where kind.interest.wants(posting.traits) {
                guard let asked = posting.requestedAt, asked > founded, asked < end, !isDone(place),
                    posting.otherBody == nil, posting.acknowledgements.contains(where: { survives($0) }),
                    !cannotOrder(posting, after: foundings.map(\.by)),
                    !cannotPin(posting, for: foundings.filter { $0.by.at < asked }.map(\.read))
                else { continue }
                return "\(posting.key.text) on \(posting.scope), accepted by \(posting.acknowledgements.map(\.node))"
            }
        }
        return nil
    }

    // MARK: Redeliveries

    /// The longest time that a message between nodes is in transit, or that nodes need to link again, in microseconds.
    private static let transitUs: UInt64 = 10_000_000

    /// Records the delivery of a queue group's job, and returns the violation if there is one.
    func noteDelivery(_ frame: JSON, at node: Node) -> Violation? {
        guard let observed = frame["data"].flatMap({ ObservedEvent($0) }),
            let place = writeHistory.place(of: observed.key),
            let attempt = frame["attempt"]?.number.map({ Int($0) })
        else { return Violation("a delivery has an event and an attempt", "\(frame)") }
        noteSeparation()
        let entry = EntryName(replica: observed.replica, sequence: observed.sequence)
        let history = workerPool.histories[place] ?? JobHistory(entry: entry)
        guard history.entry == entry else { return nil }
        let delivery = JobHistory.Delivery(attempt: attempt, process: .init(node), at: now)
        workerPool.histories[place, default: history].deliveries.append(delivery)
        let detail = "\(observed.key.text), attempt \(attempt) at node \(node.index)"
        if history.confirmedBy.contains(delivery.process) {
            return Violation("a node that has confirmed an ack does not deliver the event again", detail)
        }
        if isKnownAsFinished(history) {
            return Violation("finished work is not delivered again once all nodes know of it", detail)
        }
        // Check that no two deliveries of a job have the same attempt number, and that the numbers rise at each node.
        // Deliveries at different nodes may overtake each other, so their order is not checked.
        for earlier in history.deliveries where !mayHaveBeenSeparated(since: earlier.at) {
            guard earlier.attempt == attempt || earlier.attempt > attempt && earlier.process == delivery.process else {
                continue
            }
            return Violation(
                "a redelivery has a higher attempt",
                "\(detail), after attempt \(earlier.attempt) at node \(earlier.process.node)")
        }
        return nil
    }

    /// Whether every node has reported a job as finished and has kept its state since. In the fault-free phase, one
    /// running node is enough. A stopped one is not: without a disk, its `history` rises only at its next start.
    private func isKnownAsFinished(_ history: JobHistory) -> Bool {
        func knows(_ node: Node) -> Bool {
            history.knownAt[node.index].map { $0.history == node.history && $0.at + Self.transitUs < now } ?? false
        }
        return isFaultFree ? running.contains(where: knows) : nodes.allSatisfy { $0.life == 0 || knows($0) }
    }

    /// Records which of the acknowledged jobs each node reports as finished.
    func noteFinishedJobs() {
        // Skip a node whose disk is full or has unsynced writes, because a real client would get no response until
        // those are synced.
        for node in running where !node.isPaused && node.core!.engine.kernel.isSynced && node.disk?.capacity == nil {
            let group = look(node, .get("/api/groups/\(WorkerPool.name)")).flatMap { try? JSONReader.parse($0) }
            var finished: [UInt64: UInt64] = [:]
            for log in group?["logs"]?.array ?? [] where log["open"] == .number(0) {
                guard let id = log["log"]?.text.flatMap({ UInt64($0, radix: 16) }) else { continue }
                finished[id] = log["through"]?.number.map { UInt64($0) }
            }
            for place in workerPool.done {
                guard let history = workerPool.histories[place], history.knownAt[node.index]?.history != node.history,
                    history.entry.sequence <= finished[history.entry.replica] ?? 0
                else { continue }
                workerPool.histories[place]?.knownAt[node.index] = Acknowledgement(
                    node: node.index, history: node.history, at: now)
            }
        }
    }

    /// Discards a stopping node's reports of finished jobs from the last second. A node persists a queue group's
    /// progress only at intervals, so a crash may lose them.
    func forgetRecentProgress(of node: Node) {
        for (place, history) in workerPool.histories
        where history.knownAt[node.index]?.at ?? 0 > max(now, 1_000_000) - 1_000_000 {
            workerPool.histories[place]?.knownAt[node.index] = nil
        }
    }

    /// Notes whether faults keep nodes from reaching each other. A paused node and a node that has just started count
    /// as cut off.
    func noteSeparation() {
        let kinds: [Statistic] = [.partitions, .oneWayCuts, .bridges, .pauses, .restarts, .joins, .jumps, .bursts]
        let faults = kinds.reduce(0) { $0 + statistics[$1] }
        guard faults != workerPool.separation.faults || !network.cuts.isEmpty || nodes.contains(where: \.isPaused)
        else {
            return
        }
        workerPool.separation = (now, faults)
    }

    private func mayHaveBeenSeparated(since time: UInt64) -> Bool {
        workerPool.separation.at.map { $0 + Self.transitUs >= time } ?? false
    }

    // MARK: Progress

    /// Whether a worker has finished a job. A Soorma response counts unless it was refused, because its node may have
    /// stored it and died before acknowledging it.
    private func isDone(_ place: Int) -> Bool {
        workerPool.done.contains(place)
            || workerPool.responses.contains { $1 == place && writeHistory[$0].offers > writeHistory[$0].refusals }
    }

    /// Returns a violation if the event stream of a Soorma client has had no heartbeat for 17 s.
    func missedHeartbeat(_ worker: Worker) -> Violation? {
        guard worker.kind == .soorma, let session = worker.session else { return nil }
        let node = nodes[session.node]
        // A paused process sends nothing, and the output of a durable node may be waiting for its disk.
        guard node.isRunning, !node.isPaused, node.disk == nil else { return nil }
        let silentMs = (now - max(worker.heartbeatAt, node.calmSince)) / 1_000
        if silentMs < 17_000 { return nil }
        return Violation("an idle stream has a heartbeat every 15 s", "not for \(silentMs) ms at node \(node.index)")
    }
}
