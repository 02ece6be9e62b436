import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Reading messages without taking them.
extension Mailboxes {
    /// The most agents that the statistics name.
    private static let maximumBusiest = 1_000

    /// The messages that an agent may take now, of one type or of all.
    mutating func peek(_ agent: String, type: String?, _ tx: borrowing Transaction) throws(NodeError) -> [Int] {
        let (agent, type) = (try Self.agent(agent), try Self.type(type))
        return Self.inOrder(index.waiting(for: agent, tx), type, tx).map(\.position)
    }

    /// The newest messages, or the first ones after `since`, in the order of their stamps.
    func history(
        agent: String?, run: String?, since: String?, limit: Int, _ tx: borrowing Transaction
    ) throws(NodeError) -> ArraySlice<Int> {
        let run = run.map { JSONText.canonical($0) }
        let name = try agent.map { agent throws(NodeError) in
            let text = try Self.agent(agent)
            return XXH64.hash(text.span.bytes)
        }
        let since = try since.map { text throws(NodeError) in try Self.stamp(of: text, tx) }
        let history = index.history(tx)
        var found: [Int] = []
        for offset in 0..<history.count where found.count < limit {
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
        return found[...]
    }

    /// Whether a message belongs to a run, given as canonical text.
    private static func isOf(_ run: [UInt8], _ json: RawSpan) -> Bool {
        guard let value = (try? MessageFields(json))?[.runID], value.kind == .string else { return false }
        return json.extracting(value.inner).isEqual(to: run)
    }

    /// The stamp that a message's id, a stamp or a time names.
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
    static func conversation(_ correlation: String, limit: Int, _ tx: borrowing Transaction) -> [Int] {
        let text = JSONText.canonical(correlation)
        return tx.newest(tx.events.index.candidates(trace: text.span.bytes), before: nil, most: limit) { view, json in
            view.kind == .message && json.extracting(view.correlation).isEqual(to: text)
        }.reversed()
    }

    /// How many messages there were, and how many wait.
    mutating func statistics(_ tx: borrowing Transaction) -> JSONValue {
        index.refresh(tx)
        let types = MessageType.allCases.filter { index.byType[Int($0.rawValue)] > 0 }
        let agents = index.busiest(Self.maximumBusiest).filter { agent, _, _ in
            tx.caller.may(.read, .agent, agent.span.bytes)
        }.map { agent, sent, received in
            (
                key: JSONText.text(canonical: agent.span.bytes) ?? "",
                value: JSONValue.object([("sent", .number(sent)), ("received", .number(received))])
            )
        }
        return .object([
            ("messages", .number(index.byType.reduce(0, +))),
            ("by_type", .object(types.map { ("\($0.word)", .number(index.byType[Int($0.rawValue)])) })),
            ("by_agent", .object(agents)), ("mailboxes", .number(index.openCount)),
            ("waiting", .number(index.countWaiting(tx))), ("dropped", .number(index.droppedCount)),
        ])
    }

    /// Appends an array of messages, as many as an answer may hold.
    static func append(
        _ positions: some Sequence<Int>, for reader: Caller, _ tx: borrowing Transaction, into out: inout [UInt8]
    ) {
        let start = out.count
        out.append(UInt8(ascii: "["))
        for position in positions {
            guard out.count - start < Paging.maximumBytes else { break }
            tx.events.read(at: position, for: reader) { json in
                if out.count > start + 1 { out.append(UInt8(ascii: ",")) }
                return out.append(copying: json)
            }
        }
        out.append(UInt8(ascii: "]"))
    }
}
