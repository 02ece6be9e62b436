import HyphaClient
import CLISupport
import Glibc
import JSON
import Transport

/// `hypha mcp`: exposes the cluster as an MCP server over standard input and output, for clients that launch their
/// servers as subprocesses.
struct MCPCommand: Command {
    var nodes = [NodeURL.local]
    var agent = ""

    static let page = HelpPage(
        name: "mcp",
        summary: "Run an MCP server on standard input and output, for clients such as Claude Desktop.",
        detail: """
            Reads one JSON-RPC message per line, forwards it to a node, and fails over if that node is unavailable.
            Configure your MCP client like this:
            {"mcpServers": {"hypha": {"command": "hypha", "args": ["mcp", "--agent", "desk"]}}}
            Clients that support MCP over HTTP can connect to /mcp at any node instead.
            """,
        examples: [
            (
                "mcp --agent desk --node http://10.0.0.5:5000,http://10.0.0.6:5000",
                "act as the agent desk, with failover"
            )
        ])
    static var flags: [Flag<Self>] {
        [
            nodesFlag(\.nodes, "Nodes, tried in order"),
            .value("agent", "NAME", \.agent, "The agent to act as", default: "the MCP client's name", Read.name),
        ]
    }

    func run() throws {
        let named = agent.isEmpty ? nil : agent
        var (client, task) = ClientOptions(nodes: nodes, agent: named).starting(as: named)
        client.retryTimeout = .seconds(1)
        let proxy = MCPProxy(client, forTask: task)
        while let line = readLine() {
            if !line.isEmpty { try blockingWait { await proxy.receive(Array(line.utf8)) } }
        }
        // Standard input has ended. Wait for the outstanding responses, but at most 30 s, because the client may have
        // stopped reading them.
        let deadline = Deadline(milliseconds: 30_000)
        try blockingWait(unless: { deadline.remainingMs == 0 || isOutputClosed() }) { await proxy.finish() }
    }
}

