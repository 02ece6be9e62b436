import CLISupport
import HyphaClient
import JSON

/// A tenant's cap: the locked budget that covers all its model calls.
private struct TenantCap {
    static let path: Client.Path = "/api/budgets/cluster"

    let settings: OperatorOptions

    /// Returns nil if the tenant has no cap, and throws if there is no such tenant.
    func find() async throws -> JSONValue? {
        var outside = settings
        outside.tenant = ""
        let tenants = try await outside.client().items("/api/access/tenants").items
        guard tenants.contains(where: { $0["name"]?.string == settings.tenant }) else {
            throw Problem("there is no tenant \(settings.tenant); `hypha tenant list` shows the tenants")
        }
        do {
            let budget = try await settings.client().request(.get, Self.path)
            return budget["locked"] == .bool(true) ? budget : .none
        } catch let error as APIError where error.isAbsent {
            return .none
        }
    }

    @discardableResult func require() async throws -> JSONValue {
        if let cap = try await find() { return cap }
        throw Problem("\(settings.tenant) has no cap; set one with `hypha tenant set-cap`")
    }

    func show(_ cap: JSONValue) {
        let columns: Columns = [
            "PER": "per", "USD": "usd", "USD SPENT": "usd_spent", "TOKENS": "tokens", "TOKENS SPENT": "tokens_spent",
        ]
        printOutput(settings.options.json ? line(cap) : tableText([cap], columns) + unavailableSharesText(of: [cap]))
    }
}

struct TenantShowCapCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "tenant show-cap", summary: "Show the most that a tenant may spend on models.",
        examples: [("tenant show-cap acme", "the cap and the spending")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.settings.tenant, "The tenant's name")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        let cap = TenantCap(settings: settings)
        cap.show(try await cap.require())
    }
}

struct TenantSetCapCommand: AsyncCommand {
    var settings = OperatorOptions()
    var usd: Double?, tokens: Int?, period: String?

    static let page = HelpPage(
        name: "tenant set-cap", summary: "Set the most that a tenant may spend on models.",
        detail: """
            The tenant can see its cap, and cannot change it. Dollars are counted at the cluster's prices,
            except where you have set one in the tenant.
            """,
        examples: [("tenant set-cap acme --usd 100 --per month", "limit acme to $100 a month")])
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
        ] + OperatorOptions.flags(\.settings, includesTenant: false)
    }

    func check() throws(UsageError) {
        if usd == nil, tokens == nil { throw Self.usageError("an amount is missing; add --usd or --tokens") }
    }

    func execute() async throws {
        let cap = TenantCap(settings: settings)
        let current = try await cap.find()
        // Another period would begin a new count.
        let body = JSONValue.members([
            "usd": usd.map { JSONValue($0) }, "tokens": tokens.map { .number($0) },
            "per": period.map { .string($0) } ?? current?["per"],
        ])
        cap.show(try await settings.client().request(.put, TenantCap.path, body: body))
    }
}

struct TenantRemoveCapCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "tenant remove-cap", summary: "Remove a tenant's cap.",
        examples: [("tenant remove-cap acme", "let acme spend without a limit")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.settings.tenant, "The tenant's name")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        try await TenantCap(settings: settings).require()
        try await settings.client().request(.delete, TenantCap.path)
        settings.options.confirm("removed the cap of \(settings.tenant)")
    }
}
