import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The search of the archive for the inputs that an agent may have missed while it reconnected. New inputs wait for it, so
/// that the agent gets all of them in order.
struct InputSearch: Sendable {
    /// The newest events of the task that are considered.
    static let maximumEvents = 1_000
    /// After this many failures, the agent gets only the inputs that are in memory.
    static let maximumFailures = 10

    /// When the task was sent again. Later output does not show that the agent has received an input.
    let sentAt: HybridTimestamp
    var ticket: Int
    var failures = 0
}

/// Sends the events on `hypha.tasks.<id>.input` to the agents that do these tasks over `/ws`.
extension Tasks {
    mutating func deliverInputs(_ tx: inout Transaction) {
        for position in exchange(&inputs, with: []) where tx.events.holds(position) {
            // A worker may read all tasks.
            guard let event = tx.events.read(at: position, for: .node, tx.meter.parse) else { continue }
            // Several ids map to one topic, so an event of a node names its task. A client's event has no subject.
            let named = event["subject"]?.string.map { Name(event["correlation_id"]?.string ?? $0) }
            if named == nil { tx.meter.charge(steps: 4 * deliveries.count) }
            for task in named.map({ [$0] }) ?? deliveries.keys.sorted() where deliveries[task]?.search == nil {
                send(input: event, of: task, &tx)
            }
        }
        for (ticket, task, page) in exchange(&searchedInputs, with: []) {
            guard var search = deliveries[task]?.search, search.ticket == ticket else { continue }
            if page == nil {
                search.failures += 1
                guard search.failures == InputSearch.maximumFailures else {
                    search.ticket = searchInputs(of: task, &tx)
                    deliveries[task]?.search = search
                    continue
                }
                tx.log(.warning, "task \(task.shown): cannot read the archive, so its agent may miss earlier inputs")
            }
            deliveries[task]?.search = nil
            let events = newestFirst(task, archived: page?.events ?? [], tx)
            for input in unacknowledgedInputs(among: events, of: task, at: search.sentAt, tx).inputs {
                send(input: input, of: task, &tx)
            }
        }
    }

    /// Repeats the inputs since an agent's last output or question, after its task was sent again.
    mutating func resendInputs(of task: Name, startedMs: UInt64, _ tx: inout Transaction) {
        let now = tx.cluster.uniqueStamp()
        let (held, since) = unacknowledgedInputs(among: newestFirst(task, tx), of: task, at: now, tx)
        guard tx.retention.mayFind(from: (since ?? Self.stamp(beforeMs: startedMs)).time) else {
            for input in held { send(input: input, of: task, &tx) }
            return
        }
        let search = InputSearch(sentAt: now, ticket: searchInputs(of: task, &tx))
        deliveries[task]?.search = search
    }

    private mutating func searchInputs(of task: Name, _ tx: inout Transaction) -> Int {
        let query = ArchiveQuery(Self.searchKey(of: task), before: nil, most: InputSearch.maximumEvents)
        let ticket = tx.retention.search(query)
        inputSearches[ticket] = task
        return ticket
    }

    private mutating func send(input event: JSONValue, of task: Name, _ tx: inout Transaction) {
        guard let sent = deliveries[task], tx.clients.sessions[sent.session] != nil,
            event["subject"]?.string.map({ Name($0) }) ?? sent.subject == sent.subject,
            event["topic"]?.string == Self.topic(of: task, .input), Self.isEvent(event, of: sent.incarnation) ?? true
        else { return }
        tx.clients.send("input", to: sent.session) { out in
            out.append(member: "task", canonical: task.canonical)
            out.append(key: "data")
            out += event.encoded()
        }
        try? noteDelivered(input: event, of: task, &tx)
    }

    /// The inputs after the last claim, output or question before `time`, oldest first, and the stamp of that event if it was
    /// found. `events` has the newest first.
    private func unacknowledgedInputs(
        among events: [FoundEvent], of task: Name, at time: HybridTimestamp, _ tx: borrowing Transaction
    ) -> (inputs: [JSONValue], since: HybridTimestamp?) {
        var inputs: [JSONValue] = []
        let slice = tx.meter.slice()
        for found in events where !tx.meter.isOver(slice) {
            guard let event = read(found, about: task, for: .node, tx, tx.meter.parse),
                Self.isEvent(event, of: deliveries[task]?.incarnation) ?? true
            else { continue }
            let (topic, type) = (event["topic"]?.string, event["type"]?.string)
            if topic == Self.topic(of: task, .input) {
                inputs.append(event)
            } else if found.stamp < time, topic != TaskEvent.topic || type == TaskEvent.Kind.claimed.rawValue {
                return (inputs.reversed(), found.stamp)
            }
        }
        return (inputs.reversed(), nil)
    }
}
