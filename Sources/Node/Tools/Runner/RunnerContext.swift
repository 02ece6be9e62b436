import CLISupport
import Glibc
import HyphaClient
import JSON
import Synchronization
import Transport

/// The settings of `hypha run`.
package struct RunnerOptions: Sendable {
    package var folder = "."
    package var nodes = [NodeURL.local]
    /// The URL of a model gateway; empty for that of the folder's `llm.json`, if there is one.
    package var gateway = ""
    /// The names of further environment variables that agents receive.
    package var variables: [String] = []
    /// The roles and grants that all agents receive, besides those that their files declare.
    package var roles: [String] = [], grants: [String] = []
    /// The agents and workflows that the folder's files may take from their owners.
    package var takenOver: [String] = []
    /// The interpreter; empty for the default.
    package var python = ""
    package var drainMs: UInt64 = 30_000

    package init() {}
}

/// The state that all agents of one `hypha run` share.
final class RunnerContext: Sendable {
    /// The variables that every program inherits, besides those for the locale. None of them holds a secret.
    private static let inheritedVariables: Set = [
        "HOME", "LANG", "LOGNAME", "PATH", "PYTHONPATH", "SHELL", "SSL_CERT_DIR", "SSL_CERT_FILE", "TERM", "TMPDIR",
        "TZ",
        "USER", "VIRTUAL_ENV",
    ]

    let cluster: Client
    /// The absolute path of the folder, which is the programs' working directory.
    let directory: String
    let python: String
    /// Nil if the runner has no token.
    let tokens: AgentTokens?
    private let credential: RunnerCredential?
    /// Set once the runner's own credential has ended.
    let credentialProblem = Mutex<Problem?>(nil)
    private let commonPermissions: AgentPermissions
    /// The environment of an MCP server, which may be a stranger's code.
    let minimalEnvironment: [String: String]
    let gateway: Mutex<String?>
    private let passedVariables: [String: String]
    let names = FolderNames()
    /// Nil if the agents get no tokens of their own. Then they can act under the same names as the runner.
    let registry: NameRegistry?
    /// The file of each agent that a client has retired. The agent is not started again until that file changes.
    private let retired = Mutex<[String: String]>([:])

    init(_ options: RunnerOptions) throws(Problem) {
        guard let directory = Self.resolve(options.folder) else {
            throw Problem("\(options.folder): \(systemMessage(errno))")
        }
        let (variables, token) = (ProcessEnvironment.variables, Login.token(for: options.nodes))
        var passed: [String: String] = [:]
        for name in options.variables {
            guard let value = name == "HYPHA_TOKEN" ? token : variables[name] else {
                throw Problem(
                    "--env \(name): there is no such environment variable; export it first, and pass only its name")
            }
            passed[name] = value
        }
        guard passed["HYPHA_TOKEN"] == nil || options.roles.isEmpty && options.grants.isEmpty else {
            throw Problem("--role and --can have no effect on the token of --env HYPHA_TOKEN; leave one of them out")
        }
        if variables["SSL_CERT_FILE"] == nil, access(Login.bundle, R_OK) == 0 { passed["SSL_CERT_FILE"] = Login.bundle }
        (self.directory, passedVariables, cluster) = (directory, passed, .forUser(options.nodes))
        minimalEnvironment = variables.filter { Self.inheritedVariables.contains($0.key) || $0.key.hasPrefix("LC_") }
        commonPermissions = AgentPermissions(roles: Set(options.roles), grants: Set(options.grants)).union(.minimal)
        tokens = token == nil ? nil : AgentTokens(cluster, log: Self.log)
        registry =
            token == nil || passed["HYPHA_TOKEN"] != nil
            ? nil : NameRegistry(cluster: cluster, folder: names, takenOver: Set(options.takenOver))
        credential = token.map { RunnerCredential($0, nodes: options.nodes) }
        gateway = Mutex(options.gateway.isEmpty ? nil : options.gateway)
        python = Self.interpreter(options.python)
    }

    private static func resolve(_ path: String) -> String? {
        guard let absolute = realpath(path, nil) else { return nil }
        defer { free(absolute) }
        return String(cString: absolute)
    }

    /// A wheel installs the binary beside the interpreter of its virtual environment. That is a symbolic link, which must
    /// not be resolved.
    private static func interpreter(_ given: String) -> String {
        if given.contains("/"), !given.hasPrefix("/"), let current = resolve(".") { return "\(current)/\(given)" }
        guard given.isEmpty else { return given }
        guard let binary = resolve("/proc/self/exe"), let slash = binary.lastIndex(of: "/"),
            access(binary[..<slash] + "/../pyvenv.cfg", F_OK) == 0
        else { return "python3" }
        return binary[..<slash] + "/python3"
    }

    @Sendable static func log(_ source: String, _ text: String) {
        writeAll(Array("\(source)  \(printable(text))\n".utf8), to: STDERR_FILENO)
    }

    func maintainCredential() async throws {
        guard var credential else { return }
        let problem = try await credential.maintain()
        credentialProblem.withLock { $0 = problem }
    }

