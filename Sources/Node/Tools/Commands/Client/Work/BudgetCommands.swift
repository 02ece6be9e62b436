import CLISupport
import HyphaClient
import JSON

struct BudgetListCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "budget list", summary: "List the budgets for model calls, and their unavailable shares.",
        examples: [("budget list", "show how much is spent and left")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let budgets = try await settings.client().items("/api/budgets").items
        guard !settings.options.json else { return printOutput(budgets.map(line).joined()) }
        guard !budgets.isEmpty else { return printOutput("no budgets\n") }
        var table = Table(
            ["SCOPE", "NAME", "PER", "UNIT", "AMOUNT", "SPENT", "RESERVED", "LEFT", "UNAVAILABLE"],
            rightAligned: [4, 5, 6, 7, 8])
        for budget in budgets {
            let scope = cell(budget["scope"]) + (budget["locked"] == .bool(true) ? " (locked)" : "")
            for unit in ["usd", "tokens"] where budget[unit] != nil {
                let amounts = ["", "_spent", "_reserved", "_left", "_unavailable"].map { suffix -> String in
                    budget[unit + suffix].map { unit == "usd" ? fixed($0.double ?? 0, 4) : cell($0) } ?? ""
                }
                table.add([scope, cell(budget["name"]), cell(budget["per"]), unit] + amounts)
            }
        }
        printOutput(table.text + unavailableSharesText(of: budgets))
    }
}

/// A line for each node whose share of one of these budgets is unavailable.
func unavailableSharesText(of budgets: [JSONValue]) -> String {
    let messages = budgets.flatMap { $0["unavailable"]?.elements ?? [] }.compactMap { $0["message"]?.string }
    return Set(messages).sorted().map { "a share is unavailable: \(printable($0))\n" }.joined()
}

struct BudgetReleaseCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "budget release", summary: "Make the shares of nodes that have lost their data available again.",
        detail: """
            All spending on record still counts. If such a node has called models while it was cut off, or just before it
            failed, no peer knows that spending, and a budget can be exceeded by as much.
            """,
        examples: [("budget release", "after a node was wiped, replaced or restored")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let result = try await settings.client().request(.post, "/api/budgets/release")
        guard !settings.options.json else { return printOutput(line(result)) }
        let lines = (result["nodes"]?.elements ?? []).map { "released the shares of \(printable($0.plain))\n" }
        printOutput(lines.isEmpty ? "no share is lost\n" : lines.joined())
    }
}
