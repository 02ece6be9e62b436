import CLISupport
import HyphaClient
import JSON
import Synchronization
import Transport

/// Offers the tools of an MCP server as the capabilities of an agent (Model Context Protocol 2025-06-18).
final class MCPAgent: Sendable {
    private static let startMs = 120_000
    private static let maximumPages = 100

    private let deployment: Deployment
    private let server: MCPServer
    /// The headers of the session, for HTTP.
    private let session = Mutex<[String: String]>([:])

    init(_ deployment: Deployment, _ server: MCPServer) { (self.deployment, self.server) = (deployment, server) }

    /// Returns when the deployment has drained, and throws if the connection to the server ends.
    func run() async throws {
        switch server.transport {
        case .stdio: try await runProgram()
        case .http: try await runStreamableHTTP()
        case .sse: try await runEventStream()
        }
    }

    // MARK: - Lifecycle and tools

    private func work(_ connection: RPCConnection) async throws {
        deployment.log("waits for the server to list its tools")
        let timeout = Problem("the server has not responded within \(durationText(UInt64(Self.startMs)))")
        let found: [String]? = try await race { [self] in
            try await withTimeout(ms: Self.startMs, throwing: timeout) { try await self.initialize(connection) }
        } _: { [self] in
            try await deployment.draining.value()
            return nil
        }
        guard let tools = found else { return }
        let program = deployment.program
        try await deployment.work(
            register: { [self] in
                try await deployment.context.register(
                    program.name, capabilities: tools.map { "\(program.name).\($0)" }, description: program.description)
            }, handler: { [self] in try await perform($0, tools: tools, connection) })
    }

    /// Returns the names of the server's tools.
    private func initialize(_ connection: RPCConnection) async throws -> [String] {
        do {
            let hello = try await connection.call(
                "initialize",
                [
                    "protocolVersion": "2025-06-18", "capabilities": [:],
                    "clientInfo": ["name": "hypha", "version": "1"],
                ])
            session.withLock { $0["MCP-Protocol-Version"] = hello["protocolVersion"]?.string }
            try await connection.notify("notifications/initialized", [:])
            var (tools, params) = ([String](), [:] as JSONValue)
            for _ in 0..<Self.maximumPages {
                let page = try await connection.call("tools/list", params)
                tools += page["tools"]?.elements?.compactMap { $0["name"]?.string } ?? []
                guard let cursor = page["nextCursor"]?.string else {
                    return tools.filter { !server.disabledTools.contains($0) }
                }
                params = ["cursor": .string(cursor)]
            }
            throw Problem("the server lists more than \(Self.maximumPages) pages of tools")
        } catch let failure as TaskFailure {
            throw Problem("the server refuses to start a session: \(failure.reason)")
        }
    }

    private func perform(_ task: AssignedTask, tools: [String], _ connection: RPCConnection) async throws -> JSONValue {
        let name = deployment.program.name
        guard
            let tool = tools.count == 1
                ? tools[0] : tools.first(where: { "\(name).\($0)" == task.json["capability"]?.string })
        else {
            let capabilities = tools.map { "\(name).\($0)" }.joined(separator: ", ")
            throw TaskFailure(
                "\(name) has several tools; name one as the capability: \(capabilities)", isRetryable: false)
        }
        let arguments: JSONValue = if case .object = task.input { task.input } else { ["input": task.input] }
        let result = try await connection.call("tools/call", ["name": .string(tool), "arguments": arguments]) { id, _ in
            try? await connection.notify("notifications/cancelled", ["requestId": .number(id)])
        }
        let text = (result["content"]?.elements ?? []).compactMap { $0["text"]?.string }.joined(separator: "\n")
        if result["isError"] == .bool(true) { throw TaskFailure(text.isEmpty ? "it failed" : text) }
        return result["structuredContent"] ?? JSONValue(jsonOrText: text)
    }

    // MARK: - Transports

    private func runProgram() async throws {
        let context = deployment.context
        let directory =
            server.directory.map { $0.hasPrefix("/") ? $0 : "\(context.directory)/\($0)" } ?? context.directory
        let process = try Subprocess(
            [server.command] + server.arguments, in: directory,
            environment: context.minimalEnvironment.merging(server.environment) { $1 })
        let connection = RPCConnection(send: { message, _ in process.send(message) })
        try await connection.serve(from: process, log: deployment.log) { try await self.work(connection) }
    }

