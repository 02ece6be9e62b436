import HyphaClient
import CLISupport
import JSON

/// `hypha tenant create`: creates a tenant. Every node then runs a separate `NodeCore` for the tenant's data.
struct TenantCreateCommand: AsyncCommand {
    var settings = OperatorOptions()
    var name = ""

    static let page = HelpPage(
        name: "tenant create", summary: "Create a tenant, whose data is isolated from other tenants on the same nodes.",
        detail: "Then create tokens for its clients: hypha token create NAME --tenant TENANT.",
        examples: [("tenant create acme", "acme's agents can see only each other")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "Lower-case letters, digits and hyphens")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        let client = try settings.client()
        func reachableNodes(_ client: Client) async -> Int {
            (try? await client.request(.get, "/api/cluster"))?["reachable"]?.wholeNumber ?? 0
        }
        let nodes = await reachableNodes(client)
        let made = try await client.request(.put, "/api/access/tenants/\(name)")
        var tenantSettings = settings
        tenantSettings.tenant = name
        let tenantClient = try tenantSettings.client()
        var served = await reachableNodes(tenantClient)
        for _ in 0..<100 where served < nodes {
            try await Task.sleep(for: .milliseconds(50))
            served = await reachableNodes(tenantClient)
        }
        printOutput(settings.options.json ? line(made) : "\(name) is served by \(served) of \(nodes) nodes\n")
    }
}

struct TenantListCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "tenant list", summary: "List the tenants.", examples: [("tenant list --json", "as JSON, for scripts")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws { try await settings.list("/api/access/tenants", ["NAME": "name"]) }
}

struct TenantRemoveCommand: AsyncCommand {
    var settings = OperatorOptions()
    var name = ""

    static let page = HelpPage(
        name: "tenant remove", summary: "Remove a tenant from all nodes.",
        detail:
            "Its tokens become invalid. Its files remain under `tenants` in the data directories, but are never reused.",
        examples: [("tenant remove acme", "remove the tenant acme")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The tenant's name")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/access/tenants/\(name)")
        settings.options.confirm("removed the tenant \(name)")
    }
}
