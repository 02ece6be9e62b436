import CRDT
import Engine
import Gossip
import JSON

/// Reading messages without taking them.
extension Mailboxes {
    /// The most agents that the statistics name.
    private static let maximumBusiest = 1_000

    /// The messages that an agent may take now, of one type or of all.
    mutating func peek(_ agent: String, type: String?, _ engine: borrowing Engine) throws(NodeError) -> [Int] {
        let (agent, type) = (try Self.agent(agent), try Self.type(type))
        return Self.inOrder(index.waiting(for: agent, engine), type, engine).map(\.position)
    }

    /// The newest messages, or the first ones after `since`, in the order of their stamps.
    func history(
        agent: String?, run: String?, since: String?, limit: Int, _ engine: borrowing Engine
    ) throws(NodeError) -> ArraySlice<Int> {
        let run = run.map { JSONText.canonical($0) }
        let name = try agent.map { agent throws(NodeError) in
            let text = try Self.agent(agent)
            return XXH64.hash(text.span.bytes)
        }
        let since = try since.map { text throws(NodeError) in try Self.stamp(of: text, engine) }
        let history = index.history(engine)
        var found: [Int] = []
        for offset in 0..<history.count where found.count < limit {
            // Without `since`, the search begins with the newest message.
            let entry = history[since == nil ? history.endIndex - 1 - offset : history.startIndex + offset]
            guard name == nil || name == entry.sender || name == entry.receiver,
                engine.cluster.log.holds(entry.position), engine.index.isCanonical(entry.position)
            else { continue }
            if let since, engine.cluster.log.stamp(at: entry.position) <= since { continue }
            try engine.meter.require(for: "searching these messages")
            if let run, engine.readEvent(at: entry.position, for: .node, { Self.isOf(run, $0) }) != true { continue }
            if engine.isReadable(entry.position, for: engine.caller) { found.append(entry.position) }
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
    private static func stamp(of text: String, _ engine: borrowing Engine) throws(NodeError) -> HybridTimestamp {
        if let id = UUID(text) {
            guard let position = engine.index.newest(id, log: engine.cluster.log),
                engine.index.kind(at: position) == .message
            else { throw .badQuery("since", "no message \(text) is stored here; use its stamp or timestamp instead") }
            return engine.cluster.log.stamp(at: position)
        }
        guard let stamp = HybridTimestamp(stampOrTime: text, engine.documents.leads) else {
            throw .badQuery("since", "expected a message's id, stamp or timestamp, found \"\(text.shown)\"")
        }
        return stamp
    }

    /// The messages with a correlation id, in the order of their stamps.
    static func conversation(_ correlation: String, limit: Int, _ engine: borrowing Engine) -> [Int] {
        let text = JSONText.canonical(correlation)
        return engine.newest(engine.index.candidates(trace: text.span.bytes), before: nil, most: limit) { view, json in
            view.kind == .message && json.extracting(view.correlation).isEqual(to: text)
        }.reversed()
    }

    /// How many messages there were, and how many wait.
    mutating func statistics(_ engine: borrowing Engine) -> JSONValue {
        index.refresh(engine)
        let types = MessageType.allCases.filter { index.byType[Int($0.rawValue)] > 0 }
        let agents = index.busiest(Self.maximumBusiest).filter { agent, _, _ in
            engine.caller.may(.read, .agent, agent.span.bytes)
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
            ("waiting", .number(index.countWaiting(engine))), ("dropped", .number(index.droppedCount)),
        ])
    }

    /// Appends an array of messages, as many as an answer may hold.
    static func append(
        _ positions: some Sequence<Int>, for reader: Caller, _ engine: borrowing Engine, into out: inout [UInt8]
    ) {
        let start = out.count
        out.append(UInt8(ascii: "["))
        for position in positions {
            guard out.count - start < Reaction.maximumListBytes else { break }
            engine.readEvent(at: position, for: reader) { json in
                if out.count > start + 1 { out.append(UInt8(ascii: ",")) }
                return out.append(copying: json)
            }
        }
        out.append(UInt8(ascii: "]"))
    }
}
