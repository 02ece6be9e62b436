import CRDT
import Engine
import Events
import Gossip
import Graph
import JSON
import NodeCore
import ServiceKit

/// The responses of one node at the end of a run.
struct FinalState: Sendable {
    var node: Int
    var life: Int
    /// The raw pages of `GET /api/events`, newest first.
    var pages: [[UInt8]] = []
    /// The raw and the parsed response of `GET /api/events/topic/…` for each topic.
    var topics: [(body: [UInt8], events: [JSON])] = []
    /// The ids that the faults may have made nodes forget before two copies of them met. An archive then lists both.
    var forgottenIDs: Set<String> = []
    /// The last id on each page.
    var lastIDs: [String?] = []
    /// The raw responses of `GET /api/signals?at=` for several times; nil where the node no longer has that history.
    var signals: [(at: UInt64, body: [UInt8]?)] = []
    /// The offsets between hybrid timestamps and wall time. They convert the times in `signals` to hybrid time, in
    /// which signal operations are ordered and decay.
    var leads = Leads()
    /// `GET /api/graph/nodes`.
    var graph: [UInt8] = []
    /// `GET /metrics`, by name.
    var metrics: [String: Int] = [:]
    /// The number of open connections when the metrics were read.
    var sessions = 0
}

/// The invariants of a cluster that has converged: no acknowledged event is lost, none is duplicated, all nodes return
/// identical bytes, and the signals equal those that a single broker would compute.
enum FinalStateInvariants {
    /// Checks that all nodes return identical responses.
    ///
    /// Without `keepAll`, nodes may retain different events, but an event that two nodes list must be the same copy.
    /// `mayDiffer` waives that check too. Signals are compared only if `areExact` is set.
    static func agree(
        _ finalStates: [FinalState], keepAll: Bool, mayDiffer: Bool = false, areExact: Bool = true
    ) throws(Violation) {
        guard let first = finalStates.first else { return }
        for other in finalStates.dropFirst() {
            let pair = "nodes \(first.node) and \(other.node)"
            if !keepAll, !mayDiffer { try sameCopies(first, other) }
            for (a, b) in zip(first.pages, other.pages) where keepAll && a != b {
                throw Violation("all nodes return identical event lists", "\(pair): \(firstDifference(a, b))")
            }
            if keepAll, first.pages.count != other.pages.count {
                throw Violation("all nodes return identical event lists", "\(pair): one is longer")
            }
            for (a, b) in zip(first.signals, other.signals) where areExact {
                guard let mine = a.body, let theirs = b.body, mine != theirs else { continue }
                throw Violation(
                    "all nodes return identical signals", "\(pair) at \(a.at): \(firstDifference(mine, theirs))")
            }
            for (a, b) in zip(first.topics, other.topics) where keepAll && a.body != b.body {
                throw Violation(
                    "all nodes return identical lists of bus events", "\(pair): \(firstDifference(a.body, b.body))")
            }
            if first.graph != other.graph {
                throw Violation(
                    "all nodes return identical graphs", "\(pair): \(firstDifference(first.graph, other.graph))")
            }
        }
    }

    static let approximations = "hypha_signal_approximations_total"

    static func sameCopies(_ first: FinalState, _ other: FinalState) throws(Violation) {
        var copies: [String: JSON] = [:]
        for event in try events(first) { copies[event["id"]?.text ?? ""] = event }
        for event in try events(other) {
            guard let mine = copies[event["id"]?.text ?? ""], mine != event else { continue }
            throw Violation("no two nodes list different copies of an event", "\(mine) and \(event)")
        }
    }

    /// Parses a node's event list. Throws if an event is duplicated or out of order.
    static func events(_ finalState: FinalState) throws(Violation) -> [JSON] {
        var events: [JSON] = []
        var seen: Set<String> = []
        var last: String?
        for page in finalState.pages {
            guard let list = (try? JSONReader.parse(page))?.array else {
                throw Violation("GET /api/events returns an array", String(decoding: page.prefix(300), as: UTF8.self))
            }
            for event in list {
                guard let id = event["id"]?.text, let stamp = event["stamp"]?.text else {
                    throw Violation("a listed event has all its fields", "\(event)")
                }
                if !seen.insert(id).inserted, !finalState.forgottenIDs.contains(id) {
                    throw Violation("no event is listed twice", id)
                }
                if let last, stamp >= last {
                    throw Violation("events are listed newest first", "\(stamp) after \(last)")
                }
                last = stamp
                events.append(event)
            }
        }
        return events
    }

