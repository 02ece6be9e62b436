import CRDT
import Engine
import Events
import Gossip
import Graph
import JSON
import Kit
import NodeCore

/// What one node answers when all is over.
struct Testimony: Sendable {
    var node: Int
    var life: Int
    /// `GET /api/events`, page by page, newest first: the bodies as they came.
    var pages: [[UInt8]] = []
    /// `GET /api/events/topic/`, for each topic: the bodies as they came, and what they list.
    var topics: [(body: [UInt8], events: [JSON])] = []
    /// The last id on each page.
    var lastIDs: [String?] = []
    /// `GET /api/signals?at=`, for several moments: the bodies as they came; nil where that is before what is kept.
    var signals: [(at: UInt64, body: [UInt8]?)] = []
    /// Converts those moments to the stamp time by which operations are ordered and decay.
    var leads = Leads()
    /// `GET /api/graph/nodes`.
    var graph: [UInt8] = []
    /// `GET /metrics`, by name.
    var metrics: [String: Int] = [:]
}

/// What must hold in the end: nothing acknowledged is lost, nothing is there twice, all agree to the byte, and the
/// signals are those of one broker.
enum Finally {
    /// All nodes say the same, byte for byte.
    ///
    /// Where logs are short, nodes may keep different events, but no different copies of one.
    ///
    /// Where a log has holes and is short besides, they may keep different copies as well (`mayDiffer`).
    static func agree(
        _ testimonies: [Testimony], keepAll: Bool, mayDiffer: Bool = false, areExact: Bool = true
    ) throws(Violation) {
        guard let first = testimonies.first else { return }
        for other in testimonies.dropFirst() {
            let pair = "nodes \(first.node) and \(other.node)"
            if !keepAll, !mayDiffer { try sameCopies(first, other) }
            for (a, b) in zip(first.pages, other.pages) where keepAll && a != b {
                throw Violation("the lists of events are equal to the byte", "\(pair): \(firstDifference(a, b))")
            }
            if keepAll, first.pages.count != other.pages.count {
                throw Violation("the lists of events are equal to the byte", "\(pair): one is longer")
            }
            for (a, b) in zip(first.signals, other.signals) where areExact {
                guard let mine = a.body, let theirs = b.body, mine != theirs else { continue }
                throw Violation(
                    "the signals are equal to the byte", "\(pair) at \(a.at): \(firstDifference(mine, theirs))")
            }
            for (a, b) in zip(first.topics, other.topics) where keepAll && a.body != b.body {
                throw Violation(
                    "the lists of bus events are equal to the byte", "\(pair): \(firstDifference(a.body, b.body))")
            }
            if first.graph != other.graph {
                throw Violation(
                    "the graphs are equal to the byte", "\(pair): \(firstDifference(first.graph, other.graph))")
            }
        }
    }

    static let approximations = "hypha_signal_approximations_total"

    private static func sameCopies(_ first: Testimony, _ other: Testimony) throws(Violation) {
        var copies: [String: JSON] = [:]
        for event in try events(first) { copies[event["id"]?.text ?? ""] = event }
        for event in try events(other) {
            guard let mine = copies[event["id"]?.text ?? ""], mine != event else { continue }
            throw Violation("no two nodes list different copies of an event", "\(mine) and \(event)")
        }
    }

    /// The events in a node's list; broken when one is there twice or out of order.
    static func events(_ testimony: Testimony) throws(Violation) -> [JSON] {
        var events: [JSON] = []
        var seen: Set<String> = []
        var last: String?
        for page in testimony.pages {
            guard let list = (try? JSONReader.parse(page))?.array else {
                throw Violation("GET /api/events answers an array", String(decoding: page.prefix(300), as: UTF8.self))
            }
            for event in list {
                guard let id = event["id"]?.text, let stamp = event["stamp"]?.text else {
                    throw Violation("a listed event has all its fields", "\(event)")
                }
                if !seen.insert(id).inserted { throw Violation("no event is listed twice", id) }
                if let last, stamp >= last {
                    throw Violation("events are listed newest first", "\(stamp) after \(last)")
                }
                last = stamp
                events.append(event)
            }
        }
        return events
    }

