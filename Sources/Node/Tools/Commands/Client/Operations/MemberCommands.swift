import HyphaClient
import CLISupport
import JSON
import Transport

struct MemberListCommand: AsyncCommand {
    var options = ClientOptions()

    static let page = HelpPage(
        name: "member list", summary: "List the cluster's members, as one node sees them.",
        examples: [
            ("member list", "as seen by the node at \(NodeURL.local)"),
            ("member list --node http://127.0.0.1:5001 --json", "as seen by another node, in JSON"),
        ])
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        let cluster = try await options.client.request(.get, "/api/cluster")
        printOutput(options.json ? line(cluster) : await membersText(cluster) + absentCreditsText(cluster))
    }

    /// Returns a line of text for each dead or departed node that still holds a share of the agents' credits.
    private func absentCreditsText(_ cluster: JSONValue) async -> String {
        let absent = (cluster["members"]?.elements ?? []).filter { ["dead", "left"].contains($0["state"]?.plain) }
        guard !absent.isEmpty else { return "" }
        var waiting: [String: (credits: Int, accounts: Int)] = [:]
        guard let accounts = try? await options.client.items("/api/accounts").items else {
            return "cannot determine the credits held by absent members: GET /api/accounts failed\n"
        }
        for case .object(let shares)? in accounts.map({ $0["waiting"] }) {
            for (node, credits) in shares {
                let sum = waiting[node] ?? (0, 0)
                waiting[node] = (sum.credits + Int(credits.double ?? 0), sum.accounts + 1)
            }
        }
        return absent.compactMap { member in
            let name = printable(member["name"]?.plain ?? "?")
            return waiting[member["replica"]?.plain ?? ""].map {
                "\($0.credits) credits of \($0.accounts) \($0.accounts == 1 ? "account" : "accounts") are held by \(name); "
                    + "if it will not return, run: hypha member remove \(name)\n"
            }
        }.joined()
    }
}

struct MemberRemoveCommand: AsyncCommand {
    var settings = OperatorOptions()
    var member = ""
    var isForced = false

    static let page = HelpPage(
        name: "member remove", summary: "Permanently remove a dead member from the roster.",
        detail: """
            Majorities no longer count it, and another node takes over its shares of credits and budgets. The node that
            receives the command must reach a majority. Use --force only if the unreachable members have stopped for good.
            If most voters were replaced at once, --force and the name of a successor give up its earlier disk.
            """,
        examples: [
            ("member remove node-3", "by name, or by replica id if the name is ambiguous"),
            ("member remove node-3 --force", "after the loss of most nodes"),
        ])
    static var flags: [Flag<Self>] {
        [.toggle("force", \.isForced, "Remove the member without a majority", variable: false)]
            + OperatorOptions.flags(\.settings, includesTenant: false)
    }
    static var operands: [Operand<Self>] { [Operand("NAME", \.member, "The member's name or replica")] }

    func execute() async throws {
        let path: Client.Path = "/api/cluster/members/\(member)"
        let result = try await settings.client().request(.delete, path.query(["force": isForced ? "true" : nil]))
        guard let successor = result["successor"]?.plain else {
            return settings.options.confirm("removed the member \(member)")
        }
        settings.options.confirm("gave up the earlier disk of \(successor); the running node stays a member")
    }
}

/// Formats the response of `GET /api/cluster` as a table.
func membersText(_ cluster: JSONValue) -> String {
    var table = Table(
        ["NAME", "STATE", "URL", "GOSSIP", "INCARNATION", "READ", "REPLICA", "VERSION", "FOUND BY", "ROSTER"],
        rightAligned: [5])
    let members = cluster["members"]?.elements ?? []
    let me = cluster["replica"]?.plain
    for member in members {
        let cell = { (key: String) in member[key].map { $0 == .null ? "" : $0.plain } ?? "" }
        let mark = me != nil && cell("replica") == me ? " *" : ""
        let state = member["impaired"] == nil ? cell("state") : cell("roster") == "none" ? "removed" : "impaired"
        table.add([
            cell("name") + mark, state, cell("url"), cell("gossip"), cell("incarnation"), read(member["read"]),
            cell("replica"), cell("version"), cell("found"),
            cell("roster") + (member["copied_percent"].map { " \($0.plain)%" } ?? ""),
        ])
    }
    let roster = members.filter { $0["roster"]?.plain != "none" }
    let reachable = roster.count { $0["state"]?.plain == "alive" }
    let name = printable(cluster["name"]?.plain ?? "?")
    return table.text + "\(reachable) of \(roster.count) reachable from \(name) (*)\n"
}

/// The sum of a member's version vector, which is the number of log entries that it has applied. When nothing is being
/// written, members with the same number have the same entries.
private func read(_ vector: JSONValue?) -> String {
    guard case .object(let logs)? = vector else { return "" }
    return "\(Int(logs.reduce(0) { $0 + ($1.value.double ?? 0) }))"
}
