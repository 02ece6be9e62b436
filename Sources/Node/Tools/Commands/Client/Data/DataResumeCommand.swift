import CLISupport
import HyphaClient
import JSON

struct DataResumeCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "data resume", summary: "Continue all work that a restore has paused.",
        detail: """
            Work that has run since the backup runs again, so cancel that first. Without --tenant, the command also
            covers all tenants. It is safe to repeat.
            """,
        examples: [("data resume --data ~/hypha", "with the key that the node keeps in its data directory")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        // The key may come from a pipe, so it is read only once.
        let token = try settings.source.token()
        func client(for tenant: String?) -> Client { .forUser(settings.options.nodes, token: token, tenant: tenant) }
        let own = client(for: settings.tenant.isEmpty ? nil : settings.tenant)
        var isResumed = try await Self.resume(own)
        let tenants = settings.tenant.isEmpty ? try await Self.tenants(own) : []
        for tenant in tenants where try await Self.resume(client(for: tenant)) { isResumed = true }
        let text = isResumed ? "resumed the work of the backup\n" : "no restore has paused any work\n"
        printOutput(settings.options.json ? line(["resumed": .bool(isResumed)]) : text)
    }

    private static func resume(_ client: Client) async throws -> Bool {
        try await client.request(.post, "/api/restore/resume", retry: .idempotent)["resumed"] == .bool(true)
    }

    /// A tenant's own operator sees none.
    private static func tenants(_ client: Client) async throws -> [String] {
        do {
            return try await client.items("/api/access/tenants").items.compactMap { $0["name"]?.string }
        } catch let error as APIError where error.status == 403 { return [] }
    }
}
