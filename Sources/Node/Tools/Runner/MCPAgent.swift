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
    /// The shortest pause between two listings, each of which may cause a write at every node.
    private static let listingPauseMs = 1_000
    private static let longestPauseMs = 30_000

    private let deployment: Deployment
    private let server: MCPServer
    /// The headers of the session, for HTTP.
    private let session = Mutex<[String: String]>([:])
    private let tools: Mutex<MCPTools>
    /// Has an element if the tools may have changed since they were listed.
    private let changes = AsyncStream<Void>.makeStream(bufferingPolicy: .bufferingNewest(1))
    private let initialized = Promise<Void>()

    init(_ deployment: Deployment, _ server: MCPServer) {
        (self.deployment, self.server) = (deployment, server)
        tools = Mutex(MCPTools([], of: deployment.program.name))
    }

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
        let isReady = try await race { [self] in
            try await withTimeout(ms: Self.startMs, throwing: Self.timeout) { try await self.initialize(connection) }
            return true
        } _: { [self] in
            try await deployment.draining.value()
            return false
        }
        guard isReady else { return }
        initialized.fulfill(())
        try await race { [self] in
            try await deployment.work(register: register, handler: { try await self.perform($0, connection) })
        } _: {
            try await self.followChanges(connection)
        }
    }

    private static var timeout: Problem {
        Problem("the server has not responded within \(durationText(UInt64(startMs)))")
    }

    @Sendable private func register() async throws {
        let program = deployment.program
        try await announce {
            try await deployment.context.register(
                program.name, capabilities: $0, description: program.description, clusterMaximum: program.clusterMaximum
            )
        }
    }

    /// Writes the current capabilities.
    private func announce(with write: (JSONValue) async throws -> Void) async throws {
        let current = tools.withLock { $0 }
        do { try await write(.array(current.capabilities)) } catch let error as APIError
            where [400, 413, 422].contains(error.status)
        {
            deployment.log("registers only the names of its tools: \(error.message)")
            try await write(.texts(current.names))
        }
        // A registration after a reconnection may have overwritten a newer list.
        if tools.withLock({ $0.capabilities }) != current.capabilities { changes.continuation.yield() }
    }

    @Sendable private func notice(_ method: String, _: JSONValue) {
        if method == "notifications/tools/list_changed" { changes.continuation.yield() }
    }

    /// Keeps the manifest up to date until it is cancelled. After an error, the known tools stay in use.
    private func followChanges(_ connection: RPCConnection) async throws {
        var (client, pauseMs) = (deployment.context.cluster, Self.listingPauseMs)
        let name = deployment.program.name
        client.agent = name
        for await _ in changes.stream {
            do {
                try await withTimeout(ms: Self.startMs, throwing: Self.timeout) { try await self.listTools(connection) }
                // The manifest may belong to the next deployment. A patch cannot bring back a retired agent.
                if !deployment.draining.isFulfilled {
                    try await announce {
                        try await client.request(.patch, "/api/agents/\(name)", body: ["capabilities": $0])
                    }
                }
                pauseMs = Self.listingPauseMs
            } catch let error as APIError where error.isAbsent {
                // The first registration has not arrived yet.
                changes.continuation.yield()
            } catch {
                try Task.checkCancellation()
                deployment.log(
                    "cannot update its tools, and will retry: \((error as? TaskFailure)?.reason ?? describe(error))")
                changes.continuation.yield()
                pauseMs = min(2 * pauseMs, Self.longestPauseMs)
            }
            try await Task.sleep(for: .milliseconds(pauseMs))
        }
        throw CancellationError()
    }

    private func listTools(_ connection: RPCConnection) async throws {
        var (listed, params) = ([JSONValue](), [:] as JSONValue)
        for _ in 0..<Self.maximumPages {
            let page = try await connection.call("tools/list", params)
            listed += page["tools"]?.elements?.filter { !server.disabledTools.contains($0["name"]?.plain ?? "") } ?? []
            guard let cursor = page["nextCursor"]?.string else {
                let new = MCPTools(listed, of: deployment.program.name)
                let old = tools.withLock { exchange(&$0, with: new) }
                for warning in new.warnings where !old.warnings.contains(warning) { deployment.log(warning) }
                return
            }
            params = ["cursor": .string(cursor)]
        }
        throw Problem("the server lists more than \(Self.maximumPages) pages of tools")
    }

    private func initialize(_ connection: RPCConnection) async throws {
        do {
            let hello = try await connection.call(
                "initialize",
                [
                    "protocolVersion": "2025-06-18", "capabilities": [:],
                    "clientInfo": ["name": "hypha", "version": "1"],
                ])
            session.withLock { $0["MCP-Protocol-Version"] = hello["protocolVersion"]?.string }
            try await connection.notify("notifications/initialized", [:])
            try await listTools(connection)
        } catch let failure as TaskFailure {
            throw Problem("the server refuses to start a session: \(failure.reason)")
        }
    }

    private func perform(_ task: AssignedTask, _ connection: RPCConnection) async throws -> JSONValue {
        let tool = try tools.withLock { $0 }.tool(for: task.json["capability"]?.string)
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

    private func connect(send: @escaping RPCConnection.Send) -> RPCConnection {
        RPCConnection(send: send, onNotification: notice)
    }

    private func runProgram() async throws {
        let context = deployment.context
        let directory =
            server.directory.map { $0.hasPrefix("/") ? $0 : "\(context.directory)/\($0)" } ?? context.directory
        let process = try Subprocess(
            [server.command] + server.arguments, in: directory,
            environment: context.minimalEnvironment.merging(server.environment) { $1 })
        let connection = connect { message, _ in process.send(message) }
        try await connection.serve(from: process, log: deployment.log) { try await self.work(connection) }
    }

    /// Each message is a `POST`. Its response is one message, or a stream of them.
    private func runStreamableHTTP() async throws {
        let expired = Promise<Void>()
        let connection = connect { [self] message, connection in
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
        }

        try await race {
            try await self.work(connection)
        } _: {
            async let _ = self.listen(connection)
            try await expired.value()
            throw Problem("the server has ended the session")
        }
    }

    /// Receives the notifications that belong to no request. This stream is optional, so its end does not end the session.
    private func listen(_ connection: RPCConnection) async throws {
        try await initialized.value()
        var (pauseMs, isFirst) = (Self.listingPauseMs, true)
        while true {
            let began = ContinuousClock.now
            if let reader = try? await request(.get, nil, nil),
                ![409, 429, 500, 502, 503, 504].contains(reader.head.status)
            {
                let isStream = reader.head.status == 200 && Self.isEventStream(reader)
                // A notification may have been missed. The listing also detects a session that has expired.
                if isStream || !isFirst { changes.continuation.yield() }
                guard isStream else { return }
                try? await read(reader) { data in
                    if let message = try? JSONValue(data) { connection.receive(message) }
                    return true
                }
            }
            if .now - began > .milliseconds(Self.longestPauseMs) { pauseMs = Self.listingPauseMs }
            try await Task.sleep(for: .milliseconds(pauseMs))
            (pauseMs, isFirst) = (min(2 * pauseMs, Self.longestPauseMs), false)
        }
    }

    /// The transport of protocol version 2024-11-05: one stream from the server, whose first event names the endpoint
    /// for messages.
    private func runEventStream() async throws {
        let endpoint = Promise<String>()
        let connection = connect { [self] message, _ in
            try await check(request(.post, endpoint.value(), message))
        }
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

    private static func isEventStream(_ reader: ResponseReader) -> Bool {
        reader.header("content-type")?.hasPrefix("text/event-stream") == true
    }

    /// Passes on the body, or the data of each of its events, for as long as `handle` returns true.
    private func read(_ reader: ResponseReader, _ handle: ([UInt8]) -> Bool) async throws {
        guard Self.isEventStream(reader) else {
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
