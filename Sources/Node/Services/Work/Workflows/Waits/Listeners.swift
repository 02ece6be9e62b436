import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The executions that wait for events, by topic or pattern.
struct Listeners: Sendable {
    private var topics: [Name: Set<Name>] = [:]
    /// The keys of `topics` that have wildcards.
    private var patterns: [Name: AddressPattern] = [:]
    private var byExecution: [Name: [Name]] = [:]

    var isEmpty: Bool { topics.isEmpty }

    func contains(_ key: Name) -> Bool { byExecution[key] != nil }

    mutating func add(_ key: Name, on topic: Name) {
        guard topics[topic, default: []].insert(key).inserted else { return }
        byExecution[key, default: []].append(topic)
        patterns[topic] = topic.wildcardPattern
    }

    mutating func remove(_ key: Name) {
        for topic in byExecution.removeValue(forKey: key) ?? [] {
            topics[topic]?.remove(key)
            if topics[topic]?.isEmpty == true { (topics[topic], patterns[topic]) = (nil, nil) }
        }
    }

    func executions(on topic: Name) -> Set<Name> {
        patterns.keys(matching: topic).reduce(topics[topic] ?? []) { $0.union(topics[$1] ?? []) }
    }
}

/// The waits for events that have timed out. An event that was posted in time may still arrive from another node.
struct ExpiredWaits: Sendable {
    private var listeners = Listeners()
    /// The latest deadline, so that a new event takes one comparison.
    private var latestMs: UInt64 = 0

    var isEmpty: Bool { listeners.isEmpty }

    /// Replaces the waits of an execution.
    mutating func note(_ key: Name, _ waits: [(part: Execution.Part, untilMs: UInt64)]) {
        listeners.remove(key)
        for (part, untilMs) in waits {
            listeners.add(key, on: part.target ?? "")
            latestMs = max(latestMs, untilMs)
        }
    }

    /// The executions for which an event of this time may have been in time.
    func executions(on topic: Name, atMs: UInt64) -> Set<Name> {
        atMs <= latestMs ? listeners.executions(on: topic) : []
    }
}
