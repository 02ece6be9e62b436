import CLISupport
import HyphaClient
import JSON
import PartFormats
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
        deployment.log("is waiting for the server to list its tools")
        let timeout = Problem("the server has not responded within \(durationText(UInt64(Self.startMs)))")
        let found: [Tool]? = try await race { [self] in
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
                    program.name, capabilities: tools.map { "\(program.name).\($0.name)" },
                    description: program.description, clusterMaximum: program.clusterMaximum)
            }, handler: { [self] in try await perform($0, tools: tools, connection) })
    }

    private struct Tool: Sendable {
        let name: String
        let inputSchema: JSONValue

        /// The arguments for a task: its input if that is an object, also as JSON text, or else the tool's only parameter.
        func arguments(for task: JSONValue) throws(TaskFailure) -> JSONValue {
            let parts = [TaskPart](inputOf: task).filter { $0.data != [:] }
            guard parts.count <= 1, !parts.contains(where: \.isFile) else {
                throw TaskFailure(
                    "MCP tools take no files and no further parts; pass the arguments of \(name) as one object",
                    isRetryable: false)
            }
            guard let input = parts.first?.data ?? parts.first?.text.map(JSONValue.string) else { return [:] }
            if case .object = parts.value { return parts.value }
            guard case .object(let properties)? = inputSchema["properties"] else { return ["input": input] }
            // A task always has a description, even if the tool needs no input.
            if properties.isEmpty, input == task["description"] { return [:] }
            let required = inputSchema["required"]?.elements?.compactMap(\.string) ?? []
            let names = required.isEmpty ? properties.map(\.key) : required
            guard names.count == 1 else {
                throw TaskFailure(
                    "\(name) needs an object as the task's input, with the fields [\(names.joined(separator: ", "))]",
                    isRetryable: false)
            }
            return .object([(names[0], input)])
        }
    }

    private func initialize(_ connection: RPCConnection) async throws -> [Tool] {
        do {
            let hello = try await connection.call(
                "initialize",
                [
                    "protocolVersion": "2025-06-18", "capabilities": [:],
                    "clientInfo": ["name": "hypha", "version": "1"],
                ])
            session.withLock { $0["MCP-Protocol-Version"] = hello["protocolVersion"]?.string }
            try await connection.notify("notifications/initialized", [:])
            var (tools, params) = ([Tool](), [:] as JSONValue)
            for _ in 0..<Self.maximumPages {
                let page = try await connection.call("tools/list", params)
                tools +=
                    page["tools"]?.elements?.compactMap { tool in
                        tool["name"]?.string.map { Tool(name: $0, inputSchema: tool["inputSchema"] ?? [:]) }
                    } ?? []
                guard let cursor = page["nextCursor"]?.string else {
                    return tools.filter { !server.disabledTools.contains($0.name) }
                }
                params = ["cursor": .string(cursor)]
            }
            throw Problem("the server lists more than \(Self.maximumPages) pages of tools")
        } catch let failure as TaskFailure {
            throw Problem("the server refuses to start a session: \(failure.reason)")
        }
    }

    private func perform(_ task: AssignedTask, tools: [Tool], _ connection: RPCConnection) async throws -> JSONValue {
        let name = deployment.program.name
        guard
            let tool = tools.count == 1
                ? tools[0] : tools.first(where: { "\(name).\($0.name)" == task.json["capability"]?.string })
        else {
            let capabilities = tools.map { "\(name).\($0.name)" }.joined(separator: ", ")
            throw TaskFailure(
                "\(name) has several tools; name one as the capability: \(capabilities)", isRetryable: false)
        }
        let arguments = try await task.client.embedFiles(in: tool.arguments(for: task.json), of: task.json)
        let result = try await connection.call("tools/call", ["name": .string(tool.name), "arguments": arguments]) {
            id, _ in
            try? await connection.notify("notifications/cancelled", ["requestId": .number(id)])
        }
        let parts = (result["content"]?.elements ?? []).map(MCPContent.part)
        if result["isError"] == .bool(true) {
            throw TaskFailure(parts.isEmpty ? "the tool has failed" : parts.input.plain)
        }
        if let metadata = result["_meta"]?.removing() { task.setResultMetadata(metadata) }
        guard let structured = result["structuredContent"], structured != .null else {
            guard result["content"]?.elements != nil else {
                throw TaskFailure("the tool's result has no content: \(result.plain.prefix(300))", isRetryable: false)
            }
            return try await task.result(of: parts)
        }
        // A server usually repeats structured content as one text.
        if parts.count != 1 || parts[0].metadata != nil || parts.value != structured {
            for part in try await task.client.storeFiles(in: parts) { task.attach(part.json) }
        }
        return structured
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
            let reader = try await request(.post, nil, message)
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
            let reader = try await request(.get, nil, nil)
            try await check(reader)
            try await read(reader) { data in
                if endpoint.isFulfilled {
                    if let message = try? JSONValue(data) { connection.receive(message) }
                } else {
                    endpoint.fulfill(String(decoding: data, as: UTF8.self))
                }
                return true
            }
            throw Problem("the server has closed its stream")
        }
    }

    private func request(_ method: Client.Request.Method, _ path: String?, _ body: JSONValue?) async throws
        -> ResponseReader
    {
        let remote = try RemoteServer(server.url, headers: server.headers.merging(session.withLock { $0 }) { $1 })
        do {
            return try await remote.send(
                method, to: path, body: body, headers: [("Accept", "application/json, text/event-stream")])
        } catch let error as ConnectionError { throw Problem("the MCP server: \(error)") }
    }

    private func check(_ reader: ResponseReader) async throws {
        if let failure = await reader.failure() { throw Problem("the server responded with \(failure)") }
    }

    /// Passes on the body, or the data of each of its events, for as long as `handle` returns true.
    private func read(_ reader: ResponseReader, _ handle: ([UInt8]) -> Bool) async throws {
        guard reader.header("content-type")?.hasPrefix("text/event-stream") == true else {
            _ = handle(try await reader.body(until: RemoteServer.never))
            return
        }
        var (events, wantsMore, unparsedBytes) = (ServerEvents(), true, 0)
        while wantsMore, let bytes = try await reader.next(until: RemoteServer.never) {
            unparsedBytes += bytes.count
            guard unparsedBytes < 64 << 20 else { throw Problem("the server has sent an event of more than 64 MiB") }
            events.feed(bytes[...]) { (wantsMore, unparsedBytes) = (wantsMore && handle(Array($0)), 0) }
        }
    }
}
