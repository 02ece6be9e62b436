import CRDT
import JSON
import Kit

/// What clients of NATS ask of the node itself (docs/guides/nats.md): its whole API, SEMP events, messages to agents, and shared context
/// as key-value buckets. Besides that it lets those who speak Synadia's agent protocol and all other agents ask each other.
package enum NATSAdapter {
    /// How the subjects begin that are for the node.
    package static let prefixes = [
        "$HYPHA.api", "$HYPHA.scope.", "$HYPHA.mail.", "$HYPHA.task.", "$HYPHA.answer.", "$KV.", "$JS.API.",
        AgentPrompts.subject,
        AgentPrompts.status, "$SRV.", NATSWorker.heartbeat,
    ].map { Array($0.utf8) }

    /// Whether clients get it, too.
    package static func isForAll(_ subject: String) -> Bool {
        subject.hasPrefix("$SRV.") || subject.hasPrefix(NATSWorker.heartbeat)
    }

    /// Whether one such message from a client is enough for as long as it is connected.
    package static func isForGood(_ subject: String) -> Bool { subject.hasPrefix(NATSWorker.heartbeat) }

    /// A message on one of them.
    package struct Request: Sendable {
        let subject: String
        let headers: [(name: String, value: String)]
        let payload: [UInt8]
        /// What the client calls itself.
        let name: String
        let isProven: Bool

        /// `headers` as they came: lines behind `NATS/1.0`.
        package init(subject: String, headers: String, payload: [UInt8], name: String, isProven: Bool) {
            (self.subject, self.payload, self.name, self.isProven) = (subject, payload, name, isProven)
            self.headers = headers.split(separator: "\r\n").dropFirst().compactMap { line in
                line.firstIndex(of: ":").map { colon in
                    (line[..<colon].lowercased(), String(line[line.index(after: colon)...].drop { $0 == " " }))
                }
            }
        }

        func header(_ name: String) -> String? { headers.first { $0.name == name }?.value }
        /// The payload as JSON, or else as text.
        var value: JSONValue { (try? JSONValue(payload)) ?? .string(String(decoding: payload, as: UTF8.self)) }
    }

    package static func begin(_ request: Request) -> Exchange {
        // Who proves who it is acts under that name; others say it.
        let agent = request.header("hypha-agent") ?? (request.isProven ? nil : request.name)
        func rest(_ prefix: String) -> String? {
            request.subject.hasPrefix(prefix) ? String(request.subject.dropFirst(prefix.count)) : nil
        }
        if let scope = rest("$HYPHA.scope.") {
            return Exchange(agent, isInOrder: true, emit(request, in: scope, by: agent ?? request.name))
        }
        if let receiver = rest("$HYPHA.mail.") {
            return Exchange(agent, isInOrder: true, send(request, to: receiver, by: agent ?? request.name))
        }
        if request.subject == "$HYPHA.api" { return call(request, by: agent) }
        if let name = rest(NATSWorker.heartbeat) { return NATSWorker.begin(name) }
        if let task = rest("$HYPHA.task.") { return NATSWorker.take(request, for: task) }
        if let task = rest("$HYPHA.answer.") { return Exchange(agent, AgentPrompts.answer(request, to: task)) }
        if let name = rest(AgentPrompts.subject) {
            return Exchange(agent, AgentPrompts.ask(request, name, by: agent ?? request.name))
        }
        if rest(AgentPrompts.status) != nil { return Exchange(agent, .end(["type": "status", "data": "ready"])) }
        if let question = rest("$SRV.") { return Exchange(agent, AgentPrompts.introduce(question)) }
        return Exchange(agent, isInOrder: request.subject.hasPrefix("$KV."), KeyValue.answer(request))
    }

    /// `{"method": "GET", "path": "/api/signals", "body": …, "agent_id": "ada"}`.
    private struct APICall: JSONRecord {
        var method: Method?, path = "", body: JSONValue?, agent: String?

        private static let method = JSONType<String>.text.converting(
            expecting: "a method like GET", read: { Method(rawValue: $0.uppercased()) }, write: { $0.rawValue })
        private static let path = JSONType<String>.text.converting(
            expecting: "a path like /api/signals, encoded as in a URL",
            read: { $0.hasPrefix("/") && $0.utf8.allSatisfy { $0 > 0x20 && $0 < 0x7f } ? $0 : nil }, write: { $0 })
        static let fields: [JSONField<Self>] = [
            .field("method", \.method, .optional(method)), .required("path", \.path, path),
            .field("body", \.body, .optional(.json)), .field("agent_id", \.agent, .optional(.text)),
        ]
    }

    private static func call(_ request: Request, by agent: String?) -> Exchange {
        let call: APICall
        do { call = try APICall(json: request.value) } catch { return Exchange(agent, .end(answer(400, error.json))) }
        let asked = APIRequest(call.method ?? (call.body == nil ? .get : .post), "\(encoded: call.path)", call.body)
        // Without a name, the request comes from an operator, as one over HTTP does.
        return Exchange(call.agent ?? request.header("hypha-agent"), .ask(asked) { .end(answer($0.status, $0.body)) })
    }

    private static func answer(_ status: Int, _ body: JSONValue) -> JSONValue {
        ["status": .number(status), "body": body]
    }

    private static func emit(_ request: Request, in scope: String, by agent: String) -> ExchangeStep {
        guard case .object(let members) = request.value else {
            return .end(["message": "expected a SEMP event without its scope, as an object"])
        }
        var event = members.filter { $0.key != "scope" } + [(key: "scope", value: .string(scope))]
        for (key, value) in [("agent_id", agent), ("trace_id", "nats:\(agent)")]
        where !event.contains(where: { $0.key == key }) {
            event.append((key, .string(value)))
        }
        return .ask(.post("/api/events", .object(event))) { .end($0.body) }
    }

    private static func send(_ request: Request, to receiver: String, by agent: String) -> ExchangeStep {
        let message: JSONValue = [
            "sender": .string(agent), "receiver": .string(receiver), "message_type": "notification",
            "content": request.value,
        ]
        return .ask(.post("/api/bus/messages", message)) { .end($0.body) }
    }
}
