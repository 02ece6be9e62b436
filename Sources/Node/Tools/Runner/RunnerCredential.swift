import CLISupport
import HyphaClient
import JSON
import Transport

/// The credential of `hypha run` itself, without which it can neither register agents nor renew their tokens.
struct RunnerCredential: Sendable {
    /// One refusal is not final, because a node may not have received a new token or its renewal yet.
    private static let maximumRefusals = 5

    /// One client for each node.
    private let clients: [Client]
    private var renewAtMs: UInt64 = 0
    /// The rounds in which a node has refused the credential, since a node last accepted it.
    private var refusals = 0

    init(_ token: String, nodes: [NodeURL]) {
        clients = nodes.map { Client.forUser([$0], token: token, retryTimeout: .zero) }
    }

    /// Keeps renewing the credential if that is allowed, and returns once it has ended. Throws only when cancelled.
    mutating func maintain() async throws -> Problem {
        while true {
            if let refusal = await askNodes() {
                refusals += 1
                if refusals == Self.maximumRefusals {
                    return Problem(
                        "the cluster refuses the runner's credential (\(printable(refusal.message))); set HYPHA_TOKEN "
                            + "or run `hypha login`, and start `hypha run` again")
                }
            }
            try await Task.sleep(for: .seconds(2))
        }
    }

    /// Returns a node's refusal, unless another node accepts the credential.
    private mutating func askNodes() async -> APIError? {
        var refusal: APIError?
        for client in clients {
            let nowMs = WallClock.milliseconds()
            let isDue = renewAtMs <= nowMs
            do {
                let response: JSONValue = try await withTimeout(ms: 5_000, throwing: CancellationError()) {
                    guard isDue else { return try await client.request(.get, "/api/access/me") }
                    return try await client.request(.post, "/api/access/me/renew", body: [:])
                }
                if isDue {
                    let untilMs: UInt64 = ISOTime.milliseconds(response["expires_at"]?.string ?? "") ?? .max
                    renewAtMs = nowMs / 2 + untilMs / 2
                }
                refusals = 0
                return nil
            } catch {
                guard let error = error as? APIError else { continue }
                if error.status == 401 { refusal = error }
                // The credential is not renewable.
                if error.status == 403 || error.status == 409 { renewAtMs = .max }
            }
        }
        return refusal
    }
}
