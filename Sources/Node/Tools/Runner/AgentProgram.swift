import CLISupport
import JSON

/// Something that `hypha run` deploys, as its file describes it.
struct AgentProgram: Equatable, Sendable {
    enum Kind: Equatable, Sendable {
        /// A process for each task (`TaskProcess`).
        case once
        /// One process for many tasks (`ServingProgram`).
        case serve
        case python
        case mcp(MCPServer)
        case remote(RemoteAgent.Endpoint)
        case workflow(JSONValue)
        /// A model gateway, by the address that it listens on.
        case gateway(String)
    }

    static let defaultTimeoutMs = 300_000

    let name: String
    let path: String
    var kind: Kind
    var capabilities: [String] = []
    var description = ""
    /// The most tasks at a time, and the time limit of one; nil for the default.
    var maximum: Int?, timeoutMs: Int?
    /// The most tasks at a time in the whole cluster; nil for no limit.
    var clusterMaximum: Int?
    /// The permissions that its file declares.
    var permissions = AgentPermissions()

    var file: String { Self.fileName(of: path) }
    var isWorkflow: Bool { if case .workflow = kind { true } else { false } }

    static func fileName(of path: String) -> String { String(path.split(separator: "/").last ?? "") }

    /// The name of a file up to its first dot.
    static func name(ofFile path: String) -> String { String(fileName(of: path).prefix { $0 != "." }) }

    /// Reads a file. One `.mcp.json` can describe several agents, each of which may be invalid.
    ///
    /// - Parameter variables: The values for `${NAME}`.
    static func all(in path: String, _ text: [UInt8], isExecutable: Bool, variables: [String: String]) throws(Problem)
        -> [Result<AgentProgram, Problem>]
    {
        let name = name(ofFile: path)
        func json() throws(Problem) -> JSONValue {
            // Editors on Windows begin a file with a byte order mark.
            do throws(JSONValue.Malformed) {
                return try JSONValue(Array(text.trimmingPrefix([0xef, 0xbb, 0xbf])))
            } catch { throw Problem("\(error)") }
        }
        if path.hasSuffix(".workflow.json") {
            return [.success(AgentProgram(name: name, path: path, kind: .workflow(try json())))]
        }
        if path.hasSuffix(".a2a.json") {
            let given = try json()
            // Only `headers` may name variables. The rest of the card comes from another party, and must not read them.
            let headers = try given["headers"].map { (headers) throws(Problem) in
                try MCPServer.expand(headers, variables)
            }
            let card = try AgentCardFile(file: given.overwritten(by: .members(["headers": headers])).encoded())
            let skills = try offerable(card.skills.map(\.id))
            return [
                .success(
                    AgentProgram(
                        name: name, path: path, kind: .remote(card.endpoint), capabilities: skills,
                        description: card.description, maximum: card.maximum, clusterMaximum: card.clusterMaximum))
            ]
        }
        guard path.hasSuffix(".mcp.json") || path.hasSuffix("/mcp.json") else {
            return [.success(try program(at: path, text, isExecutable: isExecutable))]
        }
        return try MCPServer.all(in: json(), name: name, variables: variables).map { name, server in
            server.map {
                AgentProgram(
                    name: name, path: path, kind: .mcp($0), description: $0.description, maximum: $0.maximum,
                    timeoutMs: $0.timeoutMs, clusterMaximum: $0.clusterMaximum)
            }
            .mapError { Problem("\(name): \($0)") }
        }
    }

    /// The runner registers these capabilities with its own token, which may also be that of a gateway.
    private static func offerable(_ capabilities: [String]) throws(Problem) -> [String] {
        guard capabilities.contains("llm") else { return capabilities }
        throw Problem("the capability llm is that of model gateways; rename it")
    }

    /// Reads a program and its `SettingsComment`.
    static func program(at path: String, _ text: [UInt8], isExecutable: Bool) throws(Problem) -> AgentProgram {
        let settings = try SettingsComment(program: text)
        let kind: Kind =
            switch settings.mode ?? (isExecutable ? .once : .python) {
            case .once: .once
            case .serve: .serve
            case .python: .python
            }
        if kind == .python, settings.capabilities != nil {
            throw Problem("hypha: capabilities: has no effect on a Python file; use @agent(capabilities=[…])")
        }
        if kind == .python, settings.description != nil {
            throw Problem("hypha: description: has no effect on a Python file; give the agent a docstring")
        }
        return AgentProgram(
            name: name(ofFile: path), path: path, kind: kind,
            capabilities: try offerable((settings.capabilities ?? "").split(separator: ",").map { String($0) }),
            description: settings.description ?? "", maximum: settings.maximum,
            timeoutMs: settings.timeoutMs.map { Int($0) }, clusterMaximum: settings.clusterMaximum,
            permissions: settings.permissions)
    }
}
