import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Finds the events that the parts of one execution wait for, as far as its authors may see them.
struct EventFinder {
    /// Without a correlation id, an event counts if it is older than the execution by no more than this, as clocks differ.
    static let earlyMs: UInt64 = 2_000
    /// The most events that are considered for one correlation id or topic.
    private static let maximumCandidates = 10_000

    private let since: HybridTimestamp
    private let mandate: Mandate
    /// The candidates for each correlation id, and for each topic without one. Many parts may wait for the same.
    private var correlated: [Name: [Name: [Int]]] = [:]
    private var onTopic: [Name: [Int]] = [:]

    /// `since` is the creation of the execution.
    init(since: HybridTimestamp, _ mandate: Mandate) { (self.since, self.mandate) = (since, mandate) }

    /// The first event on a topic with a correlation id, or without one the first since the execution began.
    /// Events after `untilMs` do not count, and with `agent` only those from that source do.
    mutating func first(
        on topic: Name, correlation: Name?, from agent: Name? = nil, untilMs: UInt64 = .max,
        _ tx: borrowing Transaction
    ) -> JSONValue? {
        let address = topic.canonical
        let positions =
            correlation.map { candidates(correlation: $0, tx)[topic] ?? [] } ?? candidates(on: topic, tx)
        for position in positions where tx.wallMs(of: tx.events.stamp(at: position)) <= untilMs {
            let event = tx.events.read(at: position, for: mandate.starter) { json -> JSONValue? in
                guard let view = EventView(json), view.kind == .bus, json.extracting(view.address).isEqual(to: address),
                    agent.map({ Self.isSource(Name(canonical: json.extracting(view.agent)) ?? "", $0) })
                        ?? true
                else { return nil }
                return tx.meter.parse(json)
            }
            if let event, mandate.mayRead(position, tx) { return event }
        }
        return nil
    }

    /// Whether a source is an agent. Some SDKs give each process the agent's name, a hyphen and 8 hexadecimal digits.
    private static func isSource(_ source: Name, _ agent: Name) -> Bool {
        func isProcess(_ name: Name, of agent: Name) -> Bool {
            name.text.dropping(prefix: "\(agent)-").map { $0.utf8.count == 8 && $0.allSatisfy(\.isHexDigit) } ?? false
        }
        return source == agent || isProcess(source, of: agent) || isProcess(agent, of: source)
    }

    private static func oldestFirst(_ positions: [Int], _ tx: borrowing Transaction) -> [Int] {
        positions.map { (tx.events.stamp(at: $0), $0) }.sorted { $0.0 < $1.0 }.map(\.1)
    }

    private mutating func candidates(on topic: Name, _ tx: borrowing Transaction) -> [Int] {
        if let known = onTopic[topic] { return known }
        let all = tx.events.index.candidates(.bus, address: topic.canonical.span.bytes)
        tx.meter.charge(steps: all.count / 2)
        let recent = Self.oldestFirst(
            all.filter { tx.events.stamp(at: $0).milliseconds + Self.earlyMs > since.milliseconds }.suffix(
                Self.maximumCandidates),
            tx)
        onTopic[topic] = recent
        return recent
    }

    /// The events with a correlation id, by topic.
    private mutating func candidates(correlation: Name, _ tx: borrowing Transaction) -> [Name: [Int]] {
        if let known = correlated[correlation] { return known }
        let wanted = correlation.canonical
        var found: [Name: [Int]] = [:]
        let all = tx.events.index.candidates(trace: wanted.span.bytes, most: Self.maximumCandidates)
        for position in Self.oldestFirst(all, tx) {
            let topic = tx.events.read(at: position, for: mandate.starter) { json -> Name? in
                guard let view = EventView(json), json.extracting(view.correlation).isEqual(to: wanted) else {
                    return nil
                }
                return Name(canonical: json.extracting(view.address))
            }
            if let topic { found[topic, default: []].append(position) }
        }
        correlated[correlation] = found
        return found
    }
}