    /// Every event that a surviving life acknowledged is there; and every event there says what was posted.
    static func nothingLost(
        _ events: [JSON], ledger: Ledger, survives: (Acknowledgement) -> Bool
    ) throws(Violation) {
        var found: [EventKey: JSON] = [:]
        for event in events {
            if let key = event["id"]?.text.flatMap(EventKey.init(text:)) { found[key] = event }
        }
        for posting in ledger.postings {
            guard let event = found[posting.key] else {
                if let witness = posting.acknowledgements.first(where: survives) {
                    throw Violation(
                        "no event is lost that a survivor acknowledged",
                        "\(posting.key.text), acknowledged by node \(witness.node)")
                }
                continue
            }
            // What nodes tell of their own accord, no agent has posted.
            if !posting.body.isEmpty { try saysWhatWasPosted(event, posting) }
            if posting.isRefused {
                throw Violation("nothing is there that was refused", "\(posting.key.text): \(event)")
            }
        }
        if let stranger = found.keys.first(where: { ledger.place(of: $0) == nil }) {
            throw Violation("nothing is there that nobody posted", stranger.text)
        }
    }

    private static func saysWhatWasPosted(_ event: JSON, _ posting: Posting) throws(Violation) {
        guard case .object(let members) = event else { throw Violation("an event is an object", "\(event)") }
        let bodies = [posting.body, posting.otherBody].compactMap { $0 }.compactMap { try? JSONReader.parse($0) }
        let matches = bodies.contains { body in
            guard case .object(let posted) = body else { return false }
            return posted.allSatisfy { members[$0.key] == $0.value }
        }
        if !matches { throw Violation("an event says what was posted", "\(posting.key.text): \(event)") }
        let payload = event["payload"]
        if let pattern = payload?["pattern"] ?? payload?["action"] {
            if event["signals"] != .array([pattern]) {
                throw Violation("an event touches the pattern that it names", "\(event)")
            }
        } else if event["type"] == .string("test"), event["signals"] != .array([]) {
            throw Violation("a test that names no pattern touches none", "\(event)")
        }
    }

    /// The signals that a node reads are those of the oracle, to the last bit.
    static func oneBroker(_ events: [JSON], _ testimony: Testimony, decay: Double) throws(Violation) {
        let oracle = try Oracle(events)
        for (at, body) in testimony.signals {
            guard let body else { continue }
            guard let answer = (try? JSONReader.parse(body))?.array else {
                throw Violation("GET /api/signals answers an array", String(decoding: body.prefix(300), as: UTF8.self))
            }
            if let difference = oracle.difference(from: answer, at: testimony.leads.stampMs(atWallMs: at), decay: decay)
            {
                throw Violation("signals equal those of one broker", "node \(testimony.node) at \(at): \(difference)")
            }
        }
    }

    /// Every subscriber that is still there was shown exactly what it asked for of what its node had after it came,
    /// in the order in which the node had it.
    static func shownOnce(_ session: Session, witness: Session, ledger: Ledger) throws(Violation) {
        let due = witness.shown[session.openedAfter...].filter { session.wants($0, ledger) }
        if session.shown == due { return }
        let missing = due.first { session.place[$0] == nil }.map { ledger[$0].key.text }
        throw Violation(
            "every subscriber sees every event that it asked for, once",
            "session \(session.id.rawValue) at node \(session.node) saw \(session.shown.count) of \(due.count); "
                + (missing.map { "\($0) is missing" } ?? "the order differs"))
    }

    /// What a node counts that never happens between honest peers whose clocks are right.
    static let neverCounted = [
        "hypha_events_malformed_total", "hypha_documents_malformed_total", "hypha_signal_approximations_total",
        "hypha_waiting_dropped_total", "hypha_log_forks_total", "hypha_bad_frames_total",
        "hypha_state_mismatches_total", "hypha_state_malformed_total", "hypha_copies_unresolved_total",
        "hypha_datagrams_malformed_total", "hypha_clock_corrections_total", "hypha_log_dropped_total",
        "hypha_log_lost_total", "hypha_compacted_early_total",
    ]

