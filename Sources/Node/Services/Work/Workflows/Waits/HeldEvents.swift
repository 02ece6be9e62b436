import CRDT
import Engine
import JSON
import ServiceKit

/// The events that have ended the waits of calls, and are not in their callers' journals yet.
///
/// One event ends one wait of a function, although each wait is an execution of its own. A wait skips the events that its
/// siblings hold. Two coordinators may still take the same one, so the journal has the last word: it accepts an event
/// once, and the other wait then continues (`Waits.returnEvents`).
struct HeldEvents: Sendable {
    private struct Key: Hashable, Sendable { let task: Name, event: Name }

    private var holders: [Key: [Name: CallLink]] = [:]
    private var keys: [Name: [Key]] = [:]

    /// By the id of the child.
    func holders(of event: Name, for task: Name) -> [Name: CallLink] { holders[Key(task: task, event: event)] ?? [:] }

    func hasAny(_ child: Name) -> Bool { keys[child] != nil }

    mutating func add(_ mark: EventMark, to child: Execution) {
        guard let link = child.parent, let call = link.call, let event = mark.id else { return }
        let key = Key(task: link.task, event: event)
        if holders[key, default: [:]].updateValue(call, forKey: child.id) == nil {
            keys[child.id, default: []].append(key)
        }
    }

    mutating func release(_ child: Name) {
        for key in keys.removeValue(forKey: child) ?? [] {
            holders[key]?[child] = nil
            if holders[key]?.isEmpty == true { holders[key] = nil }
        }
    }
}

/// The events that the wait of a call must skip, because its function has received them or is about to.
struct ReceivedEvents {
    let caller: CallingTask
    private let task: Name, child: Name
    private let beforeRestart: Set<UInt64>
    private let floors: [(mark: EventMark, pattern: AddressPattern?)]

    init(by caller: CallingTask, task: Name, child: Name) {
        (self.caller, self.task, self.child) = (caller, task, child)
        let marks = caller.line.restartEntry?.events ?? []
        beforeRestart = Set(marks.flatMap(\.fingerprints) + marks.compactMap(\.id).map(EventMark.fingerprint))
        floors = marks.filter(\.isFloor).map { ($0, $0.topic.flatMap { AddressPattern($0.canonical) }) }
    }

    /// The stamp at which a search on a topic or pattern can begin.
    func floor(on topic: Name) -> HybridTimestamp? {
        floors.filter { $0.mark.topic ?? topic == topic }.map(\.mark.stamp).max()
    }

    func contains(_ digest: UUID, address: RawSpan, stamp: HybridTimestamp, _ held: HeldEvents) -> Bool {
        for (mark, pattern) in floors where stamp <= mark.stamp {
            if pattern?.matches(address) != false { return true }
        }
        let id = Name(digest.text)
        return caller.line.consumed.contains(id) || beforeRestart.contains(EventMark.fingerprint(of: id))
            || held.holders(of: id, for: task).contains { $0.key != child && caller.awaits($0.key, $0.value) }
    }
}

extension Execution {
    /// For a call: the events that have ended its waits.
    var eventMarks: [(part: String, mark: EventMark)] {
        guard terms.call != nil else { return [] }
        return results.keys.sorted().compactMap { part in result(part)?.event.map { (part, $0) } }
    }
}
