import CRDT
import Engine
import Events
import JSON
import NodeCore
import Queues

/// Events that consumers share: each one goes to one of them, and to another one until somebody is done with it.
extension Cluster {
    /// Whether an event was handed out before, though nothing failed.
    func isHandedOutAgain(_ place: Int) -> Violation? {
        // A copy of the same id may go to somebody else.
        guard isPeaceful, ledger[place].offers < 2, ledger[place].askedAt ?? 0 > peaceSince,
            crew.handedOut.contains(place)
        else { return nil }
        return Violation("while nothing fails, an event is handed out once", ledger[place].key.text)
    }

    /// An event that was accepted after the first consumer had come, and with which nobody was done.
    func undoneWork(before end: UInt64) -> String? {
        for kind in [Worker.Kind.group, .soorma] {
            let since = kind == .soorma ? crew.soormaExpiredAt : 0
            let foundings = crew.foundings.filter { $0.kind == kind && $0.by.at >= since && survives($0.by) }.map(\.by)
            let founded = foundings.map(\.at).min() ?? .max
            for (place, posting) in ledger.postings.enumerated() where kind.interest.wants(posting.traits) {
                guard let asked = posting.askedAt, asked > founded, asked < end, !isDone(place),
                    posting.otherBody == nil, posting.acknowledgements.contains(where: { survives($0) }),
                    !hasLeftRetention(posting.key), !cannotOrder(posting, after: foundings)
                else { continue }
                return "\(posting.key.text) on \(posting.scope), taken by \(posting.acknowledgements.map(\.node))"
            }
        }
        return nil
    }

    /// Whether logs are short, and a node no longer has an event.
    private func hasLeftRetention(_ key: EventKey) -> Bool {
        options.keptEntries > 0
            && running.contains { $0.core!.look(.get("/api/events/\(key.text)"), now: $0.clock(at: now)).status == 404 }
    }

    // MARK: Redeliveries

    /// The longest time that a message between nodes is in transit, or that nodes need to link again, in microseconds.
    private static let transitUs: UInt64 = 10_000_000

    /// Records that a node has delivered an event of the queue group. Returns the guarantee that this breaks.
    func noteDelivery(_ frame: JSON, at node: Node) -> Violation? {
        guard let sighting = frame["data"].flatMap({ Sighting($0) }), let place = ledger.place(of: sighting.key),
            let attempt = frame["attempt"]?.number.map({ Int($0) })
        else { return Violation("a delivery has an event and an attempt", "\(frame)") }
        noteSeparation()
        let entry = EntryName(replica: sighting.replica, sequence: sighting.sequence)
        let history = crew.histories[place] ?? JobHistory(entry: entry)
        guard history.entry == entry else { return nil }
        let delivery = JobHistory.Delivery(attempt: attempt, process: .init(node), at: now)
        crew.histories[place, default: history].deliveries.append(delivery)
        let detail = "\(sighting.key.text), attempt \(attempt) at node \(node.index)"
        if history.confirmedBy.contains(delivery.process) {
            return Violation("a node that has confirmed an ack does not deliver the event again", detail)
        }
        if isKnownAsFinished(history) {
            return Violation("finished work is not delivered again once all nodes know of it", detail)
        }
        // Deliveries at different nodes may overtake each other, so there the attempts only have to differ.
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

    /// Whether every node has shown an event as finished, and has kept its data since. After all faults one is enough.
    private func isKnownAsFinished(_ history: JobHistory) -> Bool {
        func knows(_ node: Node) -> Bool {
            history.knownAt[node.index].map { $0.history == node.history && $0.at + Self.transitUs < now } ?? false
        }
        return isPeaceful ? nodes.contains(where: knows) : nodes.allSatisfy { $0.life == 0 || knows($0) }
    }

    /// Asks each node which of the acknowledged events it knows to be finished.
    func noteFinishedJobs() {
        // A durable node would not respond before its disk has the data.
        for node in running where !node.isPaused && node.core!.engine.isSynced && node.disk?.capacity == nil {
            let group = look(node, .get("/api/groups/\(Crew.name)")).flatMap { try? JSONReader.parse($0) }
            var finished: [UInt64: UInt64] = [:]
            for log in group?["logs"]?.array ?? [] where log["open"] == .number(0) {
                guard let id = log["log"]?.text.flatMap({ UInt64($0, radix: 16) }) else { continue }
                finished[id] = log["through"]?.number.map { UInt64($0) }
            }
            for place in crew.done {
                guard let history = crew.histories[place], history.knownAt[node.index]?.history != node.history,
                    history.entry.sequence <= finished[history.entry.replica] ?? 0
                else { continue }
                crew.histories[place]?.knownAt[node.index] = Acknowledgement(
                    node: node.index, history: node.history, at: now)
            }
        }
    }

    /// A node writes its progress at intervals, so a crash loses that of the last second.
    func forgetRecentProgress(of node: Node) {
        for (place, history) in crew.histories
        where history.knownAt[node.index]?.at ?? 0 > max(now, 1_000_000) - 1_000_000 {
            crew.histories[place]?.knownAt[node.index] = nil
        }
    }

    /// Notes whether faults keep nodes from reaching each other. A stopped process is cut off like one behind a broken
    /// network, and so is a node that has just started.
    func noteSeparation() {
        let kinds: [Trouble] = [.partitions, .oneWayCuts, .bridges, .pauses, .restarts, .joins, .jumps, .bursts]
        let faults = kinds.reduce(0) { $0 + tally[$1] }
        guard faults != crew.separation.faults || !network.cuts.isEmpty || nodes.contains(where: \.isPaused) else {
            return
        }
        crew.separation = (now, faults)
    }

    private func mayHaveBeenSeparated(since time: UInt64) -> Bool {
        crew.separation.at.map { $0 + Self.transitUs >= time } ?? false
    }

    // MARK: Progress

    /// Whether a worker was done with an event. An answer that a node was given counts: it may have died before it said so.
    private func isDone(_ place: Int) -> Bool {
        crew.done.contains(place) || crew.answers.contains { $1 == place && ledger[$0].offers > ledger[$0].refusals }
    }

    /// Whether the node of a client with a stream has been silent for too long.
    func isLeftAlone(_ worker: Worker) -> Violation? {
        guard worker.kind == .soorma, let session = worker.session else { return nil }
        let node = nodes[session.node]
        // A stopped process says nothing, and what a durable node says waits for its disk.
        guard node.isRunning, !node.isPaused, node.disk == nil else { return nil }
        let silentMs = (now - max(worker.heartbeatAt, node.calmSince)) / 1_000
        if silentMs < 17_000 { return nil }
        return Violation("a quiet stream says every 15 s that it lives", "not for \(silentMs) ms at node \(node.index)")
    }
}
