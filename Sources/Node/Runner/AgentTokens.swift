import CLISupport
import HyphaClient
import JSON
import Transport

/// The tokens that `hypha run` gives to its agents: one for each name, which it renews for as long as it runs.
///
/// A token is never revoked here, because that would also fail the executions that its agent has started.
actor AgentTokens {
    private struct Token: Sendable {
        let id: String, secret: String
        var renewAtMs: UInt64
    }

    private static let lifetimeMs: UInt64 = 3_600_000

    private let cluster: Client
    private let log: @Sendable (_ agent: String, _ text: String) -> Void
    private var tokens: [String: Token] = [:]
    /// Concurrent tasks of one agent share a request.
    private var creations: [String: Task<Token, any Error>] = [:]

    init(_ cluster: Client, log: @escaping @Sendable (String, String) -> Void) {
        (self.cluster, self.log) = (cluster, log)
    }

    /// - Parameter verifies: Whether to replace a token that the cluster no longer knows.
    func token(for agent: String, verifies: Bool) async throws -> String {
        if verifies { await renew(agent) }
        if let known = tokens[agent] { return known.secret }
        let creation = creations[agent] ?? Task { try await create(for: agent) }
        creations[agent] = creation
        defer { creations[agent] = nil }
        let token = try await creation.value
        tokens[agent] = token
        return token.secret
    }

    /// Polls the wall clock, which jumps when a machine wakes from sleep.
    func keepRenewing() async throws {
        while true {
            try await Task.sleep(for: .milliseconds(500))
            for (agent, token) in tokens where token.renewAtMs <= WallClock.milliseconds() { await renew(agent) }
        }
    }

    /// Lets all tokens expire in a few seconds. The margin is for the difference between clocks.
    func expire() async {
        for token in tokens.values { try? await setExpiry(of: token, inMs: 5_000) }
    }

    private func create(for agent: String) async throws -> Token {
        let nowMs = WallClock.milliseconds()
        let body: JSONValue = [
            "subject": .string(agent), "roles": ["agent"], "expires_at": .number(Int(nowMs + Self.lifetimeMs)),
        ]
        let created: JSONValue
        do {
            created = try await cluster.request(.post, "/api/access/tokens?ack=peer", body: body, retry: .idempotent)
        } catch let error as APIError where error.status == 403 {
            throw Problem(
                "cannot create a token for \(agent): \(error.message); or share your own with --env HYPHA_TOKEN")
        }
        guard let id = created["id"]?.string, let secret = created["token"]?.string else {
            throw Problem("the node's response has no token")
        }
        return Token(id: id, secret: secret, renewAtMs: nowMs + Self.lifetimeMs / 2)
    }

    private func renew(_ agent: String) async {
        guard let token = tokens[agent] else { return }
        let nowMs = WallClock.milliseconds()
        do {
            try await setExpiry(of: token, inMs: Self.lifetimeMs)
            tokens[agent]?.renewAtMs = nowMs + Self.lifetimeMs / 2
        } catch let error as APIError where error.status == 404 {
            tokens[agent] = nil
        } catch {
            // A revoked token is kept, so that the agent stays locked out until `hypha run` is restarted.
            log(agent, "cannot renew its token: \(describe(error))")
            tokens[agent]?.renewAtMs = nowMs + 60_000
        }
    }

    private func setExpiry(of token: Token, inMs ms: UInt64) async throws {
        try await cluster.request(
            .patch, "/api/access/tokens/\(token.id)", body: ["expires_at": .number(Int(WallClock.milliseconds() + ms))])
    }
}