    /// A node counted nothing that never happens between honest peers, but for what is excused in its world.
    static func allHonest(_ testimony: Testimony, excused: Set<String> = []) throws(Violation) {
        for name in neverCounted where !excused.contains(name) {
            guard let count = testimony.metrics[name] else { throw Violation("/metrics has \(name)", "it has not") }
            if count > 0 { throw Violation("\(name) stays 0 among honest peers", "\(count) at node \(testimony.node)") }
        }
    }

    /// The numbers in the Prometheus text format.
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
    /// The decay of all clusters here: the default of `NodeSettings`.
    static let decay = 0.95

    /// Asks a node for all it has. Where it says the same as `other`, which is the rule, that is not read twice.
    func testimony(of node: Node, like other: Testimony? = nil) throws(Violation) -> Testimony {
        var testimony = Testimony(node: node.index, life: node.life)
        testimony.leads = node.core?.engine.cluster.log.leads ?? Leads()
        var before: String?
        repeat {
            let (status, body) = try ask(node, .get("/api/events?limit=500", query: ["before": before]))
            let page = testimony.pages.count
            let next: String?
            if let other, other.pages.indices.contains(page), status == 200, other.pages[page] == body {
                next = other.lastIDs[page]
            } else {
                guard status == 200, let list = (try? JSONReader.parse(body))?.array else {
                    throw Violation("GET /api/events answers an array", "\(status) at node \(node.index)")
                }
                next = list.last?["id"]?.text
            }
            testimony.pages.append(body)
            testimony.lastIDs.append(next)
            if next == before { break }
            before = next
        } while before != nil && testimony.pages.count < 1_000
        for (place, topic) in Crowd.allTopics.enumerated() {
            let (status, body) = try ask(node, .get("/api/events/topic/\(topic)?limit=100000"))
            if let other, other.topics[place].body == body {
                testimony.topics.append(other.topics[place])
                continue
            }
            guard status == 200, let list = (try? JSONReader.parse(body))?.array else {
                throw Violation("GET /api/events/topic/ answers an array", "\(status) at node \(node.index)")
            }
            testimony.topics.append((body, list))
        }
        // Halfway back, now, and on until everything has faded.
        for (place, minutes) in ([-1, 0, 1, 7, 60, 200] as [Int64]).enumerated() {
            // A durable node takes a while to answer, and all are asked about the same moments.
            let at =
                other?.signals[place].at
                ?? (minutes < 0 ? (dawnMs + wallMs) / 2 : wallMs + UInt64(minutes) * 60_000)
            let (status, body) = try ask(
                node, .get("/api/signals", query: ["at": at]))
            // What is now for everybody else is long ago for a node whose clock is far ahead.
            let isFarAhead = node.skewMs + 2_000 > Int64(clamping: options.operationsMs)
            let mayBeGone = minutes < 0 || minutes == 0 && isFarAhead
            guard status == 200 || status == 410 && mayBeGone else {
                throw Violation(
                    "GET /api/signals answers 200",
                    "\(status) at node \(node.index) for \(at): \(String(decoding: body.prefix(200), as: UTF8.self))")
            }
            testimony.signals.append((at, status == 200 ? body : nil))
        }
        let (status, graph) = try ask(node, .get("/api/graph/nodes?limit=10000"))
        guard status == 200 else {
            throw Violation("GET /api/graph/nodes answers 200", "\(status) at node \(node.index)")
        }
        testimony.graph = graph
        testimony.metrics = Finally.metrics(try ask(node, .get("/metrics")).body)
        return testimony
    }

    /// Asks all for all they have. A node may just have told of a heal; then they are asked again when all know it.
    private func testimonies(of survivors: [Node]) throws(Violation) -> [Testimony] {
        func digests() -> Set<UInt64> { Set(survivors.compactMap { $0.core?.engine.cluster.log.digest }) }
        var attempts = 0
        while true {
            let before = digests()
            var testimonies: [Testimony] = []
            for node in survivors { testimonies.append(try testimony(of: node, like: testimonies.first)) }
            attempts += 1
            if before.count == 1 && digests() == before || attempts == 3 { return testimonies }
            try run(milliseconds: 1_000)
        }
    }