/// Forwards JSON-RPC messages to a node's `/mcp` concurrently, and writes the responses to standard output.
private actor MCPProxy {
    private static let requestTimeout = Duration.seconds(3_600)

    /// The tools whose results are lost if nobody reads them.
    private static let takingTools: [JSONValue?] = ["take_task", "check_inbox", "chat_read"]
    /// A script ends its input right after its last request, and still reads the responses.
    private static let scriptDelay = Duration.milliseconds(250)

    private struct Forwarded {
        let message: JSONValue
        let task: Task<Void, Never>
        let began = ContinuousClock.now
        /// Set once its response is written, which is a moment before its task ends.
        var isAnswered = false

        var takes: Bool { !isAnswered && MCPProxy.takingTools.contains(message["params"]?["name"]) }
    }

    private var client: Client
    /// The messages being forwarded, by their idempotency key.
    private var inFlight: [String: Forwarded] = [:]
    /// Names this process as the holder of its leases on direct messages.
    private let session = "client.\(Client.randomID())"
    /// Renews those leases, from the first `check_inbox` on.
    private var renewals: Task<Void, Never>?
    /// The latest cancellation. It has to return the messages of its call before the next call acknowledges them.
    private var cancellation: Task<Void, Never>?

    /// The task of the program that has started this process.
    private let forTask: String?

    init(_ client: Client, forTask: String?) { (self.client, self.forTask) = (client, forTask) }

    /// Adds `for_task` to a call of `delegate`, unless it names a task itself.
    private func namingTask(in message: JSONValue) -> JSONValue {
        guard let forTask, message["method"] == "tools/call", let params = message["params"],
            params["name"] == "delegate", let arguments = params["arguments"], case .object = arguments,
            arguments["for_task"]?.string?.isEmpty != false
        else { return message }
        let named = arguments.overwritten(by: ["for_task": .string(forTask)])
        return message.overwritten(by: ["params": params.overwritten(by: ["arguments": named])])
    }

    func receive(_ line: [UInt8]) {
        guard let message = try? JSONValue(line) else { return respond(to: .null, code: -32_700, "Parse error") }
        if message["method"] == "notifications/cancelled", let id = message["params"]?["requestId"] {
            return cancel(id)
        }
        if message["params"]?["name"] == "check_inbox", renewals == nil { renewals = Task { await renewLeases() } }
        // The agent's name defaults to the MCP client's name.
        client.agent = client.agent ?? message["params"]?["clientInfo"]?["name"]?.string
        let key = Client.randomID()
        let task = Task { [cancellation] in
            await cancellation?.value
            do { try await forward(namingTask(in: message), key: key) } catch {
                let reason = (error as? APIError)?.message ?? "\(error)"
                // JSON-RPC 2.0, section 5.1: an invalid request, or an internal error.
                let code = [400, 413].contains((error as? APIError)?.status) ? -32_600 : -32_603
                if let id = message["id"], !Task.isCancelled { respond(to: id, code: code, reason) }
            }
            inFlight[key] = nil
        }
        inFlight[key] = Forwarded(message: message, task: task)
    }

    /// Ends a request. The node may already have responded, so it is told as well.
    private func cancel(_ id: JSONValue) {
        for request in inFlight.values where request.message["id"] == id { request.task.cancel() }
        guard renewals != nil else { return }
        let notice: JSONValue = ["jsonrpc": "2.0", "method": "notifications/cancelled", "params": ["requestId": id]]
        cancellation = Task { [cancellation] in
            await cancellation?.value
            await tellNode(.post, notice)
        }
    }

    private func renewLeases() async {
        while (try? await Task.sleep(for: .seconds(15))) != nil {
            await tellNode(.post, ["jsonrpc": "2.0", "id": 0, "method": "ping"])
        }
    }

    /// Sends a request of the proxy itself. If that fails, the node offers the leased messages again.
    private func tellNode(_ method: Client.Request.Method, _ message: JSONValue?) async {
        var request = Client.Request(method, "/mcp", body: message, retry: .idempotent)
        request.headers = [("Mcp-Session-Id", session)]
        _ = try? await client.send(request)
    }

    /// Ends the waits of a client that is leaving, and waits for the other messages in flight. Cancellation ends them.
    /// Then it acknowledges the client's direct messages, unless the client has crashed.
    func finish() async {
        let isGone = isOutputClosed()
        for request in inFlight.values where request.takes && (isGone || .now - request.began > Self.scriptDelay) {
            if let id = request.message["id"] { cancel(id) }
        }
        await waitForResponses()
        await cancellation?.value
        guard let renewals else { return }
        renewals.cancel()
        // The pipes of a dying process close one after the other.
        try? await Task.sleep(for: .milliseconds(50))
        if !isOutputClosed(), !Task.isCancelled { await tellNode(.delete, nil) }
    }

    private func waitForResponses() async {
        let tasks = inFlight.values.map(\.task)
        await withTaskCancellationHandler {
            for task in tasks { await task.value }
        } onCancel: {
            for task in tasks { task.cancel() }
        }
    }

    /// Posts a message to `/mcp`, failing over to other nodes, and writes the response to standard output. `key` is the
    /// idempotency key, so the request takes effect only once even if two nodes receive it.
    private func forward(_ message: JSONValue, key: String) async throws {
        var request = Client.Request(.post, "/mcp", body: message, retry: .idempotent)
        request.headers = [
            ("Accept", "application/json, text/event-stream"), ("Idempotency-Key", key), ("Mcp-Session-Id", session),
        ]
        await client.preferNodeWithPeer()
        try await client.withFailover(isIdempotent: true) { [client, request] node in
            try await client.whileResponsive(node) {
                try await self.relay(client.start(request, at: node, until: .now + Self.requestTimeout), to: key)
            }
        }
    }

    private func relay(_ response: ResponseReader, to key: String) async throws {
        if response.header("content-type")?.hasPrefix("text/event-stream") == true {
            var events = ServerEvents()
            while let part = try await response.next(until: .now + Self.requestTimeout) {
                events.feed(part[...]) { write(Array($0), to: key) }
            }
            return
        }
        let (status, body) = (response.head.status, try await response.body(until: .now + Self.requestTimeout))
        let json = (try? JSONValue(body)) ?? .null
        guard status != 503, status < 300 || json["jsonrpc"] != nil else { throw APIError(json, status: status) }
        if !body.isEmpty { write(body, to: key) }
    }

    /// Writes the response to a request, or a notification that precedes it.
    private func write(_ message: [UInt8], to key: String) {
        if inFlight[key]?.takes == true, (try? JSONValue(message))?["id"] != nil { inFlight[key]?.isAnswered = true }
        write(message)
    }

    private func respond(to id: JSONValue, code: Int, _ message: String) {
        let error: JSONValue = ["code": JSONValue(code), "message": .string(message)]
        write(JSONValue.members(["jsonrpc": "2.0", "id": id, "error": error]).encoded())
    }

    private func write(_ line: [UInt8]) { writeAll(line + [0x0a], to: STDOUT_FILENO) }
}
