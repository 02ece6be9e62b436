import CLISupport
import Glibc
import HyphaClient
import JSON
import ModelAPI
import Synchronization
import Transport

/// The settings of `hypha llm` besides its file.
package struct GatewayOptions: Sendable {
    /// The address of the gateway's own endpoint.
    package var address = HostPort(host: "127.0.0.1", port: 4_000)
    package var nodes = [NodeURL.local]
    package var name = ""
    package var tlsCertificate = "", tlsKey = ""
    package var isInsecure = false

    package init() {}
}

/// A model gateway: it holds the providers' keys, and carries out the attempts that nodes send it
/// (docs/internals/models.md).
///
/// The gateway connects to every node, so it needs no address that other machines can reach.
package final class ModelGateway: Sendable {
    private static let grants = [
        "read cluster gateway", "write cluster gateway", "use task >", "write task >", "use model >",
    ]
    private static let advice = "set HYPHA_TOKEN to the result of `hypha token create llm --role gateway`"
    /// How often the list of nodes is read, and the pause before a lost connection is opened again.
    private static let membersInterval = Duration.seconds(1), reconnectDelay = Duration.milliseconds(250)

    let configuration: GatewayConfiguration
    let pool: ConnectionPool
    let providers: Providers
    let longestOutputs = Mutex(LongestOutputs())
    let responseSizes = Mutex(ResponseSizes())
    let nodes: NodeList
    let lanes = Lanes()
    let quirks = Mutex(RouteQuirks())
    /// By tenant.
    let lateReports = Mutex<[String?: LateReports]>([:])
    /// The running calls that would cost their whole reservation if they were stopped.
    let unstoppableCalls = Atomic(0)
    let shutdown = Mutex(Shutdown.serving)
    private let identity: Mutex<String>
    private let attempts = Atomic(0), failures = Atomic(0)

    var name: String { identity.withLock { $0 } }
    var isServing: Bool { shutdown.withLock { $0 == .serving } }

    private init(_ configuration: GatewayConfiguration, _ options: GatewayOptions) throws(Problem) {
        let proxy: HTTPProxy?
        do throws(HTTPProxy.InvalidURL) { proxy = try HTTPProxy(environment: ProcessEnvironment.variables) } catch {
            throw Problem("\(error)")
        }
        // A provider's key must not go to a server that only the authority of `hypha login` has certified.
        pool = ConnectionPool(trust: .system(andFile: nil), connectTimeout: .seconds(5), proxy: proxy)
        (self.configuration, providers, nodes) = (
            configuration, Providers(configuration, pool), NodeList(options.nodes)
        )
        identity = Mutex(options.name)
    }

    /// Runs until the process gets a signal to stop.
    package static func serve(_ configuration: GatewayConfiguration, _ options: GatewayOptions) throws {
        ResourceLimits.raiseOpenDescriptors()
        let gateway = try ModelGateway(configuration, options)
        let listener = try GatewayListener(gateway, options)
        let (name, url) = ("llm@\(ProcessEnvironment.current.hostName):\(listener.port)", listener.url)
        Task { await gateway.run(options, fallbackName: name, url: url) }
        listener.run()
    }

    private func run(_ options: GatewayOptions, fallbackName: String, url: String) async {
        providers.startPolling()
        let agent = await Self.awaitAccess(.forUser(options.nodes, retryTimeout: .seconds(1)))
        identity.withLock { if $0.isEmpty { $0 = agent ?? fallbackName } }
        printError("serving models through all nodes, and at \(url)/v1")
        let token = Login.token(for: options.nodes) ?? ""
        let credentials =
            [Credentials(token: token, tenant: nil)]
            + configuration.tenants.map { name, tenant in
                Credentials(token: tenant.token ?? token, tenant: name.text)
            }
        var connections: [NodeURL: [Task<Void, any Error>]] = [:]
        while true {
            let current = await nodes.refresh(token: token)
            for node in current where connections[node] == nil {
                connections[node] = credentials.flatMap { credentials in
                    let worker = GatewayWorker(self, at: node, credentials, url: url)
                    return [Task { try await link(to: node, credentials) }, Task { try await worker.run() }]
                }
            }
            for node in connections.keys where !current.contains(node) {
                for task in connections.removeValue(forKey: node) ?? [] { task.cancel() }
            }
            try? await Task.sleep(for: Self.membersInterval)
        }
    }

    /// The identity under which the gateway serves the cluster or one tenant.
    struct Credentials: Sendable {
        /// Empty for none.
        let token: String
        let tenant: String?

        func client(_ nodes: [NodeURL], agent: String? = nil) -> Client {
            .forUser(nodes, agent: agent, token: token, tenant: tenant, retryTimeout: .zero)
        }
    }

    private func link(to node: NodeURL, _ credentials: Credentials) async throws {
        let (client, lastError) = (credentials.client([node]), LastError())
        while true {
            let isAccepted = Atomic(false)
            do {
                let socket = await WebSocket(upgrading: try await client.upgrade("/ws", at: node))
                try await NodeLink(socket, self, tenant: credentials.tenant).run {
                    isAccepted.store(true, ordering: .relaxed)
                    nodes.countLink(to: node, change: 1)
                    lastError.clear()
                }
            } catch {
                if !Task.isCancelled { lastError.log(error) }
            }
            if isAccepted.load(ordering: .relaxed) { nodes.countLink(to: node, change: -1) }
            try await Task.sleep(for: Self.reconnectDelay)
        }
    }

    /// Waits for a node, and exits if the gateway lacks a grant there. Returns the agent that its token stands for.
    private static func awaitAccess(_ cluster: Client) async -> String? {
        var hasComplained = false
        while true {
            do {
                var missing: [String] = []
                for grant in grants
                where try await cluster.request(.get, "/api/access/check?grant=\(grant)")["allowed"] != true {
                    missing.append("`\(grant)`")
                }
                if missing.isEmpty { return try await cluster.request(.get, "/api/access/me")["agent_id"]?.string }
                printError("the gateway lacks \(missing.joined(separator: ", ")); \(advice)")
                exit(1)
            } catch {
                // A node may be starting, or may not have received a new token yet.
                if !exchange(&hasComplained, with: true) {
                    printError(describe(error) + (error is APIError ? "; \(advice)" : ""))
                }
                try? await Task.sleep(for: .milliseconds(200))
            }
        }
    }

    // MARK: - Metrics

    func count(_ ending: GatewayFrame.Ending) {
        attempts.add(1, ordering: .relaxed)
        if ending.failure != nil { failures.add(1, ordering: .relaxed) }
    }

    /// The metrics in the Prometheus text format.
    var metrics: String {
        var lines = [
            "hypha_llm_links \(nodes.linkCount)", "hypha_llm_attempts_total \(attempts.load(ordering: .relaxed))",
            "hypha_llm_failures_total \(failures.load(ordering: .relaxed))",
        ]
        let all = providers.status(for: 0).sorted { $0.key < $1.key }
        lines += all.map { "hypha_llm_provider_calls{provider=\(JSONValue.name($0.key))} \($0.value.otherCalls)" }
        lines += all.map {
            "hypha_llm_provider_failing{provider=\(JSONValue.name($0.key))} \($0.value.isFailing ? 1 : 0)"
        }
        return lines.joined(separator: "\n") + "\n"
    }
}

/// Logs only the first error of an outage.
final class LastError: Sendable {
    private let isLogged = Atomic(false)

    func log(_ error: any Error) { if !isLogged.exchange(true, ordering: .relaxed) { printError(describe(error)) } }
    func clear() { isLogged.store(false, ordering: .relaxed) }
}
