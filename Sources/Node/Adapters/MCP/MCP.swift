import CRDT
import JSON
import ServiceKit

/// An MCP server at `/mcp` that offers the cluster as tools, resources and prompts (docs/guides/mcp.md).
///
/// Up to revision 2025-11-25 a client starts with a handshake. From 2026-07-28 on, called *modern* here, each request is
/// self-contained. A response is plain JSON, or an event stream if progress is reported. Nodes keep no state between
/// requests, so each request may go to another node.
package struct MCP: Service, ~Copyable {
    package init() {}

    /// The first revision without a handshake.
    static let modern = "2026-07-28"
    /// Revisions that begin with a handshake, the newest first.
    static let withHandshake = ["2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05"]
    static let tasksExtension = "io.modelcontextprotocol/tasks"
    static let headers: [StaticString] = [
        "mcp-protocol-version", "mcp-method", "mcp-name", "mcp-session-id", "idempotency-key", "traceparent",
    ]
    private static let prefix = "io.modelcontextprotocol/"

    static let instructions = """
        You share a cluster with other agents. Call `overview` to list them, `delegate` to give one of them a task, and \
        `take_task` in a loop to work on their tasks. Share results with `remember`. If there are several ways to do \
        something, get one from `signal_choose`, and tell `signal_report` whether it worked. To talk in a group, call \
        `chat_join`, then `chat_read` and `chat_say`.
        """

    package static let exchanges = [
        ExchangeRoute(
            RemoteCall.operation(
                "/mcp", "The Model Context Protocol",
                about:
                    "For clients of all revisions up to 2026-07-28, without sessions: each request may go to another node.",
                tag: tag, input: NoInput.self), headers: headers
        ) { call, _ in begin(call) },
        ExchangeRoute(
            Operation(
                .delete, "/mcp", "End a session, and acknowledge its direct messages", tag: tag,
                audit: .exempt(.readOnly), output: NoContent.self), headers: ["mcp-session-id"]
        ) { call, _ in endSession(call) },
    ]

    package static let tag = Tag("Other protocols", label: "mcp", readsAgentQuery: true)

    /// Handles `POST /mcp`.
    static func begin(_ call: AdapterCall) -> Exchange {
        let request: RemoteCall
        do throws(RemoteCall.Fault) { request = try RemoteCall(call.body) } catch {
            return Exchange(nil, .end(RemoteCall.refusal(error), status: 400))
        }
        let meta = request.params["_meta"]
        let named = call.headers["mcp-protocol-version"]
        let isModern = meta?[prefix + "protocolVersion"] != nil || named.map { $0 >= modern } ?? false
        if isModern, let refusal = check(request, meta, call.headers) { return Exchange(nil, refusal) }
        let cancelled = request.method == "notifications/cancelled" ? request.params["requestId"] : nil
        guard request.id != nil || cancelled != nil else { return Exchange(nil, .end(nil, status: 202)) }

        var client = Client(request: request, isModern: isModern, version: call.version, atMs: call.atMs)
        client.session = call.headers["mcp-session-id"]
        let capabilities = meta?[prefix + "clientCapabilities"]
        client.hasTasks = capabilities?["extensions"]?[tasksExtension] != nil
        client.keepFinishedMs = call.keepFinishedMs
        client.hasForms = capabilities?["elicitation"] != nil
        client.progressToken = call.acceptsStream ? meta?["progressToken"] : nil
        (client.key, client.uniqueID) = (call.headers["idempotency-key"], call.uniqueID)
        client.traceparent = meta?["traceparent"]?.string ?? call.headers["traceparent"]
        // A client with a handshake sends its name only once, so the name is encoded in its session id.
        let info = isModern ? meta?[prefix + "clientInfo"] : request.params["clientInfo"]
        let name = agent(of: call) ?? info?["name"]?.string.flatMap { $0.isEmpty ? nil : String($0.prefix(128)) }
        client.namesAgentInSession = call.agent == nil && !call.isAuthenticated
        let known = client
        var exchange = call.begin(as: name ?? "mcp", refuse: { known.refuse(-32_603, $0) }) { agent in
            var client = known
            client.agent = agent
            return cancelled.map { client.mailbox.returnMessages(of: $0, then: .end(nil, status: 202)) }
                ?? client.answer()
        }
        func callName(_ id: JSONValue?) -> String { "\(call.agent ?? "") \(known.session ?? "") \(id?.plain ?? "")" }
        exchange.cancels = cancelled.map(callName)
        if request.method == "tools/call", takingTools.contains(request.params["name"]?.string ?? "") {
            exchange.cancellation = (callName(request.id), RemoteCall.error(request.id, -32_800, "Request cancelled"))
        }
        return exchange
    }

    /// The tools that must stop waiting when they are cancelled, because nobody would receive what they take.
    private static let takingTools = ["take_task", "check_inbox", "chat_read"]

    /// The agent that a request or its session names.
    private static func agent(of call: AdapterCall) -> String? {
        let session = call.headers["mcp-session-id"] ?? ""
        return call.agent
            ?? (session.hasPrefix("agent-") ? String(base64: session.dropFirst(6).prefix { $0 != "." }) : nil)
    }

    /// Handles `DELETE /mcp`.
    private static func endSession(_ call: AdapterCall) -> Exchange {
        let done = ExchangeStep.end(nil, status: 204)
        guard let session = call.headers["mcp-session-id"] else { return Exchange(nil, done) }
        return call.begin(as: agent(of: call) ?? "mcp", refuse: { _ in done }) { agent in
            Mailbox(agent: agent, session: session).acknowledge(then: done)
        }
    }

    /// Refuses a modern request whose headers contradict its body.
    private static func check(_ request: RemoteCall, _ meta: JSONValue?, _ headers: [String: String]) -> ExchangeStep? {
        func refuse(_ code: Int, _ message: String, _ data: JSONValue? = nil) -> ExchangeStep {
            .end(RemoteCall.error(request.id, code, message, data: data), status: 400)
        }
        guard request.id != nil else { return nil }
        guard let said = meta?[prefix + "protocolVersion"]?.string, meta?[prefix + "clientCapabilities"] != nil else {
            return refuse(
                -32_602, "params._meta: required, with \(prefix)protocolVersion and \(prefix)clientCapabilities")
        }
        let key = request.method == "resources/read" ? "uri" : request.method.hasPrefix("tasks/") ? "taskId" : "name"
        let names = ["tools/call", "prompts/get", "resources/read", "tasks/get", "tasks/update", "tasks/cancel"]
        let name = names.contains(request.method) ? request.params[key]?.string : nil
        for (header, value) in [("mcp-protocol-version", said), ("mcp-method", request.method), ("mcp-name", name)] {
            // Clients of `hypha mcp` send no headers.
            guard let value, let found = headers[header], plain(found) != value else { continue }
            return refuse(
                -32_020,
                "the header \(header) is \(found.prefix(64)), but the body has \(value.prefix(64)); "
                    + "send the same value in both")
        }
        guard said == modern else {
            return refuse(
                -32_022, "Unsupported protocol version", ["supported": [.string(modern)], "requested": .string(said)])
        }
        return nil
    }

    /// Decodes a header value. Clients wrap text that is not printable ASCII in Base64.
    private static func plain(_ value: String) -> String? {
        guard value.hasPrefix("=?base64?"), value.hasSuffix("?=") else { return value }
        return String(base64: value.dropFirst(9).dropLast(2))
    }
}

