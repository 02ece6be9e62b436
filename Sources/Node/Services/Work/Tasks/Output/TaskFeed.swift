import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Reads the events of a task, including its input and output.
enum TaskFeed {
    enum Direction: String, Sendable { case output, input }

    static func topic(of task: Name, _ direction: Direction) -> String {
        "\(TaskEvent.topic).\(task.topicSegment).\(direction.rawValue)"
    }

    static func key(topic: String) -> WaitKey { .condition("task input", Name(topic)) }

    /// The positions of the events that may be about a task, in the order of the log.
    private static func candidates(_ task: Name, _ tx: borrowing Transaction) -> [Int] {
        let (id, input) = (task.canonical, JSONText.canonical(Self.topic(of: task, .input)))
        let all =
            tx.events.index.candidates(trace: id.span.bytes)
            + tx.events.index.candidates(.bus, address: input.span.bytes)
        tx.meter.charge(steps: all.count)
        return Set(all).sorted()
    }

    /// A caller who may read a task may read all of its events, unless it is denied their topics.
    private static func reader(_ caller: Caller) -> Caller {
        let patterns = [TaskEvent.topic, TaskEvent.topic + ".*.*"].compactMap { AddressPattern(Array($0.utf8)) }
        return caller.granted(patterns.map { Grant(.read, .topic, $0) } + [Grant(.read, .task, .everything)])
    }

    /// Lends the JSON of an event if it is on one of the task's own topics and about that task. Other events may have
    /// the same correlation id, and any client may publish those.
    static func read<Result>(
        _ event: FoundEvent, about task: Name, for reader: Caller, asHistory: Bool = false, _ tx: borrowing Transaction,
        _ body: (RawSpan) -> Result?
    ) -> Result? {
        func ifAboutTask(_ json: RawSpan) -> Result? {
            guard let view = EventView(json), view.kind == .bus else { return nil }
            let topic = JSONText.text(canonical: json.extracting(view.address))
            let isInput = topic == Self.topic(of: task, .input)
            guard isInput || topic == TaskEvent.topic || topic == Self.topic(of: task, .output),
                view.correlation.isEmpty
                    ? isInput : json.extracting(view.correlation).isEqual(to: task.canonical)
            else { return nil }
            return body(json)
        }
        return asHistory
            ? tx.events.readHistory(event, for: reader, ifAboutTask) : tx.events.read(event, for: reader, ifAboutTask)
    }

    /// Whether an event about a task belongs to an incarnation; nil for a client's event, which names none.
    static func isEvent(_ event: JSONValue, of incarnation: WorkIncarnation?) -> Bool? {
        guard event["subject"]?.string != nil || event["topic"]?.string == TaskEvent.topic else { return nil }
        return event["data"]?["incarnation"]?.string == incarnation?.text
    }

    /// Events about a task in the order of their stamps, and the cursor after them if more follow. Pages are short,
    /// about 2 MiB of text, because adapters parse them on the loop.
    static func page(
        of state: TaskState, after covered: VersionVector, _ tx: borrowing Transaction
    ) throws(NodeError) -> (events: [[UInt8]], next: VersionVector?) {
        let (task, reader, start) = (state.id, Self.reader(tx.caller), Self.stamp(beforeMs: state.createdMs))
        var archived = ArchivePage()
        if tx.mayHaveArchived(from: start.time), tx.events.hasEvicted(after: covered) {
            var query = ArchiveQuery(Self.searchKey(of: task), after: start, most: 1_000)
            query.seen = covered
            archived = try tx.archived(query)
        }
        var (events, cursor) = ([[UInt8]](), covered)
        let all = newestFirst(task, archived: archived.events, after: covered, tx)
        let slice = tx.meter.slice()
        for event in all.reversed() {
            guard !tx.meter.isOver(slice), event.stamp <= archived.next ?? event.stamp else { return (events, cursor) }
            // The entries of one log have rising stamps, so the cursor skips none.
            let entry = tx.events.name(of: event)
            cursor.advance(entry.log, to: entry.sequence)
            // Until the task has ended, its agent would take an imported input for a new one.
            guard let json = read(event, about: task, for: reader, asHistory: state.status.isFinal, tx, { $0.array })
            else { continue }
            tx.meter.charge(steps: Meter.steps(toParse: json.span.bytes))
            if state.incarnation != nil, let parsed = tx.meter.parse(json.span.bytes) {
                guard Self.isEvent(parsed, of: state.incarnation) ?? (event.stamp > state.created) else { continue }
            }
            events.append(json)
        }
        return (events, archived.next == nil ? nil : cursor)
    }

