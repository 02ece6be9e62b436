import HyphaClient
import CLISupport
import Glibc
import JSON
import Synchronization
import Transport

/// What all requests of one gateway share.
package final class ModelGateway: Sendable {
    let router: Mutex<ModelRouter>
    let configuration: GatewayConfiguration
    /// A provider's key must not go to a server that only the authority of `hypha login` has certified.
    let pool = ConnectionPool(trust: .system(andFile: nil), connectTimeout: .seconds(10))
    let accounts: GatewayAccounts
    let answers: KeptAnswers
    let counters = Mutex<[String: Int]>([:])

    init(_ configuration: GatewayConfiguration, _ nodes: [NodeURL]) {
        (self.configuration, accounts, answers) = (configuration, GatewayAccounts(nodes), KeptAnswers(nodes))
        router = Mutex(ModelRouter(configuration))
    }

    func count(_ name: String) { counters.withLock { $0[name, default: 0] += 1 } }

    /// Serves clients and the cluster until the process ends. An empty `name` selects the default.
    package static func serve(
        _ configuration: GatewayConfiguration, at address: HostPort, nodes: [NodeURL], name: String
    ) throws {
        let gateway = ModelGateway(configuration, nodes)
        let server = try GatewayServer(gateway, GatewayTokens(nodes))
        try server.run(at: try address.resolve()[0]) { bound in
            let url = "http://\(HostPort(host: address.host, port: bound.port))"
            printError("models are asked at \(url)/v1")
            let fallback = "llm@\(address.host):\(bound.port)"
            BackgroundThread.start {
                let agent = Self.awaitAccess(nodes)
                GatewayWorker(name.isEmpty ? agent ?? fallback : name, at: url, nodes, gateway).start()
            }
        }
    }

    /// Waits for a node, and exits if the gateway lacks a grant there. Returns the agent that its token stands for.
    private static func awaitAccess(_ nodes: [NodeURL]) -> String? {
        let grants = ["read cluster gateway", "write cluster gateway", "read task >", "write task >"]
        let advice = "set HYPHA_TOKEN to the result of `hypha token create llm --role gateway`"
        let cluster = Client.forUser(nodes, retryTimeout: .seconds(1))
        var hasComplained = false
        while true {
            do {
                var missing: [String] = []
                for grant in grants {
                    let result = try cluster.blockingRequest(.get, "/api/access/check?grant=\(grant)")
                    if result["allowed"] != .bool(true) { missing.append("`\(grant)`") }
                }
                if missing.isEmpty { return try cluster.blockingRequest(.get, "/api/access/me")["agent_id"]?.string }
                printError("the gateway lacks \(missing.joined(separator: ", ")); \(advice)")
                exit(1)
            } catch {
                // A node may be starting, or may not have received a new token yet.
                var message = describe(error)
                if error is APIError { message += "; \(advice)" }
                if !hasComplained { printError(message) }
                hasComplained = true
                poll(nil, 0, 200)
            }
        }
    }
}
