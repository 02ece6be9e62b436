import CRDT
import Engine
import Gossip
import JSON
import Kit

/// What is said about a task while an agent does it: events on `tasks.<id>.output` and `tasks.<id>.input`. And clients that wait
/// for a task.
extension Tasks {
    /// Where an agent says something about its task, and where it is told something.
    package enum Direction: String, Sendable { case output, input }

    /// What a request waits for.
    enum Awaited: Hashable, Sendable {
        /// The task's end, or a question of its agent.
        case answer(String)
        /// Whatever happens to the task next.
        case news(String)
    }

    /// Characters that cannot stand in a topic's segment become `_`; events have the exact id as their `correlation_id`.
    private static func segment(of task: String) -> String {
        let bytes = task.utf8.map { (0x21...0x7e).contains($0) && !".*>".utf8.contains($0) ? $0 : UInt8(ascii: "_") }
        return String(decoding: bytes, as: UTF8.self)
    }

    /// The topic on which something is said about a task.
    package static func topic(of task: String, _ direction: Direction) -> String {
        "tasks.\(segment(of: task)).\(direction.rawValue)"
    }

    // MARK: - Questions

    /// Notes what the agent of a task wants to know, until somebody tells it; nil once it goes on.
    package static func noteQuestion(
        _ question: JSONValue?, of task: String, attempt: Int? = nil, _ tx: inout Transaction
    ) throws(NodeError) {
        let (name, field) = (DocumentKind.task.name(task), TaskState.questionField)
        if let question, let attempt {
            let value = JSONValue.object([("question", question), ("attempt", .number(attempt))])
            try tx.put(name, [.set(field: field, value: value.encoded())])
        } else if tx.documents.value(of: field, in: name) != nil {
            try tx.put(name, [.unset(field: field)])
        }
    }

    /// Tells the agent of a task something, for example what it has asked.
    mutating func tell(
        _ task: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let (state, body) = (try state(of: task, tx), try RequestBody(bytes))
        guard !state.status.isFinal else {
            throw .conflict("task \(task.shown) is \(state.status.rawValue); nobody works on it any more")
        }
        let told: [(key: String, value: JSONValue)]
        if let text = body["text"] {
            told = [("text", text)]
        } else if let data = body["data"] {
            told = [("data", data)]
        } else {
            throw .invalid(field: "text", "required, what to tell the agent; or data, any JSON")
        }
        let by = try tx.caller.agent(or: try body.text("agent_id"), "agent_id") ?? tx.settings.name
        try tx.publish(
            topic: Self.topic(of: task, .input), "answer", source: by, correlation: task, subject: task,
            [("taskId", .string(task))] + told)
        try Self.noteQuestion(nil, of: task, &tx)
        reaction.reply(call.id, Self.view(of: try self.state(of: task, tx), tx))
    }

    // MARK: - Waiting

    /// Answers with a task, at once or when it is over or its agent asks something.
    mutating func show(
        _ task: String, waitMs: Int, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        let state = try state(of: task, tx)
        guard waitMs > 0, !state.needsAttention else { return reaction.reply(call.id, Self.view(of: state, tx)) }
        try waits.add(call.id, for: .answer(task), until: tx.now.advanced(milliseconds: UInt64(waitMs)))
    }

    /// Answers with what has happened to a task since `cursor`, or waits for the next that does.
    mutating func showEvents(
        of task: String, after cursor: String?, waitMs: Int, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        _ = try state(of: task, tx)
        var covered = VersionVector()
        if let cursor {
            do throws(DecodeError) {
                covered = tx.cluster.log.known(of: try CompactVector(text: Array(cursor.utf8).span.bytes))
            } catch {
                throw .badQuery("cursor", "expected the cursor of an earlier answer, unchanged (\(error))")
            }
        }
        let page = page(of: task, after: covered, for: tx.caller, tx)
        guard page.events.isEmpty, page.next == nil, waitMs > 0 else {
            return try reply(call.id, task, page, &tx)
        }
        try waits.add(call.id, for: .news(task), until: tx.now.advanced(milliseconds: UInt64(waitMs)))
        covered.merge(tx.events.vector)
        cursors[call.id] = covered
    }

    /// Events about a task in the order of their stamps, and the cursor after them if more follow. Pages are short,
    /// about 2 MiB of text, because adapters parse them on the loop.
    private typealias Page = (events: [[UInt8]], next: VersionVector?)

    /// The positions of the events that may be about a task, in the order of the log.
    private func candidates(_ task: String, _ tx: borrowing Transaction) -> [Int] {
        let (id, input) = (JSONText.canonical(task), JSONText.canonical(Self.topic(of: task, .input)))
        let all =
            tx.events.index.candidates(trace: id.span.bytes) + tx.events.index.candidates(.bus, address: input.span.bytes)
        tx.meter.charge(steps: all.count)
        return Set(all).sorted()
    }

    /// The grant for a task includes its topics, unless the reader is denied them.
    private static func reader(_ caller: Caller) -> Caller {
        let patterns = [topic, "tasks.*.*"].compactMap { AddressPattern(Array($0.utf8)) }
        return caller.granted(patterns.map { Grant(.read, .topic, $0) })
    }

