import HyphaClient
import CLISupport
import JSON
import Transport

struct MembersCommand: AsyncCommand {
    var access = Access()

    static let page = HelpPage(
        name: "members", summary: "Show who is in the cluster, as one node sees it.",
        examples: [
            ("members", "of the node at \(NodeURL.local)"),
            ("members --node http://127.0.0.1:5001 --json", "as JSON, seen by another"),
        ])
    static var flags: [Flag<Self>] { Access.flags(\.access) }

    func execute() async throws {
        let cluster = try await access.client.request(.get, "/api/cluster")
        say(access.json ? line(cluster) : await membersText(cluster) + waitingShares(cluster))
    }

    /// A line for each absent member that holds credits.
    private func waitingShares(_ cluster: JSONValue) async -> String {
        let absent = (cluster["members"]?.elements ?? []).filter { ["dead", "left"].contains($0["state"]?.plain) }
        guard !absent.isEmpty else { return "" }
        var waiting: [String: (credits: Int, accounts: Int)] = [:]
        guard let accounts = try? await access.client.items("/api/accounts").items else {
            return "the credits that wait at absent members are unknown: GET /api/accounts failed\n"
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
                "\($0.credits) credits of \($0.accounts) \($0.accounts == 1 ? "account" : "accounts") wait at \(name); "
                    + "if it is gone for good: hypha members remove \(name)\n"
            }
        }.joined()
    }
}

struct MembersRemoveCommand: AsyncCommand {
    var settings = Administration()
    var member = ""

    static let page = HelpPage(
        name: "members remove", summary: "Take a dead member off the roster, as it will not come back.",
        detail: "Majorities no longer count it, and another node takes over its shares of credits and budgets.",
        examples: [("members remove node-3", "by its name, or by its replica where several have the name")])
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }
    static var operands: [Operand<Self>] { [Operand("NAME", \.member, "The member's name or replica")] }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/cluster/members/\(member)")
        say("\(member) is removed\n")
    }
}

/// Formats the response of `GET /api/cluster` as a table.
func membersText(_ cluster: JSONValue) -> String {
    var table = Table(
        ["NAME", "STATE", "URL", "GOSSIP", "INCARNATION", "READ", "REPLICA", "FOUND BY", "ROSTER"], rightAligned: [5])
    let members = cluster["members"]?.elements ?? []
    let me = cluster["replica"]?.plain
    for member in members {
        let cell = { (key: String) in member[key].map { $0 == .null ? "" : $0.plain } ?? "" }
        let mark = me != nil && cell("replica") == me ? " *" : ""
        let state = member["impaired"] == nil ? cell("state") : cell("roster") == "none" ? "removed" : "impaired"
        table.add([
            cell("name") + mark, state, cell("url"), cell("gossip"), cell("incarnation"), read(member["read"]),
            cell("replica"), cell("found"), cell("roster"),
        ])
    }
    let roster = members.filter { $0["roster"]?.plain != "none" }
    let reachable = roster.count { $0["state"]?.plain == "alive" }
    let name = printable(cluster["name"]?.plain ?? "?")
    return table.text + "\(reachable) of \(roster.count) reachable from \(name) (*)\n"
}

/// How many entries of all logs a member has read. In a quiet cluster, equal numbers mean equal logs.
private func read(_ vector: JSONValue?) -> String {
    guard case .object(let logs)? = vector else { return "" }
    return "\(Int(logs.reduce(0) { $0 + ($1.value.double ?? 0) }))"
}