extension MCP {
    /// One request, with the identity and capabilities of its client.
    struct Client: Sendable {
        let request: RemoteCall
        let isModern: Bool
        /// The node's version.
        let version: String
        /// The arrival time, on the clock of `APIResponse.atMs`.
        let atMs: UInt64
        /// How long tasks are kept after their end.
        var keepFinishedMs: UInt64 = 0
        /// The agent that the client acts as.
        var agent = ""
        /// Whether the client supports the tasks extension.
        var hasTasks = false
        /// Whether the client supports elicitation.
        var hasForms = false
        /// Nil if the client wants no progress notifications.
        var progressToken: JSONValue?
        /// The header `Idempotency-Key`.
        var key: String?
        /// A random UUID.
        var uniqueID = ""
        /// The caller's W3C trace context, from `_meta` or else from the header. The routes that keep it validate it.
        var traceparent: String?
        /// The header `Mcp-Session-Id`.
        var session: String?
        /// Whether later requests would not tell the agent's name without the session id.
        var namesAgentInSession = false

        var traceID: String? { traceparent?.split(separator: "-").dropFirst().first.map(String.init) }

        private var params: JSONValue { request.params }

        // MARK: - Responses

        /// A result, with the fields that modern clients require. `type` is `complete`, `task` or `input_required`.
        func result(_ fields: JSONValue, type: String = "complete", isCacheable: Bool = false) -> ExchangeStep {
            guard case .object(var all) = fields else { preconditionFailure("a result is an object") }
            if isModern { all.append(("resultType", .string(type))) }
            if isModern, isCacheable { all += [("ttlMs", .number(0)), ("cacheScope", "private")] }
            return .end(request.result(.object(all)))
        }

