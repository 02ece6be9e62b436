import Client
import JSON

/// `hypha health`: reports a node's health through the exit code, for containers that have no `curl`.
struct HealthCommand: Command {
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

    func run() throws {
        let answer = try HTTPClient(access.node).ask("GET", "/health")
        guard let health = try? JSONValue(answer.body), let name = health["name"]?.plain else {
            throw ClientError.notANode(access.node, reason: "GET /health is answered with HTTP \(answer.status)")
        }
        let isReady = answer.status == 200
        let status = isReady ? "ready" : health["status"]?.plain ?? "not ready"
        let peers = health["peers_alive"]?.plain ?? "?"
        say(access.json ? line(health) : "\(printable(name)) is \(printable(status)), with \(peers) peers\n")
        guard isReady || isAliveEnough else { throw ExitCode.failure }
    }
}
