import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Finds the events that the parts of one execution wait for, among those that its authors may read.
struct EventFinder {
    /// The allowance for clock skew: without a correlation id, another node's event may predate the execution by this
    /// much.
    static let earlyMs: UInt64 = 2_000
    /// The most events that are considered for one correlation id or topic.
    private static let maximumCandidates = 10_000

    private let since: HybridTimestamp
    private let mandate: Mandate
    /// The candidates for each correlation id, and for each topic without one. Many parts may wait for the same.
    private var correlated: [Name: [Int]] = [:]
    private var onTopic: [Name: [Int]] = [:]

    /// The events that have ended a wait of the execution.
    private var consumed: Set<UUID> = []

    init(since: HybridTimestamp, _ mandate: Mandate) { (self.since, self.mandate) = (since, mandate) }

    /// The waits in the calls of `caller` count as waits of that execution.
    init(for execution: Execution, calledBy caller: Execution?, _ mandate: Mandate) {
        self.init(since: (caller ?? execution).created, mandate)
        consumed = caller?.calls.consumedEvents ?? []
        if execution.waitCount > 1 { consumed.formUnion(execution.consumedEvents) }
    }

    /// The event that ends a wait. No other wait of the execution gets it.
    mutating func take(for part: Execution.Part, untilMs: UInt64 = .max, _ tx: borrowing Transaction) -> JSONValue? {
        let event = first(on: part.target ?? "", correlation: part.correlation, untilMs: untilMs, tx)
        if let id = event?["id"]?.string.flatMap({ UUID($0) }) { consumed.insert(id) }
        return event
    }

    /// The first unconsumed event on a topic or pattern with a correlation id, or without one the first since the
    /// execution began. Events after `untilMs` do not count, and with `agent` only those from that source do.
    mutating func first(
        on topic: Name, correlation: Name?, from agent: Name? = nil, untilMs: UInt64 = .max,
        _ tx: borrowing Transaction
    ) -> JSONValue? {
        guard let pattern = AddressPattern(topic.canonical) else { return nil }
        let positions = correlation.map { candidates(correlation: $0, tx) } ?? candidates(on: topic, pattern, tx)
        tx.meter.charge(steps: positions.count / 8)
        for position in positions {
            guard tx.retention.withAddress(at: position, { $0 == .bus && pattern.matches($1) }) == true,
                tx.events.index.id(at: position).map(consumed.contains) == false,
                tx.wallMs(of: tx.events.stamp(at: position)) <= untilMs
            else { continue }
            let event = tx.events.read(at: position, for: mandate.starter) { json -> JSONValue? in
                guard let view = EventView(json),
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

    private mutating func candidates(on topic: Name, _ pattern: AddressPattern, _ tx: borrowing Transaction) -> [Int] {
        if let known = onTopic[topic] { return known }
        var filter = Filter.everySEMPEvent
        (filter.kind, filter.address) = (.bus, pattern)
        let all =
            pattern.address.map { tx.events.index.candidates(.bus, address: $0.span.bytes) }
            ?? tx.events.index.positions(from: 0, wanting: [filter]).filter { tx.events.index.isCanonical($0) }
            .reversed()
        tx.meter.charge(steps: all.count / 2)
        let recent = Self.oldestFirst(
            all.filter {
                let stamp = tx.events.stamp(at: $0)
                return stamp.replica == since.replica
                    ? stamp > since : stamp.milliseconds + Self.earlyMs > since.milliseconds
            }.suffix(
                Self.maximumCandidates),
            tx)
        onTopic[topic] = recent
        return recent
    }

    private mutating func candidates(correlation: Name, _ tx: borrowing Transaction) -> [Int] {
        if let known = correlated[correlation] { return known }
        let wanted = correlation.canonical
        let all = tx.events.index.candidates(trace: wanted.span.bytes, most: Self.maximumCandidates)
        let found = Self.oldestFirst(all, tx).filter { position in
            tx.events.read(at: position, for: mandate.starter) { json in
                EventView(json).map { json.extracting($0.correlation).isEqual(to: wanted) }
            } == true
        }
        correlated[correlation] = found
        return found
    }
}

extension Name {
    /// The topic as a pattern; nil if it has no wildcards.
    var wildcardPattern: AddressPattern? { AddressPattern(canonical).flatMap { $0.address == nil ? $0 : nil } }
}

extension [Name: AddressPattern] {
    func keys(matching topic: Name) -> [Name] {
        guard !isEmpty else { return [] }
        let address = topic.canonical
        return filter { $0.value.matches(address.span.bytes) }.keys.sorted()
    }
}