    /// The events that may be about a task, from memory and from a page of the archive, newest first.
    static func newestFirst(
        _ task: Name, archived: [ArchivedEvent] = [], after covered: VersionVector = VersionVector(),
        _ tx: borrowing Transaction
    ) -> [FoundEvent] {
        let held = candidates(task, tx).filter { position in
            guard tx.events.holds(position) else { return false }
            let entry = tx.events.name(ofEntryAt: position)
            return entry.sequence > covered[entry.log]
        }.map { FoundEvent(at: $0, tx.events) }
        let known = Set(archived.isEmpty ? [] : held.map(\.stamp))
        return (held + archived.map { FoundEvent($0) }.filter { !known.contains($0.stamp) }).sorted {
            $0.stamp > $1.stamp
        }
    }

    /// Finds the events that `candidates` finds in memory.
    static func searchKey(of task: Name) -> SearchKey {
        .any([.correlation(task.canonical), .address(.bus, JSONText.canonical(topic(of: task, .input)))])
    }

    /// A stamp before all events since a wall time, which may be that of another node's clock.
    static func stamp(beforeMs ms: UInt64) -> HybridTimestamp {
        HybridTimestamp(time: (ms - min(ms, 60_000)) << 16, replica: ReplicaID(0))
    }

    /// Like `newestFirst`, with the archived events that may be from a time on. It throws to wait for the disk.
    private static func events(of task: Name, sinceMs: UInt64, _ tx: borrowing Transaction) throws(NodeError)
        -> [FoundEvent]
    {
        let start = Self.stamp(beforeMs: sinceMs)
        guard tx.mayHaveArchived(from: start.time) else { return newestFirst(task, tx) }
        let page = try tx.archived(ArchiveQuery(.correlation(task.canonical), after: start, most: 1 << 16))
        guard page.next == nil else {
            throw NodeError(.tooLarge, "the output of task \(task.shown) is too long to join; send `result`")
        }
        return newestFirst(task, archived: page.events, tx)
    }

    /// The `OutputSelection` of an attempt as one text; nil if there is none, or if it is not all text.
    ///
    /// - Throws: 422 if there is too much of it, and 409 if another node has published a part of it.
    static func joinedOutput(of state: TaskState, _ attempt: TaskAttempt, _ tx: borrowing Transaction) throws(NodeError)
        -> JSONValue?
    {
        var texts: [String] = []
        let (task, line) = (state.id, state.record.line)
        var selection = OutputSelection(line, state.record.attempts, completing: attempt.token)
        for found in try events(of: task, sinceMs: min(attempt.startedMs, line.commits.first?.atMs ?? .max), tx) {
            try tx.meter.require(for: "joining the task's output to a result (send `result` instead)")
            guard let event = read(found, about: task, for: Self.reader(tx.caller), tx, tx.meter.parse),
                event["topic"]?.string == Self.topic(of: task, .output), event["type"]?.string == "chunk",
                let data = event["data"], let token = try? FencingToken(json: data["token"] ?? .null),
                token != attempt.token || event["source"]?.string.map({ Name($0) }) == attempt.agent
            else { continue }
            let origin = OutputOrigin(
                step: data["step"]?.string.map { Name($0) }, tryNumber: data["try"]?.wholeNumber ?? 1)
            guard selection.includes(chunkFrom: origin, under: token) else { continue }
            guard let text = data["text"]?.string else { return nil }
            // Another node may have died with later pieces in its buffer.
            guard found.stamp.replica == tx.cluster.myLog else {
                throw .conflict(
                    "the coordinator of task \(task.shown) has changed, so its output may be incomplete; send `result`")
            }
            texts.append(text)
        }
        return texts.isEmpty ? nil : .string(texts.reversed().joined())
    }
}
