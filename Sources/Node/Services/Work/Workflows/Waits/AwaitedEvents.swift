import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// An event that an execution waits for, or may wait for in a later step.
struct AwaitedEvent: Hashable, Sendable {
    /// A topic or correlation id. Only its prefix is known while it depends on a step that has not ended.
    enum Text: Hashable, Sendable {
        case exactly(Name)
        case prefixed(String)
        case pattern(AddressPattern)

        /// The same text, with `*` and `>` as wildcards.
        var asTopic: Text {
            switch self {
            case .exactly(let name): name.wildcardPattern.map { .pattern($0) } ?? self
            case .prefixed(let prefix): .prefixed(String(prefix.prefix { $0 != "*" && $0 != ">" }))
            case .pattern: self
            }
        }

        func matches(_ name: Name) -> Bool {
            switch self {
            case .exactly(let wanted): return name == wanted
            case .prefixed(let prefix): return name.text.utf8.starts(with: prefix.utf8)
            case .pattern(let pattern):
                let address = name.canonical
                return pattern.matches(address.span.bytes)
            }
        }
    }

    let topic: Text
    /// Nil if any event on the topic ends the wait.
    let correlation: Text?

    /// Whether the oldest matching event will end the wait, so that later ones are not needed.
    var isDefinite: Bool {
        switch (topic, correlation) {
        case (.exactly, nil), (.exactly, .exactly), (.pattern, nil), (.pattern, .exactly): true
        default: false
        }
    }
}

/// The waits of all running executions, from which retention learns the events to pin.
///
/// Every node computes them from the replicated executions, so a node that takes an execution over has its events.
/// Executions are read only when retention asks, and only if they have changed.
struct AwaitedEvents: Sendable {
    /// How many events are pinned for a definite wait, plus one for each wait of its execution. The execution may not
    /// be allowed to read all of them.
    private static let eventsPerWait = 16

    private struct Waiter: Sendable {
        let author: Author
        let createdMs: UInt64
        let waitCount: Int
        /// The waits by their exact correlation id, or under nil.
        let waits: [Name?: [AwaitedEvent]]
        /// For each definite wait: the lowest positions that have matched it, in ascending order.
        var oldest: [AwaitedEvent: [Int]]
    }

    /// The executions to read again; nil for all.
    fileprivate var stale: Set<Name>?
    private var waiters: [Name: Waiter] = [:]
    /// The executions by the keys of their `waits`.
    private var byCorrelation: [Name?: Set<Name>] = [:]
    /// The number of waits on each topic.
    private var topics: [AwaitedEvent.Text: Int] = [:]

    mutating func note(_ change: Change) {
        switch change {
        case .everything: self = AwaitedEvents()
        case .document(.execution, let id):
            stale?.insert(id)
            if stale?.count ?? 0 > Executions.runningLimit.standard { self = AwaitedEvents() }
        case .document, .event: break
        }
    }

    mutating func forget(_ id: Name) {
        stale?.remove(id)
        update(id, nil)
    }

    fileprivate mutating func update(_ id: Name, _ execution: Execution?) {
        let old = waiters.removeValue(forKey: id)
        for (key, waits) in old?.waits ?? [:] {
            byCorrelation[key]?.remove(id)
            if byCorrelation[key]?.isEmpty == true { byCorrelation[key] = nil }
            for wait in waits { topics[wait.topic] = topics[wait.topic].flatMap { $0 > 1 ? $0 - 1 : nil } }
        }
        guard let execution, case let all = execution.awaitedEvents, !all.isEmpty else { return }
        let waits = Dictionary(grouping: all) {
            if case .exactly(let name) = $0.correlation { name } else { Name?.none }
        }
        waiters[id] = Waiter(
            author: execution.terms.author, createdMs: execution.created.milliseconds, waitCount: execution.waitCount,
            waits: waits,
            oldest: old?.oldest.filter { all.contains($0.key) } ?? [:])
        for key in waits.keys { byCorrelation[key, default: []].insert(id) }
        for wait in all { topics[wait.topic, default: 0] += 1 }
    }

    fileprivate func includes(topic: RawSpan) -> Bool {
        !topics.isEmpty && Name(canonical: topic).map { name in topics.keys.contains { $0.matches(name) } } == true
    }

    fileprivate mutating func executions(
        awaiting topic: Name, correlation: Name?, at position: Int, _ tx: borrowing Transaction
    ) -> [(id: Name, owner: Owner)] {
        let timeMs = tx.events.stamp(at: position).milliseconds
        var (found, authors) = ([(id: Name, owner: Owner)](), Set<Author>())
        for key in correlation == nil ? [nil] : [correlation, nil] {
            for id in byCorrelation[key]?.sorted() ?? [] {
                guard let author = waiters[id]?.author, !authors.contains(author),
                    let createdMs = waiters[id]?.createdMs
                else { continue }
                for wait in waiters[id]?.waits[key] ?? [] where wait.topic.matches(topic) {
                    let counts =
                        wait.correlation.map { correlation.map($0.matches) ?? false }
                        ?? (timeMs + EventFinder.earlyMs > createdMs)
                    guard counts, !wait.isDefinite || isAmongOldest(position, for: wait, of: id, tx) else { continue }
                    found.append((id, author.owner))
                    authors.insert(author)
                    break
                }
            }
        }
        return found
    }

    /// Records a match of a definite wait, and returns whether its event is one of those to pin.
    private mutating func isAmongOldest(
        _ position: Int, for wait: AwaitedEvent, of id: Name, _ tx: borrowing Transaction
    ) -> Bool {
        let known = waiters[id]?.oldest[wait]?.filter { $0 != position && tx.events.holds($0) } ?? []
        let oldest = Array((known + [position]).sorted().prefix(Self.eventsPerWait + (waiters[id]?.waitCount ?? 0)))
        waiters[id]?.oldest[wait] = oldest
        return oldest.contains(position)
    }

    fileprivate func author(of id: Name) -> Author? { waiters[id]?.author }
}

extension Waits {
    /// Whether some execution may wait for events on a topic, which is given as canonical text.
    package mutating func mayAwait(topic: RawSpan, _ executions: inout Executions, _ tx: borrowing Transaction) -> Bool
    {
        for id in awaited.stale?.sorted() ?? tx.keys(of: .execution) {
            let isOver = executions.index.all[id]?.status.isFinal == true && awaited.stale == nil
            awaited.update(id, isOver ? nil : try? executions.findUnlessMoved(id, tx))
        }
        awaited.stale = []
        return awaited.includes(topic: topic)
    }

    /// For each author, one execution that needs a bus event to end a wait, now or in a later step.
    package mutating func executions(
        awaiting event: EventView, _ json: RawSpan, at position: Int, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) -> [(id: Name, owner: Owner)] {
        guard mayAwait(topic: json.extracting(event.address), &executions, tx),
            let topic = Name(canonical: json.extracting(event.address))
        else { return [] }
        let correlation = Name(canonical: json.extracting(event.correlation))
        return awaited.executions(awaiting: topic, correlation: correlation, at: position, tx)
    }

    /// Whether the backlog of an execution may hold up the publishers of a filter's events, by the current grants of
    /// the caller who started it.
    package func mayRefuse(_ filter: Filter, for id: Name, _ executions: inout Executions, _ tx: borrowing Transaction)
        -> Bool
    {
        guard let author = awaited.author(of: id) ?? (try? executions.execution(id, for: .node, tx))?.terms.author,
            let caller = try? executions.authors.caller(author, tx)
        else { return false }
        return tx.retention.mayRefuse(filter, for: caller)
    }
}
