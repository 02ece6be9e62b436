import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Reading messages without taking them.
extension Mailboxes {
    /// The maximum number of agents listed in the statistics.
    private static let maximumBusiest = 1_000

    /// The positions of the messages that an agent can take now, in delivery order.
    mutating func peek(_ query: MailboxQuery, _ tx: borrowing Transaction) throws(NodeError) -> [Int] {
        Self.inOrder(index.waiting(for: try Self.key(of: query.agent), tx), query.type, tx).map(\.position)
    }

    /// The newest messages, or the first ones after `since`, in the order of their stamps.
    func history(_ query: HistoryQuery, _ tx: borrowing Transaction) throws(NodeError) -> [Int] {
        let run = query.run?.canonical
        let name = try query.agent.map(Self.key).map(Mailbox.Entry.hash)
        let since = try query.since.map { text throws(NodeError) in try Self.stamp(of: text, tx) }
        let history = index.history(tx)
        var found: [Int] = []
        for offset in 0..<history.count where found.count < query.limit {
            // Without `since`, the search begins with the newest message.
            let entry = history[since == nil ? history.endIndex - 1 - offset : history.startIndex + offset]
            guard name == nil || name == entry.sender || name == entry.receiver,
                tx.events.holds(entry.position), tx.events.index.isCanonical(entry.position)
            else { continue }
            if let since, tx.events.stamp(at: entry.position) <= since { continue }
            try tx.meter.require(for: "searching these messages")
            if let run, tx.events.read(at: entry.position, for: .node, { Self.isOf(run, $0) }) != true { continue }
            if tx.events.isReadable(entry.position, for: tx.caller) { found.append(entry.position) }
        }
        if since == nil { found.reverse() }
        return found
    }

    /// Whether a message belongs to a run, given as canonical text.
    private static func isOf(_ run: [UInt8], _ json: RawSpan) -> Bool {
        guard let value = (try? MessageFields(json))?[.runID], value.kind == .string else { return false }
        return json.extracting(value.inner).isEqual(to: run)
    }

    /// Resolves a message id, a stamp or a time to a stamp.
    private static func stamp(of text: String, _ tx: borrowing Transaction) throws(NodeError) -> HybridTimestamp {
        if let id = UUID(text) {
            guard let position = tx.events.position(of: id),
                tx.events.index.kind(at: position) == .message
            else { throw .badQuery("since", "no message \(text) is stored here; use its stamp or timestamp instead") }
            return tx.events.stamp(at: position)
        }
        guard let stamp = HybridTimestamp(stampOrTime: text, tx.documents.leads) else {
            throw .badQuery("since", "expected a message's id, stamp or timestamp, found \"\(text.shown)\"")
        }
        return stamp
    }

    /// The messages with a correlation id, in the order of their stamps.
    static func conversation(_ correlation: Name, limit: Int, _ tx: borrowing Transaction) -> [Int] {
        let text = correlation.canonical
        return tx.events.page(tx.events.index.candidates(trace: text.span.bytes), before: nil, most: limit) {
            view, json in
            view.kind == .message && json.extracting(view.correlation).isEqual(to: text)
        }.positions.reversed()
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
        return MessageCounts(
            byType: zip(MessageType.allCases, index.byType).filter { $1 > 0 }.map { ("\($0.word)", $1) },
            byAgent: agents,
            mailboxes: index.openCount, waiting: index.countWaiting(tx), dropped: index.droppedCount)
    }

    /// The messages that the caller may read, up to the size limit of a response.
    ///
    /// Unlike `Response.list`, this is not truncated by the meter, because a take would lose the rest.
    static func messages(_ positions: some Sequence<Int>, _ tx: borrowing Transaction) -> Response<Messages> {
        var (messages, bytes) = (Messages(), 0)
        for position in positions where bytes < Paging.maximumBytes {
            guard let json = tx.events.read(at: position, for: tx.caller, { $0.array }) else { continue }
            messages.append(Encoded(bytes: json))
            bytes += json.count
        }
        return .ok(messages)
    }
}