    /// Checks that every event with a surviving acknowledgement is listed, and that every listed event matches its
    /// post.
    static func checkNoLoss(
        _ events: [JSON], writeHistory: WriteHistory, survives: (Acknowledgement) -> Bool
    ) throws(Violation) {
        var found: [PostedID: JSON] = [:]
        for event in events {
            if let key = event["id"]?.text.flatMap(PostedID.init(text:)) { found[key] = event }
        }
        for posting in writeHistory.postings {
            guard let event = found[posting.key] else {
                if let observer = posting.acknowledgements.first(where: survives) {
                    throw Violation(
                        "no acknowledged event is lost",
                        "\(posting.key.text), acknowledged by node \(observer.node)")
                }
                continue
            }
            // Events that nodes publish by themselves have no posted body.
            if !posting.body.isEmpty { try checkMatchesPost(event, posting) }
            if posting.isRefused {
                throw Violation("no refused event is stored", "\(posting.key.text): \(event)")
            }
        }
        if let stranger = found.keys.first(where: { writeHistory.place(of: $0) == nil }) {
            throw Violation("only posted events are stored", stranger.text)
        }
    }

    private static func checkMatchesPost(_ event: JSON, _ posting: PostedEvent) throws(Violation) {
        guard case .object(let members) = event else { throw Violation("an event is an object", "\(event)") }
        let bodies = [posting.body, posting.otherBody].compactMap { $0 }.compactMap { try? JSONReader.parse($0) }
        let matches = bodies.contains { body in
            guard case .object(let posted) = body else { return false }
            return posted.allSatisfy { members[$0.key] == $0.value }
        }
        if !matches { throw Violation("a stored event matches its post", "\(posting.key.text): \(event)") }
        let payload = event["payload"]
        if let pattern = payload?["pattern"] ?? payload?["action"] {
            if event["signals"] != .array([pattern]) {
                throw Violation("an event affects the signal of its pattern", "\(event)")
            }
        } else if event["type"] == .string("test"), event["signals"] != .array([]) {
            throw Violation("a test event without a pattern affects no signal", "\(event)")
        }
    }

    /// Checks that a node's signals equal those of the `Oracle`, bit for bit.
    static func checkSignals(_ events: [JSON], _ finalState: FinalState, decay: Double) throws(Violation) {
        let oracle = try Oracle(events)
        for (at, body) in finalState.signals {
            guard let body else { continue }
            guard let response = (try? JSONReader.parse(body))?.array else {
                throw Violation("GET /api/signals returns an array", String(decoding: body.prefix(300), as: UTF8.self))
            }
            if let difference = oracle.difference(
                from: response, at: finalState.leads.stampMs(atWallMs: at), decay: decay)
            {
                throw Violation(
                    "signals equal those of a single broker", "node \(finalState.node) at \(at): \(difference)")
            }
        }
    }

    /// Checks that a session has received exactly the matching events that its node delivered after it subscribed, in
    /// the node's order.
    static func checkDeliveredOnce(_ session: Session, observer: Session, writeHistory: WriteHistory) throws(Violation)
    {
        let due = observer.shown[session.openedAfter...].filter { session.wants($0, writeHistory) }
        if session.shown == due { return }
        let missing = due.first { session.place[$0] == nil }.map { writeHistory[$0].key.text }
        throw Violation(
            "every subscriber receives each matching event exactly once",
            "session \(session.id.rawValue) at node \(session.node) saw \(session.shown.count) of \(due.count); "
                + (missing.map { "\($0) is missing" } ?? "the order differs"))
    }

    /// Error counters that must stay 0 among correct peers with correct clocks.
    static let neverCounted = [
        "hypha_events_malformed_total", "hypha_documents_malformed_total", "hypha_signal_approximations_total",
        "hypha_waiting_dropped_total", "hypha_log_forks_total", "hypha_bad_frames_total",
        "hypha_state_mismatches_total", "hypha_state_malformed_total", "hypha_copies_unresolved_total",
        "hypha_datagrams_malformed_total", "hypha_clock_corrections_total", "hypha_log_dropped_total",
        "hypha_log_lost_total", "hypha_compacted_early_total",
    ]

    /// Checks that the counters in `neverCounted` are 0, except for those that the faults of the run excuse.
    static func checkErrorCounters(_ finalState: FinalState, excused: Set<String> = []) throws(Violation) {
        for name in neverCounted where !excused.contains(name) {
            guard let count = finalState.metrics[name] else {
                throw Violation("/metrics has \(name)", "the metric is missing")
            }
            if count > 0 {
                throw Violation("\(name) stays 0 among correct peers", "\(count) at node \(finalState.node)")
            }
        }
    }

    /// Parses the integer samples of the Prometheus text format.
    static func metrics(_ body: [UInt8]) -> [String: Int] {
        var metrics: [String: Int] = [:]
        for line in body.split(separator: UInt8(ascii: "\n")) where line.first != UInt8(ascii: "#") {
            let words = line.split(separator: UInt8(ascii: " ")).map { String(decoding: $0, as: UTF8.self) }
            if words.count == 2, let value = Int(words[1]) { metrics[words[0]] = value }
        }
        return metrics
    }

