import HyphaClient
import CLISupport
import JSON

/// `hypha health`: reports a node's health through the exit code, for containers that have no `curl`.
struct HealthCommand: AsyncCommand {
    var options = ClientOptions()
    var checksLivenessOnly = false

    static let page = HelpPage(
        name: "health", summary: "Check whether a node is ready.",
        detail: """
            The exit code is 0 if the node is ready for clients. It is 1 if the node is unreachable or not ready, for
            example because it is still catching up with its peers. With several nodes, all are checked and all must be ready.
            Warnings, such as a limit that is near, are printed too. They do not change the exit code.
            """,
        examples: [("health", "readiness probe"), ("health --alive", "liveness probe")])
    static var flags: [Flag<Self>] {
        [
            .toggle(
                "alive", \.checksLivenessOnly, "Succeed if the node responds, even if it is not ready", variable: false)
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        var isHealthy = true
        for node in options.nodes {
            do { isHealthy = try await check(node) && isHealthy } catch {
                printError(describe(error))
                isHealthy = false
            }
        }
        guard isHealthy else { throw ExitCode.failure }
    }

    private func check(_ node: NodeURL) async throws -> Bool {
        var response = try await options.client.send(.init(.get, "/health"), to: node)
        if response.status == 401 {
            // A token only adds details. It may have ended, or belong to the cluster from before a restore.
            printError("\(node) does not accept your token; for the details of warnings, run `hypha login \(node)`")
            let anonymous = Client.forUser([node], token: "", retryTimeout: .zero)
            response = try await anonymous.send(.init(.get, "/health"), to: node)
        }
        guard let health = try? JSONValue(response.body), let name = health["name"]?.plain else {
            throw ConnectionError(.invalidResponse, node, "GET /health returned HTTP \(response.status)")
        }
        let isReady = response.status == 200
        let status = isReady ? "ready" : "not ready (\(health["status"]?.plain ?? "no status"))"
        let count = health["peers_alive"]?.plain ?? "?"
        let peers = count == "1" ? "1 peer" : "\(count) peers"
        printOutput(options.json ? line(health) : "\(printable(name)) is \(printable(status)), with \(peers)\n")
        if !options.json, let reason = health["reason"]?.string { printOutput("  reason: \(printable(reason))\n") }
        for warning in health["warnings"]?.elements ?? [] where !options.json {
            let tenant = (warning["tenant"]?.plain).map { "tenant \($0): " } ?? ""
            printOutput("  warning: \(printable(tenant + (warning["message"]?.plain ?? "")))\n")
        }
        return isReady || checksLivenessOnly
    }
}
