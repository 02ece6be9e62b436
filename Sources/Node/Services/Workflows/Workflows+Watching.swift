import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Logs of agents, and clients that watch executions and logs as they happen.
extension Workflows {
    static let logTopic = "Logs."
    static let executionTopic = "Executions."
    /// The workflow under whose name agents are run that nobody made a workflow for.
    static let unnamed = "agents"
    /// The most log lines that are looked through for a page.
    private static let searchedLogs = 10_000

    enum LogLevel: String, CaseIterable, Sendable { case debug, info, warn, error }

    // MARK: - Writing

    /// Publishes a line of `{level, message, metadata}`, without the secrets in it.
    func log(
        _ body: RequestBody, _ execution: Execution?, postedTask: String? = nil, by agent: String?,
        _ tx: inout Transaction
    ) throws(NodeError) {
        if let execution { try tx.check(.write, .task, execution.terms.workflow) }
        let word = try body.text("level") ?? LogLevel.info.rawValue
        guard let level = LogLevel(rawValue: word) else {
            throw .invalid(
                field: "level",
                "expected one of \(LogLevel.allCases.map(\.rawValue).joined(separator: ", ")), found \(word.shown)")
        }
        var fields: [(key: String, value: JSONValue)] = [
            ("message", .string(LogScrubber.clean(try body.requiredText("message", limit: 65_536))))
        ]
        if let more = body["metadata"], more != .null { fields.append(("metadata", LogScrubber.clean(more))) }
        try tx.publish(
            topic: Self.logTopic + (execution?.terms.workflow ?? Self.unnamed), level.rawValue,
            source: agent ?? tx.settings.name, correlation: execution?.id, subject: postedTask, fields)
    }

    // MARK: - Reading

    /// A line as clients read it.
    private static func line(_ event: JSONValue) -> JSONValue {
        let data = event["data"]
        return .object([
            ("id", event["id"] ?? .null), ("timestamp", data?["timestamp"] ?? .null), ("level", event["type"] ?? .null),
            ("message", data?["message"] ?? .null), ("agentId", event["source"] ?? .null),
            ("executionId", event["correlation_id"] ?? .null), ("metadata", data?["metadata"] ?? .null),
        ])
    }

    func logs(_ wanted: LogPage, _ tx: borrowing Transaction) throws(NodeError) -> JSONValue {
        var topics = tx.keys(of: .workflow).map { Self.logTopic + String(decoding: $0, as: UTF8.self) }
        topics.append(Self.logTopic + Self.unnamed)
        let addresses = topics.map { JSONText.canonical($0) }
        let candidates =
            wanted.execution.map { tx.events.index.candidates(trace: JSONText.canonical($0).span.bytes) }
            ?? addresses.flatMap { tx.events.index.candidates(.bus, address: $0.span.bytes) }.sorted()
        let prefix = Array(Self.logTopic.utf8)
        let (agent, level) = (wanted.agent.map { JSONText.canonical($0) }, wanted.level.map { JSONText.canonical($0) })
        let execution = wanted.execution.map { JSONText.canonical($0) }
        let found = tx.newest(candidates, before: nil, most: Self.searchedLogs) { view, json in
            let address = json.extracting(view.address)
            return view.kind == .bus && address.byteCount > prefix.count
                && address.extracting(0..<prefix.count).isEqual(to: prefix)
                && agent.map { json.extracting(view.agent).isEqual(to: $0) } ?? true
                && level.map { json.extracting(view.typeText).isEqual(to: $0) } ?? true
                && execution.map { json.extracting(view.correlation).isEqual(to: $0) } ?? true
        }
        var page: [JSONValue] = []
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        for position in found.dropFirst(wanted.offset).prefix(wanted.limit) where !tx.meter.isOver(slice) {
            tx.meter.charge(steps: 20)
            if let event = tx.events.read(at: position, for: tx.caller, tx.meter.parse) {
                page.append(Self.line(event))
            }
        }
        return .object([("logs", .array(page)), ("total", .number(found.count))])
    }

    // MARK: - Watching

    /// The grant of a client that watches.
    static let watching: [Need] = [.all(.read, .task, ">")]