    /// Lends the JSON of an event if it is on one of the task's own topics and about that task. Other events may have the
    /// same correlation id, and anybody may publish those.
    private func read<Result>(
        _ position: Int, about task: String, for reader: Caller, _ tx: borrowing Transaction,
        _ body: (RawSpan) -> Result?
    ) -> Result? {
        tx.events.read(at: position, for: reader) { json in
            guard let view = EventView(json), view.kind == .bus else { return nil }
            let topic = JSONText.text(canonical: json.extracting(view.address))
            let isInput = topic == Self.topic(of: task, .input)
            guard isInput || topic == Self.topic || topic == Self.topic(of: task, .output),
                view.correlation.isEmpty
                    ? isInput : json.extracting(view.correlation).isEqual(to: JSONText.canonical(task))
            else { return nil }
            return body(json)
        }
    }

    private func page(of task: String, after covered: VersionVector, for caller: Caller, _ tx: borrowing Transaction)
        -> Page
    {
        let (reader, positions) = (Self.reader(caller), candidates(task, tx))
        var (events, cursor) = ([(stamp: HybridTimestamp, json: [UInt8])](), covered)
        let slice = tx.meter.slice()
        var next: VersionVector?
        for position in positions where tx.events.holds(position) {
            let entry = tx.events.name(ofEntryAt: position)
            guard entry.sequence > covered[entry.log] else { continue }
            guard !tx.meter.isOver(slice) else {
                next = cursor
                break
            }
            // The entries of one log have rising positions, so the cursor skips none.
            cursor.advance(entry.log, to: entry.sequence)
            guard let json = read(position, about: task, for: reader, tx, { $0.array }) else { continue }
            tx.meter.charge(steps: Meter.steps(toParse: json.span.bytes))
            events.append((tx.events.stamp(at: position), json))
        }
        return (events.sorted { $0.stamp < $1.stamp }.map(\.json), next)
    }

    /// The output of a task's agent since it was given the task, as one text; nil if there is none, or if it is not all text.
    ///
    /// - Throws: 422 if there is too much of it.
    package func said(about task: String, _ tx: borrowing Transaction) throws(NodeError) -> JSONValue? {
        let positions = candidates(task, tx).filter { tx.events.holds($0) }
        var texts: [String] = []
        for (position, _) in positions.map({ ($0, tx.events.stamp(at: $0)) }).sorted(by: { $0.1 > $1.1 }) {
            try tx.meter.require(for: "joining the task's output to a result (send `result` instead)")
            guard let event = read(position, about: task, for: Self.reader(tx.caller), tx, tx.meter.parse)
            else { continue }
            if event["topic"]?.string == Self.topic, event["type"]?.string == "TaskClaimed" { break }
            guard event["topic"]?.string == Self.topic(of: task, .output), event["type"]?.string == "chunk" else {
                continue
            }
            guard let text = event["data"]?["text"]?.string else { return nil }
            texts.append(text)
        }
        return texts.isEmpty ? nil : .string(texts.reversed().joined())
    }

    private mutating func reply(
        _ request: RequestID, _ task: String, _ page: Page, _ tx: inout Transaction
    ) throws(NodeError) {
        let view = Self.view(of: try state(of: task, tx), tx).encoded()
        var cursor: [UInt8] = []
        if let next = page.next { CompactVector(next).encode(into: &cursor) } else { cursor = tx.readingText() }
        reaction.reply(request) { out in
            var object = JSONObjectWriter(&out)
            object.add("task", json: view, into: &out)
            object.add(
                "events",
                json: [UInt8(ascii: "[")] + page.events.joined(separator: [UInt8(ascii: ",")]) + [UInt8(ascii: "]")],
                into: &out)
            object.add("cursor", String(decoding: cursor, as: UTF8.self), into: &out)
            object.add("more", page.next != nil, into: &out)
            object.close(into: &out)
        }
    }

    /// Notes an event if somebody waits for news of its task.
    mutating func noteNews(_ event: AppliedEvent, _ tx: borrowing Transaction) {
        let task: String? = tx.events.read(at: event.position, for: .node) { json in
            guard event.view.correlation.isEmpty else {
                return JSONText.text(canonical: json.extracting(event.view.correlation))
            }
            let parts = (JSONText.text(canonical: json.extracting(event.view.address)) ?? "").split(separator: ".")
            return parts.count == 3 && parts[0] == "tasks" && parts[2] == "input" ? String(parts[1]) : nil
        }
        guard let task, waits.awaits(.news(task)),
            read(event.position, about: task, for: .node, tx, { _ in true }) != nil
        else { return }
        news.insert(task)
    }

    /// Answers the requests for whose tasks something has happened, and those whose time is up.
    mutating func answerWaits(_ tx: inout Transaction) {
        for task in exchange(&news, with: []) { waits.hurry(all: .news(task), tx.now) }
        while let (id, awaited) = waits.nextLate(tx.now, tx.meter) {
            do throws(NodeError) {
                switch awaited {
                case .answer(let task): reaction.reply(id, Self.view(of: try state(of: task, tx), tx))
                case .news(let task):
                    let cursor = cursors.removeValue(forKey: id) ?? VersionVector()
                    try reply(
                        id, task, page(of: task, after: cursor, for: tx.caller(of: id), tx), &tx)
                }
                tx.complete(id, isWritten: false)
            } catch {
                tx.refuseDeferred(id, error)
            }
        }
    }
}