    /// All of `Finally`, for a world that has come to rest. Nodes that left in good order count as survivors when
    /// `leftInPeace`.
    func finally(leftInPeace: Bool = false) throws(Violation) {
        // After a late write, nodes with equal logs need some seconds to compare and merge their states.
        for _ in 0..<(hadLateWrites ? 100 : 0) where Set(running.map { $0.core?.engine.documents.hash }).count > 1 {
            try run(milliseconds: 100)
        }
        try settleDisks()
        try settleSociety()
        try agreeOnKeys()
        let survivors = running
        guard let first = survivors.first else { return }
        let testimonies = try testimonies(of: survivors)
        for testimony in testimonies {
            try Finally.allHonest(testimony, excused: excusedCounters)
            for (trouble, metric) in Trouble.metrics { tally.add(trouble, testimony.metrics[metric] ?? 0) }
        }
        let keepAll = options.keptEntries == 0
        let hasHoles = hadHoles
        // Signals need not be exact once a node has said so, which it may only with an excuse.
        let approximations = testimonies.reduce(pastApproximations) { $0 + ($1.metrics[Finally.approximations] ?? 0) }
        let areExact = !forgetsIDs && (approximations == 0 || !hadLateWrites)
        try Finally.agree(
            testimonies, keepAll: keepAll && !hasHoles, mayDiffer: hasHoles || forgetsIDs, areExact: areExact)
        let events = try Finally.events(testimonies[0])
        let survives: (Acknowledgement) -> Bool = { self.survives($0, leftInPeace: leftInPeace) }
        if keepAll {
            let all = events + testimonies[0].topics.flatMap(\.events)
            // What a node told in its first moment, nobody was shown.
            for event in all {
                if let sighting = Sighting(event), ledger.place(of: sighting.key) == nil {
                    _ = announced(sighting, event)
                }
            }
            // A node that has given entries up as lost does not list them, even if a peer does.
            var elsewhere: [JSON] = []
            for other in testimonies.dropFirst() where hasHoles {
                elsewhere += try Finally.events(other) + other.topics.flatMap(\.events)
            }
            let unlisted = elsewhere.filter {
                $0["id"]?.text.flatMap(EventKey.init(text:)).flatMap(ledger.place) != nil
            }
            try Finally.nothingLost(unlisted + all, ledger: ledger, survives: survives)
            // What a node tells in its first moment, its witness may be too late to see.
            let unseen = all.first { event in
                guard let place = event["id"]?.text.flatMap(EventKey.init(text:)).flatMap(ledger.place(of:)) else {
                    return true
                }
                return first.witness.place[place] == nil && !ledger.traits(of: place).isAnnouncement
            }
            if !first.witness.missesHistory, unseen != nil || first.witness.shown.count > all.count {
                throw Violation(
                    "a node has what it has shown",
                    "\(all.count) listed, \(first.witness.shown.count) shown, not \(unseen.map { "\($0)" } ?? "others")"
                )
            }
            // Signals keep the effects of events that are lost.
            if !hasHoles, areExact {
                try Finally.oneBroker(events, testimonies[0], decay: Cluster.decay)
            }
            try Ancestry(events, ledger: ledger, origins: always.origins).check(decay: Cluster.decay)
        }
        try Finally.graphKept(testimonies[0].graph, ledger: ledger.graph, hadCopies: startedImages, survives: survives)
        try societyAgrees(survivors, survives)
        for (node, testimony) in zip(survivors, testimonies) {
            try doors(of: node, testimony, keepAll && !hasHoles ? events : try Finally.events(testimony))
        }
        for node in survivors {
            for session in node.sessions where session.isOpen && session.isPlain {
                try Finally.shownOnce(session, witness: node.witness, ledger: ledger)
            }
        }
        try everyClientHasAll()
        if let violation { throw violation }
    }
}
