import CRDT
import Deciding
import Engine
import Gossip
import JSON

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
        _ question: JSONValue?, of task: String, attempt: Int? = nil, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        let (name, field) = (DocumentKind.task.name(task), TaskState.questionField)
        if let question, let attempt {
            let value = JSONValue.object([("question", question), ("attempt", .number(attempt))])
            try engine.put(name, [.set(field: field, value: value.encoded())], &reaction)
        } else if engine.documents.value(of: field, in: name) != nil {
            try engine.put(name, [.unset(field: field)], &reaction)
        }
    }

    /// Tells the agent of a task something, for example what it has asked.
    mutating func tell(
        _ task: String, _ call: Call, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        let (state, body) = (try state(of: task, engine), try RequestBody(bytes))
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
        let by = try call.caller.agent(or: try body.text("agent_id"), "agent_id") ?? engine.settings.name
        try engine.publish(
            topic: Self.topic(of: task, .input), "answer", source: by, correlation: task,
            [("taskId", .string(task))] + told, &reaction)
        try Self.noteQuestion(nil, of: task, &engine, &reaction)
        reaction.reply(call.id, Self.view(of: try self.state(of: task, engine), engine))
    }

    // MARK: - Waiting

    /// Answers with a task, at once or when it is over or its agent asks something.
    mutating func show(
        _ task: String, waitMs: Int, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let state = try state(of: task, engine)
        guard waitMs > 0, !state.needsAttention else { return reaction.reply(call.id, Self.view(of: state, engine)) }
        try waits.add(call.id, for: .answer(task), until: reaction.now.advanced(milliseconds: UInt64(waitMs)))
    }

    /// Answers with what has happened to a task since `cursor`, or waits for the next that does.
    mutating func showEvents(
        of task: String, after cursor: String?, waitMs: Int, _ call: Call, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        _ = try state(of: task, engine)
        var covered = VersionVector()
        if let cursor {
            do throws(DecodeError) {
                covered = engine.cluster.log.known(of: try CompactVector(text: Array(cursor.utf8).span.bytes))
            } catch {
                throw .badQuery("cursor", "expected the cursor of an earlier answer, unchanged (\(error))")
            }
        }
        let found = positions(of: task, engine).filter { position in
            let entry = engine.name(ofEntryAt: position)
            return entry.sequence > covered[entry.log]
        }
        guard found.isEmpty, waitMs > 0 else {
            return try reply(call.id, task, Array(found), &engine, &reaction)
        }
        try waits.add(call.id, for: .news(task), until: reaction.now.advanced(milliseconds: UInt64(waitMs)))
    }

    private func positions(of task: String, _ engine: borrowing Engine) -> Set<Int> {
        let (id, input) = (JSONText.canonical(task), JSONText.canonical(Self.topic(of: task, .input)))
        let candidates =
            engine.index.candidates(trace: id.span.bytes) + engine.index.candidates(.bus, address: input.span.bytes)
        return Set(candidates).filter { concerns(task, $0, engine) }
    }

    private func events(at positions: some Sequence<Int>, _ engine: borrowing Engine) -> [JSONValue] {
        let ordered = positions.map { ($0, engine.cluster.log.stamp(at: $0)) }.sorted { $0.1 < $1.1 }
        return ordered.compactMap { position, _ in engine.readEvent(at: position, for: .node, engine.meter.parse) }
    }

    /// What the agent of a task has said since it was given it, as one text; nil if that is nothing, or more than texts.
    package func said(about task: String, _ engine: borrowing Engine) -> JSONValue? {
        var texts: [String] = []
        for event in events(at: positions(of: task, engine), engine) {
            switch event["type"]?.string {
            case "TaskClaimed": texts = []
            case "chunk":
                guard let text = event["data"]?["text"]?.string else { return nil }
                texts.append(text)
            default: break
            }
        }
        return texts.isEmpty ? nil : .string(texts.joined())
    }

    /// Whether an event says something about a task: what becomes of it, its output, or what its agent is told.
    private func concerns(_ task: String, _ position: Int, _ engine: borrowing Engine) -> Bool {
        guard engine.cluster.log.holds(position), engine.index.isCanonical(position) else { return false }
        let (id, input) = (JSONText.canonical(task), JSONText.canonical(Self.topic(of: task, .input)))
        return engine.readEvent(at: position, for: .node) { json in
            guard let view = EventView(json), view.kind == .bus else { return false }
            return json.extracting(view.correlation).isEqual(to: id)
                || view.correlation.isEmpty && json.extracting(view.address).isEqual(to: input)
        } ?? false
    }

    private mutating func reply(
        _ request: RequestID, _ task: String, _ positions: [Int], _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let state = try state(of: task, engine)
        reaction.reply(
            request,
            .object([
                ("task", Self.view(of: state, engine)), ("events", .array(events(at: positions, engine))),
                ("cursor", .string(String(decoding: engine.readingText(), as: UTF8.self))),
            ]))
    }

    /// Notes an event if somebody waits for news of its task.
    mutating func noteNews(_ event: AppliedEvent, _ engine: borrowing Engine) {
        let task: String? = engine.readEvent(at: event.position, for: .node) { json in
            guard event.view.correlation.isEmpty else {
                return JSONText.text(canonical: json.extracting(event.view.correlation))
            }
            let parts = (JSONText.text(canonical: json.extracting(event.view.address)) ?? "").split(separator: ".")
            return parts.count == 3 && parts[0] == "tasks" && parts[2] == "input" ? String(parts[1]) : nil
        }
        if let task, waits.awaits(.news(task)) { news[task, default: []].insert(event.position) }
    }

    /// Answers the requests for whose tasks something has happened, and those whose time is up.
    mutating func answerWaits(_ engine: inout Engine, _ reaction: inout Reaction) {
        let news = self.news.sorted { $0.key.utf8.lexicographicallyPrecedes($1.key.utf8) }
        self.news = [:]
        for (task, positions) in news {
            let found = positions.filter { concerns(task, $0, engine) }
            guard !found.isEmpty else { continue }
            for id in waits.take(.news(task)) {
                finish(id, &engine, &reaction) { (tasks, engine, reaction) throws(NodeError) in
                    try tasks.reply(id, task, Array(found), &engine, &reaction)
                }
            }
        }
        for (id, awaited) in waits.takeLate(reaction.now) {
            finish(id, &engine, &reaction) { (tasks, engine, reaction) throws(NodeError) in
                switch awaited {
                case .answer(let task): reaction.reply(id, Self.view(of: try tasks.state(of: task, engine), engine))
                case .news(let task): try tasks.reply(id, task, [], &engine, &reaction)
                }
            }
        }
    }

    /// Answers the requests that wait for the end of a task, or for a question, once there is one.
    mutating func answerWaits(for task: String, _ engine: inout Engine, _ reaction: inout Reaction) {
        for id in waits.take(.answer(task)) {
            finish(id, &engine, &reaction) { (tasks, engine, reaction) throws(NodeError) in
                reaction.reply(id, Self.view(of: try tasks.state(of: task, engine), engine))
            }
        }
    }

    private mutating func finish(
        _ id: RequestID, _ engine: inout Engine, _ reaction: inout Reaction,
        _ answer: (inout Tasks, inout Engine, inout Reaction) throws(NodeError) -> Void
    ) {
        do throws(NodeError) {
            try answer(&self, &engine, &reaction)
            engine.complete(id, isWritten: false, &reaction)
        } catch {
            engine.refuseDeferred(id, error, &reaction)
        }
    }
}
