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

/// `hypha tenant cap`: manages the locked budget that covers all model calls of a tenant.
struct TenantCapCommand: AsyncCommand {
    var settings = OperatorOptions()
    var usd: Double?, tokens: Int?, period: String?
    var removes = false

    static let page = HelpPage(
        name: "tenant cap", summary: "Show or set the most that a tenant may spend on models.",
        detail: """
            The tenant can see its cap, and cannot change it. Dollars are counted at the cluster's prices,
            except where you have set one in the tenant.
            """,
        examples: [
            ("tenant cap acme --usd 100 --per month", "limit acme to $100 a month"),
            ("tenant cap acme", "show the cap and the spending"),
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.settings.tenant, "The tenant's name")] }
    static var flags: [Flag<Self>] {
        [
            .value(
                "usd", "DOLLARS", \.usd, "The limit in dollars", variable: false,
                Read.decimal("a number from 0 to 1000000") { (0...1_000_000).contains($0) }),
            .value(
                "tokens", "COUNT", \.tokens, "The limit in tokens", variable: false, Read.integer(0...1_000_000_000_000)
            ),
            .value(
                "per", "day|month|total", \.period, "The period", default: "the current one, or total", variable: false,
                Read.choice(["day", "month", "total"].map { ($0, $0) })),
            .toggle("remove", \.removes, "Remove the cap", variable: false),
        ] + OperatorOptions.flags(\.settings, includesTenant: false)
    }

    func execute() async throws {
        let (name, path, sets) = (settings.tenant, "/api/budgets/cluster" as Client.Path, usd != nil || tokens != nil)
        guard sets || period == nil else { throw Problem("--per needs --usd or --tokens") }
        guard !sets || !removes else { throw Problem("--remove takes no amount; leave one of them out") }
        var outside = settings
        outside.tenant = ""
        let (cluster, tenant) = try (outside.client(), settings.client())
        guard try await cluster.items("/api/access/tenants").items.contains(where: { $0["name"]?.string == name })
        else {
            throw Problem("there is no tenant \(name); `hypha tenant list` shows the tenants")
        }
        var cap = try await Self.locked(path, tenant)
        if sets {
            // Another period would begin a new count.
            let body = JSONValue.members([
                "usd": usd.map { JSONValue($0) }, "tokens": tokens.map { .number($0) },
                "per": period.map { .string($0) } ?? cap?["per"],
            ])
            cap = try await tenant.request(.put, path, body: body)
        }
        guard let cap else { throw Problem("\(name) has no cap; set one with --usd or --tokens") }
        if removes {
            try await tenant.request(.delete, path)
            return printOutput("removed the cap of \(name)\n")
        }
        let columns: Columns = [
            "PER": "per", "USD": "usd", "USD SPENT": "usd_spent", "TOKENS": "tokens", "TOKENS SPENT": "tokens_spent",
        ]
        printOutput(settings.options.json ? line(cap) : tableText([cap], columns) + unavailableSharesText(of: [cap]))
    }

    private static func locked(_ path: Client.Path, _ tenant: Client) async throws -> JSONValue? {
        do {
            let budget = try await tenant.request(.get, path)
            return budget["locked"] == .bool(true) ? budget : .none
        } catch let error as APIError where error.isAbsent {
            return .none
        }
    }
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
        printOutput("removed the tenant \(name)\n")
    }
}
