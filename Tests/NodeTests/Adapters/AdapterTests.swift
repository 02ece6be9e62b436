import JSON
import ServiceKit
import Testing

@testable import A2A
@testable import MCP
@testable import NATS

/// Executes an adapter's steps against a fake node, and returns the output for the client and for others.
private func run(_ exchange: Exchange, _ node: (APIRequest) -> (status: Int, body: JSONValue)) -> [String] {
    var (step, seen) = (exchange.first, [String]())
    while true {
        switch step {
        case .ask(let requests, let then):
            step = then(
                requests.map {
                    let (status, body) = node($0)
                    seen.append("\($0.method.rawValue) \($0.url.text) \($0.body?.text ?? "")")
                    return APIResponse(status: status, body: body, atMs: 0)
                })
        case .send(let message, let then): (step, seen) = (then(), seen + ["-> \(message.text)"])
        case .publish(let message, let then):
            (step, seen) = (then(), seen + ["\(message.subject) \(String(decoding: message.payload, as: UTF8.self))"])
        case .acting(_, let then): step = then()
        case .beside(_, let then): step = then()
        case .pause(_, let then): step = then()
        case .end(let ending): return seen + ["\(ending.status) \(ending.body?.text ?? "")"]
        }
        if seen.count > 20 { return seen }
    }
}

extension JSONValue {
    fileprivate var text: String { String(decoding: encoded(), as: UTF8.self) }
}

@Suite("Adapters for other protocols")
struct AdapterTests {
    private func nats(_ subject: String, _ payload: String = "") -> Exchange {
        NATSAdapter.routes.first { subject.utf8.starts(with: $0.prefix) }!.begin(
            .init(subject: subject, headers: [], payload: Array(payload.utf8), name: "ada", isAuthenticated: false)
        )
    }

