import HyphaClient
import CLISupport
import JSON

/// `hypha tenant create`: creates a tenant. Every node then runs a separate core for its data.
struct TenantCreateCommand: AsyncCommand {
    var settings = Administration()
    var name = ""

    static let page = HelpPage(
        name: "tenant create", summary: "Create a tenant, who shares the nodes with others and nothing else.",
        detail: "Then make tokens for its callers: hypha token create NAME --tenant TENANT.",
        examples: [("tenant create acme", "acme's agents see only each other")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "Lower-case letters, digits and hyphens")] }
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }

    func execute() async throws {
        let client = try settings.client()
        func reachableNodes(_ client: Client) async -> Int {
            (try? await client.request(.get, "/api/cluster"))?["reachable"]?.wholeNumber ?? 0
        }
        let nodes = await reachableNodes(client)
        let made = try await client.request(.put, "/api/access/tenants/\(name)")
        var options = settings
        options.tenant = name
        let tenantClient = try options.client()
        var served = await reachableNodes(tenantClient)
        for _ in 0..<100 where served < nodes {
            try await Task.sleep(for: .milliseconds(50))
            served = await reachableNodes(tenantClient)
        }
        say(settings.access.json ? line(made) : "\(name) is served by \(served) of \(nodes) nodes\n")
    }
}

struct TenantListCommand: AsyncCommand {
    var settings = Administration()

    static let page = HelpPage(
        name: "tenant list", summary: "List the tenants.", examples: [("tenant list --json", "for programs")])
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }

    func execute() async throws { try await settings.list("/api/access/tenants", ["NAME": "name"]) }
}

struct TenantRemoveCommand: AsyncCommand {
    var settings = Administration()
    var name = ""

    static let page = HelpPage(
        name: "tenant remove", summary: "Remove a tenant: no node serves it any more.",
        detail:
            "Its tokens end. Its files stay below `tenants` in the data directories; a new tenant of the same name starts empty.",
        examples: [("tenant remove acme", "")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The tenant's name")] }
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/access/tenants/\(name)")
        say("no node serves \(name) any more\n")
    }
}