    /// The token of an agent; nil if the runner has none.
    func token(
        for agent: String, in deployment: Deployment, adding inferred: AgentPermissions = .init(), verifies: Bool
    ) async throws -> String? {
        if let shared = passedVariables["HYPHA_TOKEN"] { return shared }
        let program = deployment.program
        let permissions = commonPermissions.union(program.permissions).union(.offering(program.capabilities))
            .union(inferred)
        return try await tokens?.token(for: agent, permissions, in: deployment, verifies: verifies)
    }

    /// The credential for the vendors' SDKs. Only an issued token has a model key, so a runner that shares another kind
    /// of credential creates one, if it may.
    private func modelKey(of token: String, in deployment: Deployment) async throws -> String? {
        if let issued = IssuedToken(token) { return try issued.modelKey().text }
        let created = try? await tokens?.token(for: deployment.program.name, .minimal, in: deployment, verifies: false)
        return try created.flatMap { IssuedToken($0) }?.modelKey().text
    }

    /// The environment of an agent's program. With `task`, its model calls count toward that attempt.
    ///
    /// - Parameter agent: By default that of the program's name.
    func environment(for deployment: Deployment, as agent: String? = nil, task: AssignedTask? = nil) async throws
        -> [String: String]
    {
        let agent = agent ?? deployment.program.name
        var variables = minimalEnvironment.merging(passedVariables) { $1 }
        variables["PYTHONUNBUFFERED"] = "1"
        // Scripts read and write files with `hypha blob`.
        if let binary = Self.resolve("/proc/self/exe"), let slash = binary.lastIndex(of: "/") {
            variables["PATH", default: "/usr/local/bin:/usr/bin:/bin"] += ":" + binary[..<slash]
        }
        variables["HYPHA_NODES"] = cluster.nodes.map(\.description).joined(separator: ",")
        (variables["HYPHA_AGENT"], variables["HYPHA_TASK"]) = (agent, task?.id)
        if let trace = task?.json["traceparent"]?.string { variables["TRACEPARENT"] = trace }
        variables["HYPHA_TOKEN"] = try await token(for: agent, in: deployment, verifies: task == nil)
        let gateway = gateway.withLock { $0 }
        variables["HYPHA_GATEWAY"] = gateway
        let url = gateway ?? cluster.currentNode.description
        var key = task?.modelKey(of: agent) ?? "hypha:\(agent.percentEncoded)"
        if let token = variables["HYPHA_TOKEN"], let modelKey = try await modelKey(of: token, in: deployment) {
            key = "\(modelKey)+\(key)"
        }
        // Variables that the user passes on are never replaced.
        if variables["OPENAI_API_KEY"] == nil, variables[Self.tracingSwitch] == nil {
            // With any key, the OpenAI Agents SDK sends its prompts to OpenAI as traces, also for a local model.
            variables[Self.tracingSwitch] = "1"
        }
        for (vendor, base) in [("OPENAI", url + "/v1"), ("ANTHROPIC", url)]
        where variables["\(vendor)_BASE_URL"] == nil && variables["\(vendor)_API_KEY"] == nil {
            (variables["\(vendor)_BASE_URL"], variables["\(vendor)_API_KEY"]) = (base, key)
        }
        return variables
    }

    private static let tracingSwitch = "OPENAI_AGENTS_DISABLE_TRACING"

    /// Refuses an agent's name that belongs to another file, runner or client.
    func claim(agent: String, for path: String) async throws {
        guard let registry else { return try names.reserve(agent, for: path) }
        try await registry.claim(.agent, agent, for: path)
    }

    func noteRetirement(of agent: String, in file: String) {
        retired.withLock { $0[agent] = file }
        Self.log(agent, "was retired; it starts again when \(file) changes")
    }

    func isRetired(_ agent: String) -> Bool { retired.withLock { $0[agent] != nil } }

    func forgetRetirements(in file: String) { retired.withLock { $0 = $0.filter { $0.value != file } } }

    /// Registers an agent with the fields that its file declares, and keeps the others. A problem shows in its manifest
    /// until the next registration without one.
    ///
    /// - Parameter token: The credential for the request, instead of the runner's.
    func register(
        _ agent: String, capabilities: JSONValue, description: String = "", clusterMaximum: Int?,
        problem: String? = nil, token: String? = nil
    )
        async throws
    {
        var client = token.map { Client.forUser(cluster.nodes, token: $0) } ?? cluster
        client.agent = agent
        if problem != nil { client.retryTimeout = .zero }
        let fields = JSONValue.members([
            "capabilities": capabilities, "description": description.isEmpty ? .none : .string(description),
            "cluster_concurrency": clusterMaximum.map { .number($0) },
        ])
        let manifest = try await client.register(
            agent, merging: problem.map { fields.overwritten(by: Self.state(problem: $0)) } ?? fields)
        if problem == nil, Self.showsProblem(manifest) {
            try await client.register(agent, merging: Self.state(problem: nil))
        }
    }

    /// The fields of a manifest that show or clear a problem, as a merge patch.
    static func state(problem: String?) -> JSONValue {
        ["status": problem == nil ? "active" : "failed", "metadata": ["problem": .optional(problem)]]
    }

    static func showsProblem(_ manifest: JSONValue) -> Bool { manifest["metadata"]?["problem"]?.string != nil }
}
