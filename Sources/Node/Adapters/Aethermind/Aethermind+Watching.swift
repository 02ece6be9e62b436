import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Work

/// Pushes executions and logs to dashboards.
extension Aethermind {
    enum Watch: Equatable, Sendable {
        /// WebSocket messages `{type, data, timestamp}` whose type is one of these channels. `*` matches every type.
        case channels(Set<String>)
        /// Server-Sent Events with log lines.
        case logs
    }

    /// Messages are not filtered per watcher, so every watcher needs the grant to read all tasks.
    static let watching: [Need] = [.all(.read, .task, ">")]

    private static let channels = [
        "*", "log", "agent:event", "workflow:started", "workflow:completed", "workflow:failed",
    ]

    private struct Channels: JSONRecord {
        var names: [String] = []
        static let fields: [JSONField<Self>] = [
            .required("channels", \.names, .list(of: .oneOf(channels), count: 0...64))
        ]
    }

    package static let commands: [Command<Self>] = [
        // The server sends this command for each client of the adapter's WebSocket.
        Command("channels", reply: .acknowledgement("channels"), needs: watching, audit: .exempt(.connection)) {
            (service: inout Self, _: NoInput, tx) -> Response<NoContent> in
            guard let session = tx.call.session else { return .noContent() }
            service.watchers[session] = .channels(["*"])
            let data: JSONValue = [
                "clientId": .string(tx.newID().text), "authenticated": .bool(tx.caller.isAuthenticated),
            ]
            let greeting: JSONValue = ["type": "connected", "data": data, "timestamp": .time(tx.nowMs)]
            tx.clients.send(tx.clients.frame { out, _ in greeting.write(into: &out) }, to: session)
            return .noContent()
        },
        changingChannels("subscribe", reply: "subscribed") { $0.union($1) },
        changingChannels("unsubscribe", reply: "unsubscribed") { $0.subtracting($1) },
    ]

    private static func changingChannels(
        _ type: StaticString, reply: StaticString, _ change: @escaping @Sendable (Set<String>, [String]) -> Set<String>
    ) -> Command<Self> {
        Command(
            type, withField: "channels", reply: .acknowledgement(reply), needs: watching, audit: .exempt(.connection)
        ) {
            (service: inout Self, request: Channels, tx) -> Response<NoContent> in
            guard let session = tx.call.session, case .channels(let old)? = service.watchers[session] else {
                throw NodeError.invalid(field: "channels", "available only on \(prefix)/ws")
            }
            service.watchers[session] = .channels(change(old, request.names))
            return .noContent()
        }
    }

    package var followedEvents: EventKinds { watchers.isEmpty ? [] : .bus }
    private var wake: Instant? { unsent.isEmpty && changed.isEmpty ? nil : retryAt ?? Instant(microseconds: 0) }

