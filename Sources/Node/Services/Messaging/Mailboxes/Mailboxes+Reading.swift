import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Reading messages without taking them.
extension Mailboxes {
    /// The maximum number of agents listed in the statistics.
    private static let maximumBusiest = 1_000
    static let maximumTakenBytes = 8 << 20

    /// The messages that an agent can take now, in delivery order.
    mutating func waiting(_ query: MailboxQuery, _ tx: borrowing Transaction) throws(NodeError) -> [Mailbox.Entry] {
        let agent = try Self.key(of: query.agent)
        return inOrder(index.waiting(for: agent, tx), of: agent, query.type, tx)
    }

    mutating func peek(_ peek: Peek, _ tx: borrowing Transaction) throws(NodeError) -> Response<Messages> {
        let rest = try waiting(peek.query, tx).drop { entry in
            guard let last = peek.page.cursor else { return false }
            return (last.priority, tx.events.stamp(at: entry.position)) <= (entry.priority, last.stamp)
        }
        return try peek.page.response(of: Array(rest), tx.meter) {
            Peek.Position(priority: $0.priority, stamp: tx.events.stamp(at: $0.position))
        } element: {
            tx.events.read(at: $0.position, for: tx.caller) { Encoded(bytes: $0.array) }
        }
    }

    /// The newest messages, or the first ones after `after`, in the order of their timestamps.
    func history(_ query: HistoryQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<Messages> {
        let run = query.run?.canonical
        let name = try query.agent.map(Self.key).map(Mailbox.Entry.hash)
        var bound = query.page.cursor
        if bound == nil, let text = query.after { bound = try Self.stamp(of: text, tx) }
        let (history, isBackward) = (index.history(tx), query.after == nil)
        var found = EventPage()
        for offset in 0..<history.count where found.events.count < query.page.lookahead {
            let entry = history[isBackward ? history.endIndex - 1 - offset : history.startIndex + offset]
            guard name == nil || name == entry.sender || name == entry.receiver,
                tx.events.holds(entry.position), tx.events.index.isCanonical(entry.position)
            else { continue }
            let stamp = tx.events.stamp(at: entry.position)
            if let bound, isBackward ? stamp >= bound : stamp <= bound { continue }
            try tx.meter.require(for: "searching these messages")
            if let run, tx.events.readHistory(at: entry.position, for: .node, { Self.isOf(run, $0) }) != true {
                continue
            }
            if tx.events.isReadable(entry.position, for: tx.caller) {
                found.events.append(FoundEvent(at: entry.position, tx.events))
            }
        }
        if let times = index.evictedTimes(tx) { found = try Self.complete(found, of: query, from: bound, times, tx) }
        return try query.page.response(copying: found, tx, isReversed: isBackward)
    }

    /// Adds the archived messages within `times` to a page of the history that starts at `bound`.
    private static func complete(
        _ held: EventPage, of query: HistoryQuery, from bound: HybridTimestamp?, _ times: ClosedRange<UInt64>,
        _ tx: borrowing Transaction
    ) throws(NodeError) -> EventPage {
        let oldest = HybridTimestamp(time: times.lowerBound, replica: ReplicaID(0))
        let newest = HybridTimestamp(time: times.upperBound, replica: ReplicaID(.max))
        let (most, run, agent) = (query.page.lookahead, query.run?.canonical, query.agent?.canonical)
        var filter = Filter.everySEMPEvent
        filter.kind = .message
        let search: ArchiveQuery
        if query.after == nil {
            guard held.events.count < most || held.events[most - 1].stamp <= newest else { return held }
            search = ArchiveQuery(.filter(filter), before: min(bound ?? newest, newest), most: most)
        } else {
            guard bound ?? oldest < newest else { return held }
            search = ArchiveQuery(.filter(filter), after: max(bound ?? oldest, oldest), most: most)
        }
        var page = try tx.complete(held, with: search) { view, json in
            let isParty = agent.map {
                json.extracting(view.agent).isEqual(to: $0) || json.extracting(view.address).isEqual(to: $0)
            }
            return isParty != false && run.map { isOf($0, json) } != false
        }
        page.events.removeAll { $0.stamp < oldest }
        if page.next ?? oldest < oldest { page.next = nil }
        return page
    }

    /// The `run_id` of a stored message.
    package static func run(ofMessage json: RawSpan) -> Name? {
        guard let value = (try? MessageFields(json))?[.runID], value.kind == .string else { return nil }
        return Name(canonical: json.extracting(value.inner))
    }

    /// Whether a message's `run_id` equals `run`, which is canonical JSON text.
    private static func isOf(_ run: [UInt8], _ json: RawSpan) -> Bool {
        guard let value = (try? MessageFields(json))?[.runID], value.kind == .string else { return false }
        return json.extracting(value.inner).isEqual(to: run)
    }

    /// Resolves a message id, a stamp or a time to a stamp.
    private static func stamp(of text: String, _ tx: borrowing Transaction) throws(NodeError) -> HybridTimestamp {
        if let id = UUID(text) {
            if let position = tx.events.uses(of: id).first(where: { tx.events.index.kind(at: $0) == .message }) {
                return try tx.listedStamp(of: id, at: position)
            }
            guard let message = try tx.archived(withID: id).first(where: { $0.view.kind == .message }) else {
                throw .badQuery(
                    "after", "no message \(text) is stored at this node; use its stamp or timestamp instead")
            }
            return message.stamp
        }
        guard let stamp = HybridTimestamp(stampOrTime: text, tx.documents.leads) else {
            throw .badQuery("after", "expected a message's id, stamp or timestamp, found \"\(text.shown)\"")
        }
        return stamp
    }

    /// The messages with a correlation id, in the order of their timestamps.
    static func conversation(
        _ correlation: Name, _ page: Page<HybridTimestamp>, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Messages> {
        let found = try tx.search(.correlation(correlation.canonical), before: page.cursor, most: page.lookahead) {
            view, _ in
            view.kind == .message
        }
        return try page.response(copying: found, tx, isReversed: true)
    }

    mutating func statistics(_ tx: borrowing Transaction) -> MessageCounts {
        index.refresh(tx)
        let agents = index.busiest(Self.maximumBusiest).compactMap {
            key, sent, received -> (Name, MessageCounts.Traffic)? in
            let key = key.bytes
            guard tx.caller.may(.read, .agent, key.span.bytes), let agent = Name(canonical: key.span.bytes) else {
                return nil
            }
            return (agent, MessageCounts.Traffic(sent: sent, received: received))
        }
        // A type is part of its messages, so it is shown only to a caller that may read all agents.
        let seesAll = tx.caller.grants?.allows(.read, .agent, all: .everything) ?? true
        let types = seesAll ? index.byType.values.sorted { ($1.count, $0.name) < ($0.count, $1.name) } : []
        tx.meter.charge(steps: types.count)
        return MessageCounts(
            total: index.byType.values.reduce(0) { $0 + $1.count },
            byType: types.prefix(Self.maximumBusiest).map { ($0.name, $0.count) },
            byAgent: agents,
            mailboxes: index.openCount, waiting: index.countWaiting(tx), dropped: index.droppedCount)
    }

    /// Reads the messages that the caller may see, each with its `attempt`, up to the size limit of a response.
    ///
    /// Unlike a `Page`, the result is not cut short when the request exceeds its CPU budget: the messages are marked as
    /// taken, so any that were omitted would be lost.
    static func messages(_ entries: [(position: Int, attempt: UInt64?)], _ tx: borrowing Transaction) -> Messages {
        var (messages, bytes) = (Messages(), 0)
        for (position, attempt) in entries where bytes < Self.maximumTakenBytes {
            guard var json = tx.events.read(at: position, for: tx.caller, { $0.array }) else { continue }
            if let attempt { json.insert(contentsOf: ",\"attempt\":\(attempt)".utf8, at: json.count - 1) }
            messages.append(Encoded(bytes: json))
            bytes += json.count
        }
        return messages
    }
}
