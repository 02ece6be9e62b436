import CRDT
import Engine
import JSON
import ServiceKit

/// The tasks that wait for an agent at their coordinator, in one queue for each `Workers.Need`.
///
/// Nearly every task may have a queue of its own, for example because of its reward. So the first task of each queue is
/// also listed, in order, under a `Trait` of the agents that may do it. An agent with capacity walks only the lists of
/// its own traits, and only as far as the first task that it can take.
struct TaskQueues: Sendable {
    enum Trait: Hashable, Sendable {
        case name(Name)
        case skill(Name)
        case any
    }

    /// A place in a walk over the first tasks of queues. It is valid until the queues change.
    struct Cursor: Comparable, Sendable {
        fileprivate let head: Box<Head>
        /// Nil if the walk covers only this queue.
        fileprivate var place: (trait: Trait, index: Int)?

        var need: Workers.Need { head.value.need }
        var ticket: TaskTicket { head.value.ticket }

        static func < (a: Self, b: Self) -> Bool { a.ticket < b.ticket }
        static func == (a: Self, b: Self) -> Bool { a.ticket == b.ticket }
    }

    fileprivate typealias Head = (need: Workers.Need, ticket: TaskTicket)

    private struct Queue: Sendable {
        /// Every agent that fits has one of these.
        let traits: [Trait]
        var count = 0
        /// It may also have tickets that have left `waiting`, but never at the top.
        var tickets = Heap<TaskTicket>()
    }

    private(set) var waiting = ShardedDictionary<(need: Workers.Need, ticket: TaskTicket, sinceMs: UInt64)>()
    private var queues: [Workers.Need: Queue] = [:]
    /// Sorted by ticket. The boxes keep an insertion cheap.
    private var heads: [Trait: [Box<Head>]] = [:]

    var isEmpty: Bool { queues.isEmpty }

    func first(for need: Workers.Need) -> Cursor? { queues[need]?.tickets.min.map { Cursor(head: Box((need, $0))) } }
    func first(under trait: Trait) -> Cursor? { cursor(under: trait, at: 0) }
    func next(after last: Cursor) -> Cursor? { last.place.flatMap { cursor(under: $0.trait, at: $0.index + 1) } }

    private func cursor(under trait: Trait, at index: Int) -> Cursor? {
        guard let list = heads[trait], index < list.count else { return nil }
        return Cursor(head: list[index], place: (trait, index))
    }

    /// Adds a task that is in no queue. Returns whether no other task has the same need.
    mutating func insert(_ ticket: TaskTicket, for need: Workers.Need, nowMs: UInt64) -> Bool {
        waiting[ticket.task] = (need, ticket, nowMs)
        var queue = queues.removeValue(forKey: need) ?? Queue(traits: traits(of: need))
        let before = queue.tickets.min
        queue.count += 1
        queue.tickets.insert(ticket)
        store(queue, for: need, replacing: before)
        return before == nil
    }

    /// Removes a task. Returns its need if no other task has that.
    mutating func remove(_ task: Name) -> Workers.Need? {
        guard let (need, _, _) = waiting.removeValue(forKey: task), var queue = queues.removeValue(forKey: need) else {
            return nil
        }
        func isGone(_ ticket: TaskTicket) -> Bool {
            waiting[ticket.task].map { $0.ticket != ticket || $0.need != need } ?? true
        }
        let before = queue.tickets.min
        queue.count -= 1
        if queue.tickets.count > 2 * queue.count + 64 { queue.tickets.removeAll(where: isGone) }
        while let top = queue.tickets.min, isGone(top) { queue.tickets.removeMin() }
        store(queue, for: need, replacing: before)
        return queue.count == 0 ? need : nil
    }

    /// Puts a queue back, and lists its first task in place of the earlier one.
    private mutating func store(_ queue: Queue, for need: Workers.Need, replacing before: TaskTicket?) {
        if queue.count > 0 { queues[need] = queue }
        let first = queue.tickets.min
        guard first != before else { return }
        let head = first.map { Box<Head>((need, $0)) }
        for trait in queue.traits {
            var list = heads.removeValue(forKey: trait) ?? []
            if let before { list.remove(at: list.partitionPoint { $0.value.ticket >= before }) }
            if let head { list.insert(head, at: list.partitionPoint { $0.value.ticket > head.value.ticket }) }
            if !list.isEmpty { heads[trait] = list }
        }
    }

    /// Of several skills, the one with the fewest queues is chosen, because the others may be those of many agents.
    private func traits(of need: Workers.Need) -> [Trait] {
        guard need.agents.isEmpty else {
            return need.agents.map { .name($0) } + (need.prompts.isEmpty ? [] : [.skill(AgentDirectory.gatewaySkill)])
        }
        let all = need.skills.map { Trait.skill($0) }
        return [all.min { heads[$0]?.count ?? 0 < heads[$1]?.count ?? 0 } ?? .any]
    }
}