    package static let interests = Interests(documents: [.execution], occurrences: [.sessions])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        if case .document(.execution, let id) = change, !watchers.isEmpty { changed.insert(id) }
        guard case .event(let event) = change else { return }
        let topic = tx.events.read(at: event.position, for: .node) {
            Name(canonical: $0.extracting(event.view.address))
        }
        guard let topic, [Executions.executionTopic, Executions.logTopic].contains(where: topic.text.hasPrefix) else {
            return
        }
        unsent.append(event.position)
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        guard case .closed(let session, _) = occurrence, watchers.removeValue(forKey: session) != nil, watchers.isEmpty
        else { return }
        started = [:]
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("execution_watchers", "Dashboards that follow executions and logs.", watchers.count)
    }

    package static let background: [BackgroundWork<Self>] = [.serve(wake: { $0.wake }) { $0.serveWatchers(&$1) }]

    private mutating func serveWatchers(_ tx: inout Transaction) {
        guard let wake, wake <= tx.now else { return }
        retryAt = nil
        for session in watchers.keys.sorted() {
            do throws(NodeError) {
                try tx.acting(as: tx.clients.caller(of: session)) { tx in
                    try tx.check(Self.watching)
                }
            } catch {
                watchers[session] = nil
                tx.clients.end(session, code: 1_008, "the grant `read task >` was revoked")
            }
        }
        guard !watchers.isEmpty else { return (unsent, changed, started) = ([], [], [:]) }
        var count = 0
        for position in unsent where count == 0 || !tx.meter.isExhausted {
            tx.meter.beginUnit()
            do { try broadcast(eventAt: position, &tx) } catch {
                guard NodeError(error) != .blobIsSlow else {
                    retryAt = tx.now.advanced(milliseconds: 10)
                    break
                }
            }
            count += 1
        }
        unsent.removeFirst(count)
        while unsent.isEmpty, !tx.meter.isExhausted, let id = changed.min() {
            changed.remove(id)
            tx.meter.beginUnit()
            tx.meter.charge(steps: changed.count)
            broadcastStarts(in: id, &tx)
        }
    }

    private mutating func broadcast(eventAt position: Int, _ tx: inout Transaction) throws {
        guard let event = tx.events.read(at: position, for: .node, tx.meter.parse) else { return }
        if event["type"] == "step", let data = event["data"] {
            broadcastEnd(of: data, at: event["timestamp"] ?? .null, &tx)
        } else if let (type, data) = try tx.with(Workflows.self, { try Self.message(for: event, &$0, $1) }) {
            if event["type"] == "ended" { started[Name(data["executionId"]?.plain ?? "")] = nil }
            broadcast(type, data, at: event["timestamp"] ?? .null, &tx)
        }
    }

    private mutating func broadcastStarts(in id: Name, _ tx: inout Transaction) {
        guard !tx.reading(Workflows.self, { $0.executions.hasEnded(id) }),
            let execution = try? tx.with(
                Workflows.self, { try ExecutionViews.view(of: id, for: .node, &$0.executions, $1).json }),
            execution["completed_at"] ?? .null == .null
        else { return started[id] = nil }
        for step in execution["steps"]?.elements ?? [] where step["status"] == "running" {
            guard let name = step["id"]?.string, let agent = step["agent_id"]?.string,
                started[id, default: []].insert(name).inserted
            else { continue }
            broadcast(
                agentEvent: "started", status: "running", ["step": .string(name)], of: agent, in: id,
                at: .time(tx.nowMs), &tx)
        }
    }

    /// Sends the end of an attempt, after its start if this node has not seen it running.
    private mutating func broadcastEnd(of attempt: JSONValue, at time: JSONValue, _ tx: inout Transaction) {
        let (id, agent) = (Name(attempt["execution_id"]?.plain ?? ""), attempt["agent_id"]?.plain ?? "")
        let (step, status) = (attempt["step"] ?? .null, attempt["status"]?.plain ?? "")
        if started[id]?.remove(step.plain) == nil {
            broadcast(agentEvent: "started", status: "running", ["step": step], of: agent, in: id, at: time, &tx)
        }
        broadcast(
            agentEvent: status, status: status, ["step": step, "reason": attempt["reason"] ?? .null], of: agent, in: id,
            at: time, &tx)
    }

    /// Sends the agent's new status, and the event that has caused it.
    private func broadcast(
        agentEvent event: String, status: String, _ details: JSONValue, of agent: String, in execution: Name,
        at time: JSONValue, _ tx: inout Transaction
    ) {
        for type in ["status", event] {
            let data: JSONValue = [
                "type": .string("agent:\(type)"), "timestamp": time, "agentId": .name(Executions.id(of: Name(agent))),
                "executionId": .name(execution), "data": details.overwritten(by: ["status": .string(status)]),
            ]
            broadcast("agent:event", data, at: time, &tx)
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
            switch watch {
            case .channels(let names): if !names.isDisjoint(with: ["*", type]) { tx.clients.send(frame, to: session) }
            case .logs: if let line { tx.clients.send(line, to: session) }
            }
        }
    }

    private static func message(
        for event: JSONValue, _ workflows: inout Workflows, _ tx: borrowing Transaction
    ) throws -> (type: String, data: JSONValue)? {
        if event["topic"]?.string?.hasPrefix(Executions.logTopic) == true {
            return ("log", spelling.convert(LoggedLine(event)))
        }
        guard let data = event["data"], let id = data["execution_id"]?.string.map({ Name($0) }) else { return nil }
        switch event["type"]?.string {
        case "started":
            return (
                "workflow:started",
                spelling.convert(try ExecutionViews.view(of: id, for: .node, &workflows.executions, tx))
            )

        case "ended":
            guard
                case .object(var fields) = spelling.convert(
                    try ExecutionViews.view(of: id, for: .node, &workflows.executions, tx))
            else {
                return nil
            }
            do throws(NodeError) {
                fields.append(("trace", spelling.convert(try Traces.trace(id, for: .node, &workflows.executions, tx))))
            } catch {
                if error == .blobIsSlow { throw error }
            }
            return (data["status"] == "completed" ? "workflow:completed" : "workflow:failed", .object(fields))
        default: return nil
        }
    }
}
