import Client
import Glibc
import JSON

/// `hypha tenant create`: creates a tenant. Every node then runs a separate core for its data.
struct TenantCreateCommand: Command {
    var settings = Administration()
    var name = ""

    static let page = HelpPage(
        name: "tenant create", summary: "Create a tenant, who shares the nodes with others and nothing else.",
        detail: "Then make tokens for its callers: hypha token create NAME --tenant TENANT.",
        examples: [("tenant create acme", "acme's agents see only each other")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "Lower-case letters, digits and hyphens")] }
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }

    func run() throws {
        let client = try settings.client()
        func members(_ client: HTTPClient) -> Int {
            Int((try? client.json("GET", "/api/cluster").0)?["reachable"]?.plain ?? "") ?? 0
        }
        let nodes = members(client)
        let (made, _) = try client.json("PUT", "/api/access/tenants/\(part(name))")
        var inTenant = client
        inTenant.tenant = name
        for _ in 0..<100 where members(inTenant) < nodes { usleep(50_000) }
        let served = members(inTenant)
        say(settings.access.json ? line(made) : "\(name) is served by \(served) of \(nodes) nodes\n")
    }
}

struct TenantListCommand: Command {
    var settings = Administration()

    static let page = HelpPage(
        name: "tenant list", summary: "List the tenants.", examples: [("tenant list --json", "for programs")])
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }

    func run() throws { try settings.list("/api/access/tenants", ["NAME": "name"]) }
}

struct TenantRemoveCommand: Command {
    var settings = Administration()
    var name = ""

    static let page = HelpPage(
        name: "tenant remove", summary: "Remove a tenant: no node serves it any more.",
        detail:
            "Its tokens end. Its files stay below `tenants` in the data directories; a new tenant of the same name starts empty.",
        examples: [("tenant remove acme", "")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The tenant's name")] }
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }

    func run() throws {
        _ = try settings.client().json("DELETE", "/api/access/tenants/\(part(name))")
        say("no node serves \(name) any more\n")
    }
}
