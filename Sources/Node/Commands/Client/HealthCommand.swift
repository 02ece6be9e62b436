import HyphaClient
import CLISupport
import JSON

/// `hypha health`: reports a node's health through the exit code, for containers that have no `curl`.
struct HealthCommand: AsyncCommand {
    var access = Access()
    var isAliveEnough = false

    static let page = HelpPage(
        name: "health", summary: "Tell by the exit code whether a node is ready.",
        detail: """
            0: the node is ready for clients. 1: it is not, for example because it still reads what it has missed, or does
            not answer at all; standard error says why.
            """,
        examples: [("health", "ready?"), ("health --alive", "does it answer at all? For a liveness probe")])
    static var flags: [Flag<Self>] {
        [.toggle("alive", \.isAliveEnough, "Any answer will do", variable: false)] + Access.flags(\.access)
    }

    func execute() async throws {
        let response = try await access.client.send(.init(.get, "/health"), to: access.node)
        guard let health = try? JSONValue(response.body), let name = health["name"]?.plain else {
            throw ConnectionError(.invalidResponse, access.node, "GET /health returned HTTP \(response.status)")
        }
        let isReady = response.status == 200
        let status = isReady ? "ready" : health["status"]?.plain ?? "not ready"
        let peers = health["peers_alive"]?.plain ?? "?"
        say(access.json ? line(health) : "\(printable(name)) is \(printable(status)), with \(peers) peers\n")
        guard isReady || isAliveEnough else { throw ExitCode.failure }
    }
}
