import Engine
import JSON
import NodeCore

/// The responses to all posts of rewards and penalties.
struct OutcomeHistory {
    struct Copy {
        let event: JSON
        /// The response that has reported the copy as new, if any.
        var acknowledgement: Acknowledgement?
    }

    /// The copies of each event that responses have shown, by place and then by stamp.
    private(set) var copies: [Int: [String: Copy]] = [:]
    /// The number of requests that were recognised as retries, by place. They have stored nothing.
    private(set) var repeats: [Int: Int] = [:]

    /// `hasShortRetention` says whether nodes may have dropped an event by the time of its retry.
    mutating func note(_ response: AgentResponse, of place: Int, _ given: Acknowledgement, hasShortRetention: Bool) {
        if response.status == 200 { repeats[place, default: 0] += 1 }
        let body = try? JSONReader.parse(response.body)
        guard let event = response.status == 504 ? body?["written"] : body, let stamp = event["stamp"]?.text else {
            return
        }
        // A node that has dropped the event responds to a retry with the request's fields, and no signals or reading.
        if hasShortRetention, response.status != 201, event["signals"] == .array([]) { return }
        var copy = copies[place]?[stamp] ?? Copy(event: event)
        if response.status == 201 { copy.acknowledgement = given }
        copies[place, default: [:]][stamp] = copy
    }
}

/// The final invariants of rankings: all nodes return the same bytes, and the counts match the `RankingOracle`.
extension Cluster {
    /// `listed` has the events that a node lists. They must count, and so must those with a surviving acknowledgement.
    func checkRankings(listed: [JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) {
        for (scope, oracle) in try rankingOracles(listed, survives).sorted(by: { $0.key < $1.key }) {
            let request = Request.get("/api/rankings/\(scope)")
            let (status, ranking) = try response(request, at: running[0].index)
            guard status == 200, let rows = ranking.array else {
                throw Violation("GET /api/rankings returns an array", "\(status) \(ranking)")
            }
            try everywhere("all nodes return identical rankings", request) { ($0, $1) == (status, ranking) }
            if let difference = oracle.difference(from: rows) {
                throw Violation("the counts of a ranking follow from its events", "\(scope): \(difference)")
            }
            if oracle.possible.isEmpty, oracle.unseen == 0 { statistics.add(.exactCounts, 2 * rows.count) }
        }
    }

    /// An oracle for each scope to which a client has posted an outcome.
    private func rankingOracles(_ listed: [JSON], _ survives: (Acknowledgement) -> Bool) throws(Violation) -> [String:
        RankingOracle]
    {
        var stored: [PostedID: [String: JSON]] = [:]
        for event in listed {
            guard let key = event["id"]?.text.flatMap(PostedID.init(text:)), let stamp = event["stamp"]?.text else {
                continue
            }
            stored[key, default: [:]][stamp] = event
        }
        var oracles: [String: RankingOracle] = [:]
        for (place, posting) in writeHistory.postings.enumerated() where posting.traits.isOutcome {
            let (held, seen) = (stored[posting.key] ?? [:], outcomes.copies[place] ?? [:])
            let events = held.merging(seen.mapValues(\.event)) { own, _ in own }
            var oracle = oracles.removeValue(forKey: posting.scope) ?? RankingOracle()
            for (stamp, event) in events.sorted(by: { $0.key < $1.key }) {
                try checkReading(of: event, requestedAt: posting.requestedAt ?? 0)
                guard let outcome = RankingOracle.Outcome(event) else { continue }
                let exists = held[stamp] != nil || seen[stamp]?.acknowledgement.map(survives) == true
                if exists, !mayHaveDroppedOutcomes {
                    oracle.certain.append(outcome)
                } else {
                    oracle.possible.append(outcome)
                }
            }
            oracle.unseen += max(
                0, posting.offers - posting.refusals - outcomes.repeats[place, default: 0] - events.count)
            oracles[posting.scope] = oracle
        }
        return oracles
    }

    /// Checks that an outcome has a reading exactly if it names patterns, itself or through its parents.
    private func checkReading(of event: JSON, requestedAt: UInt64) throws(Violation) {
        let hasPattern = event["payload"]?["pattern"] != nil || event["payload"]?["action"] != nil
        let hasParents = event["parent_ids"]?.array?.isEmpty == false
        let counts = (hasPattern || hasParents) && event["signals"] != .array([])
        let hasReading = event["ranking_clock"] != nil
        // Nodes set no readings until an upgrade is finished.
        let precedesUpgrade = upgrade.map { requestedAt <= $0.finishedAt ?? .max } ?? false
        guard hasReading != counts, hasReading || !precedesUpgrade else { return }
        throw Violation("an outcome counts for the patterns that it names, and for no others", "\(event)")
    }
}