    @Test("A request to `$HYPHA.api` with an invalid path or an unknown field is refused")
    func invalidCalls() {
        let wrong = run(nats("$HYPHA.api", "{\"path\":\"/api/a b\"}")) { _ in (200, .null) }
        #expect(wrong.count == 1 && wrong[0].contains("path: expected a path"))
        let misspelt = run(nats("$HYPHA.api", #"{"path":"/api/tasks","agent":"ada"}"#)) { _ in (200, .null) }
        #expect(misspelt.count == 1 && misspelt[0].contains("agent: unknown field"))
    }

    @Test("An agent's response is sent in pieces without repetition, and ends with an empty message")
    func prompts() {
        let seen = run(nats("agents.prompt.hypha.cluster.bob", "{\"prompt\":\"hi\"}")) { request in
            guard request.method == .get else { return (201, ["id": "t"]) }
            return (
                200,
                [
                    "task": ["status": "completed", "result": "hello"],
                    "events": [["type": "chunk", "data": ["text": "hello"]]],
                ]
            )
        }
        #expect(
            seen.filter { $0.hasPrefix("->") } == [
                #"-> {"type":"status","data":"ack"}"#, #"-> {"type":"response","data":"hello"}"#,
            ])
        #expect(seen.last == "200 ")
    }

    @Test("An invalid call is refused in the format of its protocol")
    func refusals() {
        var call = AdapterCall()
        func mcp(_ body: String, _ headers: [String: String] = [:]) -> String {
            (call.body, call.headers) = (Array(body.utf8), headers)
            return run(MCP.begin(call)) { _ in (200, .null) }.last!
        }
        #expect(mcp("{").hasPrefix("400 ") && mcp("{").contains("-32700"))
        #expect(mcp("[]").contains("-32600"))
        #expect(mcp(#"{"jsonrpc":"2.0","id":1,"method":"dance"}"#).contains("-32601"))
        #expect(mcp(#"{"jsonrpc":"2.0","method":"notifications/initialized"}"#).hasPrefix("202"))
    }

    /// Whether an exchange answers the task `t` at a node that gets the task's question only while a request waits.
    private func answersAtLaggingNode(_ exchange: Exchange) -> Bool {
        var hasQuestion = false
        let seen = run(exchange) { request in
            if request.url.text.contains("wait_ms="), !request.url.text.contains("wait_ms=0") { hasQuestion = true }
            let task: JSONValue = .members([
                "id": "t", "status": "claimed", "question": hasQuestion ? "Which colour?" : .null,
                "question_step": hasQuestion ? "colour" : nil, "question_digest": hasQuestion ? "q" : nil,
            ])
            let events: JSONValue = hasQuestion ? [["type": "question", "id": "q"]] : []
            return (200, request.url.text.contains("/events") ? ["task": task, "events": events] : task)
        }
        return seen.contains { $0.hasPrefix("POST /api/tasks/t/input") && $0.contains("green") }
    }

    @Test("An answer that reaches a node before its question is neither refused nor dropped")
    func earlyAnswers() {
        func call(_ method: JSONValue, _ params: JSONValue) -> AdapterCall {
            var call = AdapterCall()
            call.body = (["jsonrpc": "2.0", "id": .number(1), "method": method, "params": params] as JSONValue)
                .encoded()
            return call
        }
        let message = call("SendMessage", ["message": ["taskId": "t", "parts": [["text": "green"]]]])
        #expect(answersAtLaggingNode(A2A.begin(message, to: "painter")))
        let meta: JSONValue = [
            "io.modelcontextprotocol/protocolVersion": .string(MCP.modern),
            "io.modelcontextprotocol/clientCapabilities": [:],
        ]
        let responses: JSONValue = ["q/colour": ["content": ["answer": "green"]]]
        let update = call("tasks/update", ["taskId": "t", "inputResponses": responses, "_meta": meta])
        #expect(answersAtLaggingNode(MCP.begin(update)))
    }

    @Test("An MCP request about a task names the missing id", arguments: ["tasks/get", "tasks/update", "tasks/cancel"])
    func missingTaskID(method: String) {
        let meta: JSONValue = [
            "io.modelcontextprotocol/protocolVersion": .string(MCP.modern),
            "io.modelcontextprotocol/clientCapabilities": [:],
        ]
        let request: JSONValue = [
            "jsonrpc": "2.0", "id": .number(1), "method": .string(method), "params": ["_meta": meta],
        ]
        var call = AdapterCall()
        call.body = request.encoded()
        let seen = run(MCP.begin(call)) { _ in (404, .null) }
        #expect(seen.count == 1 && seen[0].contains("taskId: required"), "\(seen)")
    }

    private func callTool(_ name: String, _ arguments: JSONValue) -> [String] {
        let params: JSONValue = ["name": .string(name), "arguments": arguments]
        let request: JSONValue = ["jsonrpc": "2.0", "id": .number(1), "method": "tools/call", "params": params]
        var call = AdapterCall()
        call.body = request.encoded()
        return run(MCP.begin(call)) { _ in (200, .null) }
    }

    @Test("An unknown argument of an MCP tool gets a tool error that names it and the known ones")
    func unknownArgument() {
        let seen = callTool("remember", ["key": "k", "value": "v", "namespace": "team"])
        #expect(seen.count == 1 && seen[0].hasPrefix("200 ") && seen[0].contains(#""isError":true"#))
        #expect(seen[0].contains("namespace: unknown field; the known ones are key, value, space"))
    }

    @Test("An MCP tool treats null and empty strings as missing, and accepts numbers in quotes")
    func lenientArguments() {
        let stored = callTool("remember", ["key": "k", "value": [""], "space": ""])
        #expect(stored[0] == #"PUT /api/context/global/k {"value":[""]}"#)
        #expect(callTool("remember", ["key": "k", "value": .null])[0].contains("value: required"))
        #expect(callTool("check_inbox", ["wait_s": "1.5"])[1].hasSuffix(#""max":1,"wait_ms":1500}"#))
        #expect(callTool("check_inbox", .null)[1].hasSuffix(#""max":1,"wait_ms":0}"#))
    }

    @Test("The input schema of an MCP tool lists its arguments with plain types")
    func inputSchemas() {
        func schema(_ name: JSONValue) -> JSONValue? {
            MCP.tools.elements?.first { $0["name"] == name }?["inputSchema"]
        }
        #expect(schema("remember")?["required"] == JSONValue.texts(["key", "value"]))
        #expect(schema("remember")?["properties"]?["value"]?["type"]?.string == "string")
        #expect(schema("delegate")?["properties"]?["to"]?["anyOf"] == nil)
        #expect(schema("emit_signal")?["properties"]?["value"]?["type"]?.string == "number")
        #expect(schema("emit_signal")?["properties"]?["value"]?["minimum"]?.double == -1)
    }
}