    /// What a client is told as it happens.
    enum Watch: Sendable {
        /// Frames of `/ws` about executions, agents and logs: `{type, data, timestamp}`.
        case channels
        /// Server-Sent Events with log lines.
        case logs
    }

    mutating func openLogs(_ call: Call, _ tx: inout Transaction) throws(NodeError) {
        try tx.checkOpen()
        let session = SessionID(call.id.rawValue)
        reaction.effects.append(.stream(call.id))
        tx.opened(session, .eventStream, agent: tx.caller.agent)
        watchers[session] = .logs
    }

    /// Tells those who watch what has happened.
    mutating func tellWatchers(_ tx: inout Transaction) {
        // All watchers get the same frames, so each needs the grant for all of them.
        for session in watchers.keys.sorted() {
            do throws(NodeError) {
                try tx.acting(as: tx.clients.caller(of: session)) { (tx) throws(NodeError) in
                    try tx.check(Self.watching)
                }
            } catch {
                watchers[session] = nil
                tx.clients.end(session, code: 1_008, "the grant `read task >` was taken away")
            }
        }
        guard !watchers.isEmpty else { return news = [] }
        var told = 0
        defer { news.removeFirst(told) }
        for position in news where told == 0 || !tx.meter.isExhausted {
            told += 1
            tx.meter.beginUnit()
            guard let event = tx.events.read(at: position, for: .node, tx.meter.parse) else { continue }
            let isLog = event["topic"]?.string?.hasPrefix(Self.logTopic) ?? false
            for (type, data) in isLog ? [("log", Self.line(event))] : frames(of: event, tx) {
                broadcast(type, data, at: event["data"]?["timestamp"] ?? .null)
            }
        }
    }

    private func broadcast(_ type: String, _ data: JSONValue, at time: JSONValue, _ reaction: inout Reaction) {
        let start = reaction.bytes.count
        reaction.bytes += JSONValue.object([("type", .string(type)), ("data", data), ("timestamp", time)]).encoded()
        let frame = start..<reaction.bytes.count
        var line: Range<Int>?
        if type == "log", watchers.values.contains(.logs) {
            let start = reaction.bytes.count
            reaction.bytes.append(constant: "data: ")
            reaction.bytes += data.encoded()
            EventFrame.escapeSeparators(from: start, into: &reaction.bytes)
            reaction.bytes.append(constant: "\n\n")
            line = start..<reaction.bytes.count
        }
        for (session, watch) in watchers.sorted(by: { $0.key < $1.key }) {
            switch watch {
            case .channels: reaction.effects.append(.send(session, frame))
            case .logs: if let line { reaction.effects.append(.send(session, line)) }
            }
        }
    }

    /// What an event on `Executions.…` says, for those who watch.
    private mutating func frames(of event: JSONValue, _ tx: borrowing Transaction) -> [(String, JSONValue)] {
        guard let data = event["data"], let id = data["executionId"]?.string,
            let execution = try? execution(id, for: .node, tx)
        else {
            return []
        }
        let name = JSONValue.string(execution.terms.workflow)
        switch event["type"]?.string {
        case "started":
            return [
                (
                    "workflow:started",
                    .object([("executionId", .string(id)), ("workflowName", name), ("input", execution.terms.input)])
                )
            ]
        case "step":
            let type = data["status"]?.string == "completed" ? "agent:completed" : "agent:failed"
            return [
                (
                    "agent:event",
                    .object([
                        ("type", .string(type)), ("timestamp", data["timestamp"] ?? .null),
                        ("agentId", data["agentId"] ?? .null),
                        ("executionId", .string(id)), ("data", data),
                    ])
                )
            ]
        case "ended":
            guard case .object(var members) = view(of: execution, tx) else { return [] }
            if let trace = try? trace(id, for: .node, tx) { members.append(("trace", trace.tree.json(of: id))) }
            return [(execution.status == .completed ? "workflow:completed" : "workflow:failed", .object(members))]
        default: return []
        }
    }
}

/// Which log lines a client wants.
package struct LogPage: Sendable {
    package var level: String?
    package var agent: String?
    package var execution: String?
    package var limit = 100
    package var offset = 0
}
