import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Logs of agents, and clients that watch executions and logs as they happen.
extension Workflows {
    package static let logTopic = "hypha.logs."
    static let executionTopic = "hypha.executions."
    /// The workflow under whose name agents are run that nobody made a workflow for.
    package static let unnamed: Name = "agents"

    // MARK: - Writing

    /// Publishes a line without the secrets in it.
    func log(
        _ line: LogLine, _ execution: Execution?, postedTask: Name? = nil, by agent: Name?, _ tx: inout Transaction
    ) throws(NodeError) {
        if let execution { try tx.check(.write, .task, execution.terms.workflow) }
        var fields: [(key: String, value: JSONValue)] = [("message", .string(LogScrubber.clean(line.message)))]
        if let more = line.metadata { fields.append(("metadata", LogScrubber.clean(more))) }
        try tx.publish(
            topic: Self.logTopic + (execution?.terms.workflow ?? Self.unnamed).text, line.level.rawValue,
            source: agent ?? Name(tx.settings.name), correlation: execution?.id, subject: postedTask,
            JSONValue.object(fields))
    }

    /// The same for a line that names its execution, if any.
    package mutating func log(
        _ line: LogLine, inExecution id: Name?, by agent: Name?, _ tx: inout Transaction
    ) throws(NodeError) {
        let known = try id.map { id throws(NodeError) in try execution(id, for: tx.caller, tx) }
        try log(line, known, by: agent, &tx)
    }

    // MARK: - Watching

    /// The grant of a client that watches.
    package static let watching: [Need] = [.all(.read, .task, ">")]

    /// What a client is told as it happens.
    enum Watch: Sendable {
        /// Frames of `/ws` about executions, agents and logs: `{type, data, timestamp}`.
        case channels
        /// Server-Sent Events with log lines.
        case logs
    }

    package mutating func openLogs(_ tx: inout Transaction) throws(NodeError) -> Response<EventStream> {
        if let request = tx.call.request {
            let agent = tx.caller.agent
            watchers[try tx.clients.openStream(request, agent: agent)] = .logs
        }
        return .sent
    }

    /// Tells those who watch what has happened.
    mutating func tellWatchers(_ tx: inout Transaction) {
        // All watchers get the same frames, so each needs the grant for all of them.
        for session in watchers.keys.sorted() {
            do throws(NodeError) {
                try tx.acting(as: tx.clients.caller(of: session)) { tx in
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
            for (type, data) in isLog ? [("log", LoggedLine(event).json)] : frames(of: event, tx) {
                broadcast(type, data, at: event["timestamp"] ?? .null, &tx)
            }
        }
    }

    private func broadcast(_ type: String, _ data: JSONValue, at time: JSONValue, _ tx: inout Transaction) {
        let message: JSONValue = ["type": .string(type), "data": data, "timestamp": time]
        let frame = tx.clients.frame { out, _ in message.write(into: &out) }
        var line: Connections.Frame?
        if type == "log", watchers.values.contains(.logs) {
            line = tx.clients.frame { out, _ in
                let start = out.count
                out.append(constant: "data: ")
                data.write(into: &out)
                EventFrame.escapeSeparators(from: start, into: &out)
                out.append(constant: "\n\n")
            }
        }
        for (session, watch) in watchers.sorted(by: { $0.key < $1.key }) {
            if let frame = watch == .channels ? frame : line { tx.clients.send(frame, to: session) }
        }
    }

    /// What an event on `hypha.executions.…` says, for those who watch.
    private mutating func frames(of event: JSONValue, _ tx: borrowing Transaction) -> [(String, JSONValue)] {
        guard let data = event["data"], let id = data["executionId"]?.string,
            let execution = try? execution(Name(id), for: .node, tx)
        else {
            return []
        }
        let name = JSONValue.name(execution.terms.workflow)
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
                        ("type", .string(type)), ("timestamp", event["timestamp"] ?? .null),
                        ("agentId", data["agentId"] ?? .null),
                        ("executionId", .string(id)), ("data", data),
                    ])
                )
            ]
        case "ended":
            guard case .object(var members) = view(of: execution, tx).json else { return [] }
            if let trace = try? trace(Name(id), for: .node, tx) { members.append(("trace", trace.json)) }
            return [(execution.status == .completed ? "workflow:completed" : "workflow:failed", .object(members))]
        default: return []
        }
    }
}

/// A published log line, as clients read it.
package struct LoggedLine: JSONView {
    private let event: JSONValue

    package init(_ event: JSONValue) { self.event = event }

    package static let schemaName: String? = "LogLine"
    package static let fields: [JSONField<Self>] = [
        .computed("id", { $0.event["id"]?.string ?? "" }, .text),
        .computed(
            "timestamp", { $0.event["timestamp"]?.string ?? "" },
            .text(bytes: 0...Int.max, format: "date-time")),
        .computed("level", { $0.event["type"]?.string ?? "" }, .text),
        .computed("message", { $0.event["data"]?["message"]?.string ?? "" }, .text),
        .computed("agentId", { $0.event["source"]?.string ?? "" }, .text),
        .computed("executionId", { $0.event["correlation_id"]?.string }, .optional(.text)),
        .computed("metadata", { $0.event["data"]?["metadata"] ?? .null }, .json),
    ]
}

/// A line of an agent's log.
package struct LogLine: JSONRecord {
    package enum Level: String, CaseIterable, Sendable { case debug, info, warn, error }

    var level = Level.info
    var message = ""
    var metadata: JSONValue?

    package static let fields: [JSONField<Self>] = [
        .required("message", \.message, .text(bytes: 1...65_536), "Secrets in it are removed."),
        .field("level", \.level, .choice), .ifSet("metadata", \.metadata, .json),
    ]

    package init() {}
}
