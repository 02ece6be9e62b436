import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Finds the events that the parts of one execution wait for, in memory and in the archive, among those that its
/// authors may read.
struct EventFinder {
    /// The allowance for clock skew: without a correlation id, another node's event may predate the execution by this
    /// much.
    static let earlyMs: UInt64 = 2_000
    /// The most events that are considered for one correlation id or topic.
    private static let maximumCandidates = 10_000

    private let id: Name
    private let since: HybridTimestamp
    /// No response precedes its execution.
    private var isForResponses = false
    /// The candidates for each correlation id, and for each topic without one. Many parts may wait for the same.
    private var correlated: [Name: [Int]] = [:]
    private var onTopic: [Name: [Int]] = [:]

    /// The events that have ended a wait of the execution.
    private var consumed: Set<UUID> = []
    private var received: ReceivedEvents?
    /// Whether `consumed` has events whose outcome is not written yet.
    private var hasTaken = false
    /// Whether the last call has found nothing because the archive has yet to respond. The execution is checked again then.
    private(set) var isPending = false

    /// The wait of a call counts events from the start of its caller.
    init(for execution: Execution, skipping received: ReceivedEvents?) {
        (id, since, self.received) = (execution.id, received?.caller.created ?? execution.created, received)
        if execution.waitCount > 1 { consumed.formUnion(execution.consumedEvents) }
    }

    /// A finder for the responses to an execution's requests, which consume nothing.
    init(forResponsesTo execution: Execution) {
        (id, since) = (execution.id, execution.created)
        isForResponses = true
    }

    /// The event that ends a wait. No other wait of the execution gets it.
    mutating func take(
        for part: Execution.Part, of execution: Execution, untilMs: UInt64, _ mandate: Mandate,
        _ archive: inout ArchivedWaits, _ held: inout HeldEvents, _ tx: borrowing Transaction
    ) -> ExecutionDecider.PartOutcome? {
        let (topic, mandate) = (part.target ?? "", mandate.narrowed(to: part, execution))
        guard
            let (event, stamp) = first(
                on: topic, correlation: part.correlation, untilMs: untilMs, mandate, &archive, held, tx)
        else { return nil }
        var mark = EventMark(id: event.eventDigest.map { Name($0.text) }, topic: topic, stamp: stamp)
        mark.isCorrelated = part.correlation != nil
        if let digest = event.eventDigest {
            consumed.insert(digest)
            hasTaken = true
        }
        held.add(mark, to: execution)
        return .event(event, mark)
    }