        /// The result of a tool: a text and files for the model, and the structured content of its output schema.
        static func success(_ text: String, _ output: some ToolOutput, files: [JSONValue] = []) -> JSONValue {
            [
                "content": .array([["type": "text", "text": .string(text)]] + files), "structuredContent": output.json,
                "isError": .bool(false),
            ]
        }

        static func failure(_ text: String) -> JSONValue {
            ["content": [["type": "text", "text": .string(text)]], "isError": .bool(true)]
        }

        func succeed(_ text: String, _ output: some ToolOutput, files: [JSONValue] = []) -> ExchangeStep {
            result(Self.success(text, output, files: files))
        }

        func fail(_ text: String) -> ExchangeStep { result(Self.failure(text)) }

        func refuse(_ code: Int, _ message: String, data: JSONValue? = nil) -> ExchangeStep {
            let status = !isModern || code == -32_603 ? 200 : code == -32_601 ? 404 : 400
            return .end(RemoteCall.error(request.id, code, message, data: data), status: status)
        }

        // MARK: - Methods

        func answer() -> ExchangeStep {
            switch request.method {
            case "initialize": return initialize()
            case "server/discover" where isModern:
                return result(
                    [
                        "supportedVersions": [.string(MCP.modern)], "capabilities": capabilities,
                        "instructions": .string(MCP.instructions), "_meta": [prefix + "serverInfo": server],
                    ], isCacheable: true)
            case "ping" where !isModern: return mailbox.renew(then: result([:]))
            case "tools/list": return result(["tools": MCP.tools], isCacheable: true)
            case "tools/call": return callTool()
            case "resources/list": return result(["resources": MCP.resources], isCacheable: true)
            case "resources/templates/list": return result(["resourceTemplates": MCP.templates], isCacheable: true)
            case "resources/read": return read(params["uri"]?.string ?? "")
            case "prompts/list": return result(["prompts": .array(MCP.prompts.map(\.json))], isCacheable: true)
            case "prompts/get": return prompt(params["name"]?.string ?? "", params["arguments"] ?? .null)
            case "subscriptions/listen" where isModern: return listen()
            case "tasks/get" where isModern: return aboutTask(showTask)
            case "tasks/update" where isModern: return aboutTask(updateTask)
            case "tasks/cancel" where isModern: return aboutTask(cancelTask)
            default: return refuse(-32_601, "there is no method \(request.method.shown)")
            }
        }

        private var server: JSONValue {
            ["name": "hypha", "title": "Hypha", "version": .string(version)]
        }

        private var capabilities: JSONValue {
            let extensions: JSONValue? = isModern ? [MCP.tasksExtension: [:]] : nil
            return .members([
                "tools": [:], "resources": ["subscribe": .bool(isModern)], "prompts": [:], "extensions": extensions,
            ])
        }

        private func initialize() -> ExchangeStep {
            let wanted = params["protocolVersion"]?.string ?? ""
            let chosen = MCP.withHandshake.contains(wanted) ? wanted : MCP.withHandshake[0]
            let body = request.result([
                "protocolVersion": .string(chosen), "capabilities": capabilities, "serverInfo": server,
                "instructions": .string(MCP.instructions),
            ])
            let name = namesAgentInSession ? "agent-" + Base64URL.encode(Array(agent.utf8)) : "client"
            return .end(ExchangeStep.Ending(body: body, headers: [("Mcp-Session-Id", "\(name).\(uniqueID)")]))
        }

        /// Sends a progress notification, which also resets the timeout of many clients.
        func progress(_ count: Int, _ message: String, then: @escaping @Sendable () -> ExchangeStep) -> ExchangeStep {
            guard let progressToken else { return then() }
            let params: JSONValue = [
                "progressToken": progressToken, "progress": .number(count),
                "message": .string(String(message.prefix(1_000))),
            ]
            return .send(["jsonrpc": "2.0", "method": "notifications/progress", "params": params], then: then)
        }
    }
}
