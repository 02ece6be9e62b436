import CRDT
import JSON
import ServiceKit

/// The subjects that a node handles itself (docs/guides/nats.md): its HTTP API, SEMP events, direct messages, and
/// Synadia's agent protocol.
///
/// JetStream's subjects have no route on purpose. Requests to them get "no responders", which is how clients learn that
/// a nats-server runs without JetStream.
package enum NATSAdapter {
    package static let routes = [
        SubjectRoute("$HYPHA.api") {
            $1.isEmpty
                ? call($0)
                : Exchange(
                    $0.agent, .end(response(404, NodeError.notFound("the subject of the API is $HYPHA.api").json)))
        },
        SubjectRoute("$HYPHA.scope.") {
            Exchange($0.agent, isInOrder: true, emit($0, in: $1, by: $0.agent ?? $0.name))
        },
        SubjectRoute("$HYPHA.mail.") { Exchange($0.agent, isInOrder: true, send($0, to: $1, by: $0.agent ?? $0.name)) },
        SubjectRoute("$HYPHA.task.") { NATSWorker.receive($0, for: $1) },
        SubjectRoute("$HYPHA.answer.") { Exchange($0.agent, AgentPrompts.answer($0, to: $1)) },
        SubjectRoute(AgentPrompts.subject) { Exchange($0.agent, AgentPrompts.prompt($0, $1, by: $0.agent ?? $0.name)) },
        SubjectRoute(AgentPrompts.status) { request, _ in
            Exchange(request.agent, .end(["type": "status", "data": "ready"]))
        },
        SubjectRoute("$SRV.", isPassedOn: true) { Exchange($0.agent, AgentPrompts.discover($1)) },
        SubjectRoute(NATSWorker.heartbeat, isPassedOn: true, isOnce: true) { NATSWorker.begin($1) },
    ]

    static let notText = NodeError.invalid("the payload is not UTF-8; send text or JSON to this subject")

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

    private static func call(_ request: SubjectCall) -> Exchange {
        let call: APICall
        do { call = try APICall(json: request.value) } catch {
            return Exchange(request.agent, .end(response(400, error.json)))
        }
        let forwarded = APIRequest(call.method ?? (call.body == nil ? .get : .post), "\(encoded: call.path)", call.body)
        // Without a name, the request comes from an operator, as one over HTTP does.
        return Exchange(
            call.agent ?? request.header("hypha-agent"), .ask(forwarded) { .end(response($0.status, $0.body)) })
    }

    private static func response(_ status: Int, _ body: JSONValue) -> JSONValue {
        ["status": .number(status), "body": body]
    }

    private static func emit(_ request: SubjectCall, in scope: String, by agent: String) -> ExchangeStep {
        guard case .object(let members) = request.value else {
            return .end(NodeError.invalid("expected a SEMP event without its scope, as an object").json, status: 400)
        }
        guard request.value["scope"] ?? .string(scope) == .string(scope) else {
            return .end(NodeError.invalid(field: "scope", "differs from the subject; leave it out").json, status: 400)
        }
        var event = members.filter { $0.key != "scope" } + [(key: "scope", value: .string(scope))]
        for (key, value) in [("agent_id", agent), ("trace_id", "nats:\(agent)")]
        where !event.contains(where: { $0.key == key }) {
            event.append((key, .string(value)))
        }
        return .ask(.post("/api/events", .object(event))) { .end($0.body, status: $0.status) }
    }

    private static func send(_ request: SubjectCall, to receiver: String, by agent: String) -> ExchangeStep {
        guard request.isText else { return .end(notText.json, status: 400) }
        let message: JSONValue = [
            "sender": .string(agent), "receiver": .string(receiver), "message_type": "notification",
            "content": request.value,
        ]
        return .ask(.post("/api/bus/messages", message)) { .end($0.body, status: $0.status) }
    }
}