    static func firstDifference(_ a: [UInt8], _ b: [UInt8]) -> String {
        let at = zip(a, b).enumerated().first { $1.0 != $1.1 }?.offset ?? min(a.count, b.count)
        func around(_ bytes: [UInt8]) -> String {
            String(decoding: bytes[max(0, min(at, bytes.count) - 60)..<min(bytes.count, at + 100)], as: UTF8.self)
        }
        return "at byte \(at): …\(around(a))… and …\(around(b))…"
    }
}

extension Cluster {
    /// The signal decay of all simulated clusters, which is the default of `NodeSettings`.
    static let decay = 0.95

    /// Reads a node's whole state. To save time, responses that equal those in `other` are not parsed again.
    func finalState(of node: Node, like other: FinalState? = nil) throws(Violation) -> FinalState {
        var finalState = FinalState(node: node.index, life: node.life)
        finalState.leads = node.core?.engine.kernel.cluster.log.leads ?? Leads()
        if forgetsIDs, options.archiveBytes > 0 {
            finalState.forgottenIDs = Set(
                writeHistory.postings.filter { $0.requestedAt ?? 0 <= jumped.at }.map(\.key.text))
        }
        var before: String?
        repeat {
            let (status, body) = try ask(node, .get("/api/events?limit=500", query: ["before": before]))
            let page = finalState.pages.count
            let next: String?
            if let other, other.pages.indices.contains(page), status == 200, other.pages[page] == body {
                next = other.lastIDs[page]
            } else {
                guard status == 200, let list = (try? JSONReader.parse(body))?.array else {
                    throw Violation("GET /api/events returns an array", "\(status) at node \(node.index)")
                }
                next = list.last?["id"]?.text
            }
            finalState.pages.append(body)
            finalState.lastIDs.append(next)
            if next == before { break }
            before = next
        } while before != nil && finalState.pages.count < 1_000
        for (place, topic) in clientPool.usedTopics.enumerated() {
            let (status, body) = try ask(node, .get("/api/events/topic/\(topic)?limit=100000"))
            if let other, other.topics[place].body == body {
                finalState.topics.append(other.topics[place])
                continue
            }
            guard status == 200, let list = (try? JSONReader.parse(body))?.array else {
                throw Violation("GET /api/events/topic/ returns an array", "\(status) at node \(node.index)")
            }
            finalState.topics.append((body, list))
        }
        // Read the signals in the middle of the run, now, and at later times until they have decayed.
        for (place, minutes) in ([-1, 0, 1, 7, 60, 200] as [Int64]).enumerated() {
            // Use the same times for all nodes, although reads from durable nodes advance the clock.
            let at =
                other?.signals[place].at
                ?? (minutes < 0 ? (startMs + wallMs) / 2 : wallMs + UInt64(minutes) * 60_000)
            let (status, body) = try ask(
                node, .get("/api/signals", query: ["at": at]))
            // Allow 410 for a time whose signal history is already compacted: a past time, or the current time at a
            // node whose clock is ahead by more than the compaction window.
            let isFarAhead = node.skewMs + 2_000 > Int64(clamping: options.operationsMs)
            let mayBeGone = minutes < 0 || minutes == 0 && isFarAhead
            guard status == 200 || status == 410 && mayBeGone else {
                throw Violation(
                    "GET /api/signals returns 200",
                    "\(status) at node \(node.index) for \(at): \(String(decoding: body.prefix(200), as: UTF8.self))")
            }
            finalState.signals.append((at, status == 200 ? body : nil))
        }
        let (status, graph) = try ask(node, .get("/api/graph/nodes?limit=10000"))
        guard status == 200 else {
            throw Violation("GET /api/graph/nodes returns 200", "\(status) at node \(node.index)")
        }
        finalState.graph = graph
        repeat {
            finalState.sessions = openSessions(at: node)
            finalState.metrics = FinalStateInvariants.metrics(try ask(node, .get("/metrics")).body)
        } while finalState.sessions != openSessions(at: node)
        return finalState
    }

    /// Reads the state of all nodes. Tries up to three times if the logs change meanwhile, as when a node announces a
    /// heal.
    func finalStates(of survivors: [Node]) throws(Violation) -> [FinalState] {
        func digests() -> Set<UInt64> { Set(survivors.compactMap { $0.core?.engine.kernel.cluster.log.digest }) }
        var attempts = 0
        while true {
            let before = digests()
            var finalStates: [FinalState] = []
            for node in survivors { finalStates.append(try finalState(of: node, like: finalStates.first)) }
            attempts += 1
            if before.count == 1 && digests() == before || attempts == 3 { return finalStates }
            try run(milliseconds: 1_000)
        }
    }

