import CLISupport
import JSON

/// The roles and grants of an agent's token (docs/reference/runner.md).
struct AgentPermissions: Hashable, Sendable {
    var roles: Set<String> = []
    var grants: Set<String> = []

    /// Every agent may do the tasks that it is given, call models, and use blobs and its own namespace.
    static let minimal = Self(grants: [
        "act agent {me}", "work task >", "use model >", "read context agent.{me}", "write context agent.{me}",
        "read blob >", "write blob >",
    ])

    private static let workflowGrants = ["define task {me}", "manage task {me}"]

    /// The grants to learn in these scopes, to take part in these chats, and to find the other agents.
    static func swarm(scopes: Set<String>, chats: Set<String>) -> Self {
        let resources = scopes.map { "scope \($0)" } + chats.map { "chat \($0)" }
        guard !resources.isEmpty else { return Self() }
        return Self(grants: Set(resources.flatMap { ["read \($0)", "write \($0)"] } + ["read agent >"]))
    }

    /// The grants to offer exactly these capabilities, and to take their tasks.
    static func offering(_ capabilities: [String]) -> Self {
        Self(grants: Set(capabilities.map { CapabilityGrant.text(for: Name($0)) }))
    }

    var definesWorkflow: Bool { !grants.isDisjoint(with: Self.workflowGrants) }

    /// As in a file's settings; empty if there are none.
    var settingsText: String {
        [("role", roles), ("can", grants)].filter { !$1.isEmpty }
            .map { "\($0)=\($1.sorted().joined(separator: ", "))" }.joined(separator: " ")
    }

    func union(_ other: Self) -> Self { Self(roles: roles.union(other.roles), grants: grants.union(other.grants)) }

    /// The grants that follow from the definitions in a Python file. Any imported module could send these, so they
    /// include neither the cluster's settings nor the names and workflows of others.
    static func inferred(_ grants: [String]) throws(Problem) -> Self {
        let allowed = ["read task ", "start task ", "read agent ", "write agent "]
        let exact = workflowGrants + ["read context >", "write context >"]
        if let other = grants.first(where: { !exact.contains($0) && !allowed.contains(where: $0.hasPrefix) }) {
            throw Problem("the process has requested `\(other)`; declare that with `# hypha: can=` in its file")
        }
        // Calling a workflow needs no access to the executions of its other callers.
        return Self(grants: Set(grants.map { $0.hasPrefix("read task ") ? "use" + $0.dropFirst(4) : $0 }))
    }
}
