import Client
import Glibc
import JSON
import Synchronization
import Transport

/// `hypha mcp`: exposes the cluster as an MCP server over standard input and output, for clients that launch their
/// servers as subprocesses.
struct MCPCommand: Command {
    var nodes = [NodeURL.standard]
    var agent = ""

    static let page = HelpPage(
        name: "mcp",
        summary: "Offer the cluster to a program that starts its MCP servers itself, such as Claude Desktop.",
        detail: """
            Each line of standard input is a request, each line of standard output an answer. If a node is gone, the
            next one is asked.
            In the program's settings: {"mcpServers": {"hypha": {"command": "hypha", "args": ["mcp", "--agent", "desk"]}}}. Programs
            that reach a URL need none of this: a node speaks MCP at /mcp.
            """,
        examples: [
            (
                "mcp --agent desk --node http://10.0.0.5:5000,http://10.0.0.6:5000",
                "as the agent desk, at whichever answers"
            )
        ])
    static var flags: [Flag<Self>] {
        [
            nodesFlag(\.nodes, "Nodes to ask, tried in this order"),
            .value("agent", "NAME", \.agent, "Who asks", default: "the program's name", Read.name),
        ]
    }

    func run() throws {
        let bridge = MCPBridge(nodes, agent: agent)
        while let line = readLine() {
            if !line.isEmpty { bridge.take(Array(line.utf8)) }
        }
        bridge.finish()
    }
}

/// Forwards each request to a node on its own thread, and relays the responses.
private final class MCPBridge: Sendable {
    private struct State {
        var agent: String
        /// The ids of in-flight requests, as JSON.
        var open: Set<[UInt8]> = []
        var cancelled: Set<[UInt8]> = []
        var node = 0
    }

    private let nodes: [NodeURL]
    private let pool = UpstreamPool()
    private let state: Mutex<State>
    private let output = Mutex(())

    init(_ nodes: [NodeURL], agent: String) {
        self.nodes = nodes
        state = Mutex(State(agent: agent))
    }

    func take(_ line: [UInt8]) {
        let message = (try? JSONValue(line)) ?? .null
        let id = message["id"]?.encoded()
        if message["method"]?.string == "notifications/cancelled", let request = message["params"]?["requestId"] {
            state.withLock { state in
                if state.open.contains(request.encoded()) { state.cancelled.insert(request.encoded()) }
            }
            return
        }
        state.withLock { state in
            if let id { state.open.insert(id) }
            // The agent's name defaults to the client's name.
            if state.agent.isEmpty, let name = message["params"]?["clientInfo"]?["name"]?.string { state.agent = name }
        }
        BackgroundThread.start { [self] in
            pass(line, id: message["id"])
            if let id { state.withLock { _ = ($0.open.remove(id), $0.cancelled.remove(id)) } }
        }
    }

    /// Waits for in-flight requests, with a timeout because the client may no longer read the responses.
    func finish() {
        let end = Deadline(milliseconds: 30_000)
        while end.remainingMs > 0, state.withLock({ !$0.open.isEmpty }) { usleep(5_000) }
    }

    private func write(_ line: [UInt8]) {
        output.withLock { _ in writeAll(line + [0x0a], to: STDOUT_FILENO) }
    }

    /// Tries each node in turn until one responds. An idempotency key ensures that a request creates only one task or
    /// message even if two nodes receive it.
    private func pass(_ line: [UInt8], id: JSONValue?) {
        let key = UUID(random: Entropy.next(), Entropy.next()).text
        var reason = ""
        for _ in 0..<max(3, nodes.count * 2) {
            let (at, agent) = state.withLock { ($0.node, $0.agent) }
            do throws(UpstreamFailure) { return try ask(nodes[at % nodes.count], line, id, key, agent) } catch {
                guard error != .cancelled else { return }
                reason = "\(nodes[at % nodes.count]) \(error.text)"
            }
            state.withLock { if $0.node == at { $0.node = at + 1 } }
            usleep(200_000)
        }
        if let id { refuse(id, "no node answers: \(reason)") }
    }

    private func refuse(_ id: JSONValue, _ message: String) {
        let error: JSONValue = ["code": .number("-32603"), "message": .string(message)]
        write(JSONValue.members(["jsonrpc": "2.0", "id": id, "error": error]).encoded())
    }

    private func ask(
        _ node: NodeURL, _ line: [UInt8], _ id: JSONValue?, _ key: String, _ agent: String
    ) throws(UpstreamFailure) {
        var headers = "Accept: application/json, text/event-stream\r\nIdempotency-Key: \(key)\r\n"
        if !agent.isEmpty { headers += "Hypha-Agent: \(agent.percentEncoded)\r\n" }
        if let token = Login.token(for: node), !token.isEmpty { headers += "Authorization: Bearer \(token)\r\n" }
        let name = id?.encoded() ?? []
        let request = UpstreamRequest(
            pool: pool, node: node, path: "/mcp", headers: headers, body: line, timeoutMs: 3_600_000,
            isCancelled: { [self] in state.withLock { $0.cancelled.contains(name) } })
        var (status, isStream, whole, events) = (0, false, [UInt8](), ServerEvents())
        try request.send { head, bytes in
            status = head.status
            isStream =
                head.header("content-type", in: bytes).map { bytes.text($0).hasPrefix("text/event-stream") } ?? false
        } take: { [self] piece in
            if isStream { events.feed(piece) { write(Array($0)) } } else { whole += piece }
        }
        // The node is leaving, or has not joined its cluster yet.
        guard status != 503 else { throw .brokenOff("is not ready") }
        guard !isStream, !whole.isEmpty else { return }
        guard let answer = try? JSONValue(whole), answer["jsonrpc"] == nil else { return write(whole) }
        if let id { refuse(id, answer["message"]?.string ?? "the node answered with status \(status)") }
    }
}
