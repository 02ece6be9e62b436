import Engine
import JSON

/// The invariants of the lists of events in a run with short logs, in which only archives keep old events.
extension Cluster {
    /// The pauses between two checks of an incomplete archive. A node repeats a round of copying after at most ten minutes.
    private static let copyingPausesMs: [UInt64] = [1_000, 4_000, 15_000, 60_000, 600_000]

    /// Checks that every listed event was posted, and that the archives have every event that no limit may have dropped.
    func checkHistory(_ finalStates: [FinalState]) throws(Violation) {
        var (states, pauses) = (finalStates, Self.copyingPausesMs[...])
        while let lack = try incompleteArchive(states) {
            guard let pauseMs = pauses.popFirst() else { throw lack }
            try run(milliseconds: pauseMs)
            states = try self.finalStates(of: running)
        }
    }

    /// Throws if no node lists an event. Returns a violation if only some archive lacks one, which copying may repair.
    private func incompleteArchive(_ states: [FinalState]) throws(Violation) -> Violation? {
        var (all, listed) = ([JSON](), [Int: Set<PostedID>]())
        for state in states {
            let events = try FinalStateInvariants.events(state) + state.topics.flatMap(\.events)
            // Add the events that nodes published during their start, which no subscriber has received.
            for event in events {
                if let observed = ObservedEvent(event), writeHistory.place(of: observed.key) == nil {
                    _ = announced(observed, event)
                }
            }
            listed[state.node] = Set(events.compactMap { $0["id"]?.text.flatMap(PostedID.init(text:)) })
            all += events
        }
        try FinalStateInvariants.checkNoLoss(all, writeHistory: writeHistory) { _ in false }
        let archives = running.filter { hasArchive($0) }
        var lack: Violation?
        // An archive lists its own copy of an event until it has got an older one, which a node without an archive cannot give it.
        for state in states where !hadHoles && !forgetsIDs && options.archiveBytes > 0 {
            let isArchive = hasArchive(nodes[state.node])
            guard let first = states.first(where: { hasArchive(nodes[$0.node]) == isArchive }),
                first.node != state.node,
                !isArchive || archiveFullAt == nil
            else { continue }
            do throws(Violation) { try FinalStateInvariants.sameCopies(first, state) } catch { lack = error }
        }
        for (place, posting) in writeHistory.postings.enumerated() where !posting.body.isEmpty {
            let witness =
                posting.acknowledgements.first { isArchived(posting, by: $0) && nodes[$0.node].isRunning }?.node
                ?? archives.first { hasDelivered(place, $0) && !mayExceedArchive(posting) }?.index
            guard let witness else { continue }
            let detail = "\(posting.key.text) on \(posting.scope), acknowledged or delivered by node \(witness)"
            guard listed.values.contains(where: { $0.contains(posting.key) }) else {
                throw Violation("no acknowledged event is lost", detail)
            }
            // A node that has given up on lost entries does not list them, even if a peer does.
            guard lack == nil, !hadHoles,
                let node = archives.first(where: { listed[$0.index]?.contains(posting.key) == false })
            else { continue }
            lack = Violation("every archive is a full copy", "node \(node.index) lacks \(detail)")
        }
        return lack
    }

    /// Whether a node has delivered an event, or has listed it at a start, and its disk must still have it. The list after
    /// damage proves nothing: it comes from the log, which evicts the event before a scrub finds the archive's copy damaged.
    private func hasDelivered(_ place: Int, _ node: Node) -> Bool {
        guard node.observer.place[place] != nil else { return false }
        let postedAt = writeHistory[place].requestedAt ?? 0
        return !node.observer.unordered.contains(place)
            || !losses.contains { $0.node == node.index && $0.at >= postedAt }
    }
}
