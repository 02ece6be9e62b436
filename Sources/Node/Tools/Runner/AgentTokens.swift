import CLISupport
import HyphaClient
import JSON
import Transport

/// The tokens that `hypha run` gives to its agents: one for each name and set of permissions. It renews them for as long as it
/// runs, except those that only replaced versions of a file have used. Agents cannot renew them.
///
/// A token is never revoked here, because that would also fail the executions that its agent has started.
actor AgentTokens {
    private struct Key: Hashable, Sendable {
        let agent: String, permissions: AgentPermissions
    }

    private struct Token: Sendable {
        let id: String, secret: String
        var renewAtMs: UInt64
    }

    private static let lifetimeMs: UInt64 = 3_600_000

    private let cluster: Client
    private let log: @Sendable (_ agent: String, _ text: String) -> Void
    private var tokens: [Key: Token] = [:]
    /// The deployments that have received each token.
    private var users: [Key: [Deployment]] = [:]
    /// Concurrent tasks of one agent share a request.
    private var creations: [Key: Task<Token, any Error>] = [:]

    init(_ cluster: Client, log: @escaping @Sendable (String, String) -> Void) {
        (self.cluster, self.log) = (cluster, log)
    }

    /// - Parameter verifies: Whether to replace a token that the cluster no longer knows.
    func token(for agent: String, _ permissions: AgentPermissions, in deployment: Deployment, verifies: Bool)
        async throws -> String
    {
        let key = Key(agent: agent, permissions: permissions)
        users[key] = (users[key] ?? []).filter { !$0.hasEnded && $0 !== deployment } + [deployment]
        if verifies { await renew(key) }
        if let known = tokens[key] { return known.secret }
        let creation = creations[key] ?? Task { try await create(key) }
        creations[key] = creation
        defer { creations[key] = nil }
        let token = try await creation.value
        tokens[key] = token
        return token.secret
    }

    /// Polls the wall clock, which jumps when a machine wakes from sleep.
    func keepRenewing() async throws {
        while true {
            try await Task.sleep(for: .milliseconds(500))
            await retireReplaced()
            for (key, token) in tokens where token.renewAtMs <= WallClock.milliseconds() { await renew(key) }
        }
    }

    /// Lets the tokens expire whose agents now run with other permissions. If that fails, they expire within the hour.
    private func retireReplaced() async {
        let used = Set(users.filter { !$0.value.allSatisfy(\.hasEnded) }.keys)
        let running = Set(used.map(\.agent))
        var replaced: [Token] = []
        for key in users.keys where !used.contains(key) && running.contains(key.agent) {
            users[key] = nil
            if let token = tokens.removeValue(forKey: key) { replaced.append(token) }
        }
        for token in replaced { try? await setExpiry(of: token, inMs: 5_000) }
    }

    /// Lets all tokens expire in a few seconds. The margin is for the difference between clocks.
    func expire() async {
        for token in tokens.values { try? await setExpiry(of: token, inMs: 5_000) }
    }

    private func create(_ key: Key) async throws -> Token {
        let nowMs = WallClock.milliseconds()
        let created = try await request(key, untilMs: nowMs + Self.lifetimeMs)
        if let missing = created["withheld_grants"]?.elements, !missing.isEmpty {
            let grants = missing.map { "`\($0.plain)`" }.joined(separator: ", ")
            log(key.agent, "the runner's token lacks \(grants), and so does this agent; \(Problem.adviceForRunner)")
        }
        guard let id = created["id"]?.string, let secret = created["token"]?.string else {
            throw Problem("the node's response has no token")
        }
        return Token(id: id, secret: secret, renewAtMs: nowMs + Self.lifetimeMs / 2)
    }

    private func request(_ key: Key, untilMs: UInt64) async throws -> JSONValue {
        let body: JSONValue = [
            "subject": .string(key.agent), "roles": .texts(key.permissions.roles.sorted()),
            "grants": .texts(key.permissions.grants.sorted()), "renewable": false, "expires_at": .number(Int(untilMs)),
        ]
        do {
            return try await cluster.request(.post, "/api/access/tokens?ack=peer", body: body, retry: .idempotent)
        } catch let error as APIError where error.status == 403 { throw Problem(runnerLacks: error) }
    }

    private func renew(_ key: Key) async {
        guard let token = tokens[key] else { return }
        let nowMs = WallClock.milliseconds()
        do {
            try await setExpiry(of: token, inMs: Self.lifetimeMs)
            tokens[key]?.renewAtMs = nowMs + Self.lifetimeMs / 2
        } catch let error as APIError where error.isAbsent {
            tokens[key] = nil
        } catch {
            // A revoked token is kept, so that the agent stays locked out until `hypha run` is restarted.
            log(key.agent, "cannot renew its token: \(describe(error))")
            tokens[key]?.renewAtMs = nowMs + 60_000
        }
    }

    private func setExpiry(of token: Token, inMs ms: UInt64) async throws {
        try await cluster.request(
            .patch, "/api/access/tokens/\(token.id)", body: ["expires_at": .number(Int(WallClock.milliseconds() + ms))])
    }
}

extension Problem {
    fileprivate static let adviceForRunner = "add that to the runner's role with `hypha role set`"

    /// A node has refused a request with which the runner prepares an agent's token.
    init(runnerLacks error: APIError) {
        self.init(
            "the runner's token is not sufficient: \(error.cause ?? error.message); \(Self.adviceForRunner), or share its "
                + "token with the agents through --env HYPHA_TOKEN")
    }
}