    /// The first unconsumed event on a topic or pattern with a correlation id, or without one the first since the
    /// execution began. Events after `untilMs` do not count. With `agent`, only those from that source do.
    mutating func first(
        on topic: Name, correlation: Name?, from agent: Name? = nil, untilMs: UInt64 = .max,
        _ mandate: Mandate, _ archive: inout ArchivedWaits, _ held: HeldEvents, _ tx: borrowing Transaction
    ) -> (event: JSONValue, stamp: HybridTimestamp)? {
        isPending = false
        guard let pattern = AddressPattern(topic.canonical) else { return nil }
        let isAnyAge = correlation != nil && !isForResponses
        let startMs = isAnyAge ? 0 : since.milliseconds - min(since.milliseconds, Self.earlyMs)
        let start = max(HybridTimestamp(time: startMs << 16, replica: ReplicaID(0)), floor(on: topic))
        let wanted = correlation?.canonical
        let (archived, isSearching) = archive.first(
            ArchivedWaits.Key(topic: topic, correlation: correlation), of: id,
            searching: wanted.map { .correlation($0) } ?? Self.searchKey(pattern),
            after: start, keepsPage: hasTaken, tx
        ) { event in
            let json = event.json
            guard event.view.kind == .bus, pattern.matches(json.span.bytes.extracting(event.view.address)),
                !consumed.contains(event.key.digest), correlation != nil || isRecent(event.stamp),
                received?.contains(
                    event.key.digest, address: json.span.bytes.extracting(event.view.address), stamp: event.stamp, held)
                    != true
            else { return false }
            return isUsable(FoundEvent(event), from: agent, mandate, tx)
        }
        isPending = isSearching
        guard !isSearching else { return nil }
        let positions = correlation.map { candidates(correlation: $0, tx) } ?? candidates(on: topic, pattern, tx)
        tx.meter.charge(steps: positions.count / 8)
        var oldest = archived.map { FoundEvent($0) }
        for position in positions {
            guard tx.retention.withAddress(at: position, { $0 == .bus && pattern.matches($1) }) == true,
                tx.events.index.key(at: position).map({ consumed.isEmpty || !consumed.contains($0.digest) }) == true
            else { continue }
            let event = FoundEvent(at: position, tx.events)
            if let oldest, oldest.stamp < event.stamp { break }
            if let received, let digest = tx.events.index.key(at: position)?.digest,
                tx.retention.withAddress(
                    at: position, { received.contains(digest, address: $1, stamp: event.stamp, held) }) == true
            {
                continue
            }
            guard tx.wallMs(of: event.stamp) <= untilMs, isUsable(event, from: agent, mandate, tx) else { continue }
            oldest = event
            break
        }
        guard let oldest, tx.wallMs(of: oldest.stamp) <= untilMs, mandate.mayRead(oldest, tx) else { return nil }
        return tx.events.read(oldest, for: mandate.actor, tx.meter.parse).map { ($0, oldest.stamp) }
    }

    private func floor(on topic: Name) -> HybridTimestamp { received?.floor(on: topic) ?? HybridTimestamp.none }

    /// Whether the authors may read an event, and it has the right source.
    private func isUsable(_ event: FoundEvent, from agent: Name?, _ mandate: Mandate, _ tx: borrowing Transaction)
        -> Bool
    {
        let hasSource = tx.events.read(event, for: mandate.actor) { json in
            agent.map { agent in
                EventView(json).map { Self.isSource(Name(canonical: json.extracting($0.agent)) ?? "", agent) } ?? false
            } ?? true
        }
        return hasSource == true && mandate.mayRead(event, tx)
    }

    /// Whether an event counts as published since the execution began.
    private func isRecent(_ stamp: HybridTimestamp) -> Bool {
        stamp.replica == since.replica ? stamp > since : stamp.milliseconds + Self.earlyMs > since.milliseconds
    }

    private static func filter(_ pattern: AddressPattern) -> Filter {
        var filter = Filter.everySEMPEvent
        (filter.kind, filter.address) = (.bus, pattern)
        return filter
    }

    private static func searchKey(_ pattern: AddressPattern) -> SearchKey {
        pattern.address.map { .address(.bus, $0) } ?? .filter(filter(pattern))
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
        let all =
            pattern.address.map { tx.events.index.candidates(.bus, address: $0.span.bytes) }
            ?? tx.events.index.positions(from: 0, wanting: [Self.filter(pattern)]).filter {
                tx.events.index.isCanonical($0)
            }
            .reversed()
        tx.meter.charge(steps: all.count / 2)
        let floor = floor(on: topic)
        // Imported events must not use up the limit.
        let usable = all.filter {
            !tx.events.index.isImported($0) && isRecent(tx.events.stamp(at: $0)) && tx.events.stamp(at: $0) > floor
        }
        let recent = Self.oldestFirst(usable.suffix(Self.maximumCandidates), tx)
        onTopic[topic] = recent
        return recent
    }

    private mutating func candidates(correlation: Name, _ tx: borrowing Transaction) -> [Int] {
        if let known = correlated[correlation] { return known }
        let wanted = correlation.canonical
        let all = tx.events.index.candidates(trace: wanted.span.bytes, most: Self.maximumCandidates)
        let found = Self.oldestFirst(all, tx).filter { position in
            tx.events.read(at: position, for: .node) { json in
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