    /// Runs all final checks on a cluster that has converged. With `leftGracefully`, the writes of nodes that have left
    /// must have survived too.
    func checkFinalState(leftGracefully: Bool = false) throws(Violation) {
        try awaitScrubs()
        // If a write may have arrived after compaction, nodes can have equal logs but different documents. Give them up
        // to ten seconds to detect that and merge their states.
        for _ in 0..<(hadLateWrites ? 100 : 0)
        where Set(running.map { $0.core?.engine.kernel.documents.hash }).count > 1 {
            try run(milliseconds: 100)
        }
        try settleDisks()
        try settleCollaboration()
        try agreeOnKeys()
        let survivors = running
        guard let first = survivors.first else { return }
        let finalStates = try finalStates(of: survivors)
        for finalState in finalStates {
            try FinalStateInvariants.checkErrorCounters(finalState, excused: excusedCounters)
            for (statistic, metric) in Statistic.metrics { statistics.add(statistic, finalState.metrics[metric] ?? 0) }
        }
        let keepAll = options.keptEntries == 0
        let hasHoles = hadHoles
        // Signals may be inexact only if a node has counted an approximation and the faults of the run excuse it.
        let approximations = finalStates.reduce(pastApproximations) {
            $0 + ($1.metrics[FinalStateInvariants.approximations] ?? 0)
        }
        let areExact = !forgetsIDs && (approximations == 0 || !hadLateWrites)
        // With archives, `checkHistory` compares the copies of events.
        try FinalStateInvariants.agree(
            finalStates, keepAll: keepAll && !hasHoles, mayDiffer: hasHoles || forgetsIDs || options.archiveBytes > 0,
            areExact: areExact)
        let events = try FinalStateInvariants.events(finalStates[0])
        let survives: (Acknowledgement) -> Bool = { self.survives($0, leftGracefully: leftGracefully) }
        if keepAll {
            let all = events + finalStates[0].topics.flatMap(\.events)
            // Add the events that nodes published during their start, which no subscriber has received.
            for event in all {
                if let observed = ObservedEvent(event), writeHistory.place(of: observed.key) == nil {
                    _ = announced(observed, event)
                }
            }
            // If a disk has lost entries, collect the events of the other nodes too. A node that has given up on lost
            // entries does not list them, even if a peer does.
            var elsewhere: [JSON] = []
            for other in finalStates.dropFirst() where hasHoles {
                elsewhere += try FinalStateInvariants.events(other) + other.topics.flatMap(\.events)
            }
            let unlisted = elsewhere.filter {
                $0["id"]?.text.flatMap(PostedID.init(text:)).flatMap(writeHistory.place) != nil
            }
            try FinalStateInvariants.checkNoLoss(unlisted + all, writeHistory: writeHistory, survives: survives)
            // The observer may have subscribed too late for events that its node published during its start.
            let unseen = all.first { event in
                guard let place = event["id"]?.text.flatMap(PostedID.init(text:)).flatMap(writeHistory.place(of:))
                else {
                    return true
                }
                return first.observer.place[place] == nil && !writeHistory.traits(of: place).isAnnouncement
            }
            let listed = Set(all.compactMap { $0["id"]?.text.flatMap(PostedID.init(text:)) })
            let kept = first.observer.shown.count {
                !deliveries.isOfDeletedItem($0) || listed.contains(writeHistory[$0].key)
            }
            if !first.observer.missesHistory, unseen != nil || kept > all.count {
                throw Violation(
                    "a node lists the events that it has delivered",
                    "\(all.count) listed, \(kept) shown, not "
                        + "\(unseen.map { "\($0)" } ?? "others")"
                )
            }
            // Compare the signals with the reference model only if no event was lost. The model replays the listed
            // events, whereas the nodes' signals also keep the effects of lost ones.
            if !hasHoles, areExact {
                try FinalStateInvariants.checkSignals(events, finalStates[0], decay: Cluster.decay)
            }
            try SignalAncestry(events, writeHistory: writeHistory, origins: deliveries.origins).check(
                decay: Cluster.decay)
        }
        try checkRankings(listed: events, survives)
        try FinalStateInvariants.checkGraph(
            finalStates[0].graph, history: writeHistory.graph, hadCopies: startedImages, survives: survives)
        try checkCollaboration(survivors, survives)
        for (node, finalState) in zip(survivors, finalStates) {
            try checkReadConsistency(
                of: node, finalState, keepAll && !hasHoles ? events : try FinalStateInvariants.events(finalState))
        }
        for node in survivors {
            for session in node.sessions where session.isOpen && session.isPlain {
                try FinalStateInvariants.checkDeliveredOnce(
                    session, observer: node.observer, writeHistory: writeHistory)
            }
        }
        try checkResumingClients()
        if !keepAll { try checkHistory(finalStates) }
        if let violation { throw violation }
    }
}