    /// Each message is a `POST`. Its response is one message, or a stream of them.
    private func runStreamableHTTP() async throws {
        let expired = Promise<Void>()
        let connection = RPCConnection(send: { [self] message, connection in
            let reader = try await request(.post, server.url, message)
            let hasSession = session.withLock { $0["Mcp-Session-Id"] != nil }
            // The server has forgotten the session. The task is cancelled, and offered again after a new one has begun.
            if reader.head.status == 404, hasSession { return expired.fulfill(()) }
            if let id = reader.header("mcp-session-id") { session.withLock { $0["Mcp-Session-Id"] = id } }
            try await check(reader)
            guard message["method"] != nil, let id = message["id"] else { return }
            var isAnswered = false
            try await read(reader) { data in
                guard let received = try? JSONValue(data) else { return true }
                connection.receive(received)
                isAnswered = received["method"] == nil && received["id"] == id
                return !isAnswered
            }
            guard isAnswered else { throw Problem("the server's response ends without a result") }
        })

        try await race {
            try await self.work(connection)
        } _: {
            try await expired.value()
            throw Problem("the server has ended the session")
        }
    }

    /// The transport of protocol version 2024-11-05: one stream from the server, whose first event names the endpoint
    /// for messages.
    private func runEventStream() async throws {
        let endpoint = Promise<String>()
        let connection = RPCConnection(send: { [self] message, _ in
            try await check(request(.post, endpoint.value(), message))
        })
        try await race {
            try await self.work(connection)
        } _: { [self] in
            let reader = try await request(.get, server.url, nil)
            try await check(reader)
            try await read(reader) { data in
                if endpoint.isFulfilled {
                    if let message = try? JSONValue(data) { connection.receive(message) }
                } else {
                    endpoint.fulfill(resolve(String(decoding: data, as: UTF8.self)))
                }
                return true
            }
            throw Problem("the server has closed its stream")
        }
    }

    /// Requests end by cancellation, since each has a timeout of its own.
    private static var never: ContinuousClock.Instant { .now + .seconds(366 * 86_400) }

    private func request(_ method: Client.Request.Method, _ url: String, _ body: JSONValue?, mayRedirect: Bool = true)
        async throws
        -> ResponseReader
    {
        guard let (node, path) = NodeURL.split(url) else {
            throw Problem("url: expected http:// or https:// and a host")
        }
        var request = Client.Request(method, Client.Path(encoded: path.isEmpty ? "/" : path), body: body)
        request.headers =
            [("Accept", "application/json, text/event-stream")]
            + server.headers.merging(session.withLock { $0 }) { $1 }.map { ($0, $1) }
        let reader: ResponseReader
        do {
            reader = try await Client.forUser([node], token: "").start(request, at: node, until: Self.never)
        } catch let error as ConnectionError { throw Problem("the MCP server: \(error)") }
        // Servers redirect to add or remove a trailing slash. The headers may hold credentials, so the host stays the same.
        guard mayRedirect, [307, 308].contains(reader.head.status), let location = reader.header("location") else {
            return reader
        }
        return try await self.request(method, resolve(location), body, mayRedirect: false)
    }

    /// The URL of a path at the server. Of a whole URL, only the path counts.
    private func resolve(_ reference: String) -> String {
        let path = reference.hasPrefix("/") ? reference : NodeURL.split(reference)?.1 ?? "/\(reference)"
        return (NodeURL.split(server.url)?.0.description ?? "") + path
    }

    private func check(_ reader: ResponseReader) async throws {
        guard !(200..<300).contains(reader.head.status) else { return }
        let text = String(decoding: try await reader.body(until: .now + .seconds(5)).prefix(300), as: UTF8.self)
        throw Problem("the server responds with HTTP \(reader.head.status): \(text)")
    }

    /// Passes on the body, or the data of each of its events, for as long as `handle` returns true.
    private func read(_ reader: ResponseReader, _ handle: ([UInt8]) -> Bool) async throws {
        guard reader.header("content-type")?.hasPrefix("text/event-stream") == true else {
            _ = handle(try await reader.body(until: Self.never))
            return
        }
        var (events, wantsMore, unparsedBytes) = (ServerEvents(), true, 0)
        while wantsMore, let bytes = try await reader.next(until: Self.never) {
            unparsedBytes += bytes.count
            guard unparsedBytes < 64 << 20 else { throw Problem("the server has sent an event of more than 64 MiB") }
            events.feed(bytes[...]) { (wantsMore, unparsedBytes) = (wantsMore && handle(Array($0)), 0) }
        }
    }
}
