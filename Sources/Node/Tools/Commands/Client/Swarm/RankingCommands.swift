import CLISupport
import HyphaClient
import JSON

struct SignalChooseCommand: AsyncCommand {
    var options = ClientOptions()
    var scope = ""
    var patterns: [String] = []

    static let page = HelpPage(
        name: "signal choose", summary: "Print the pattern to try next.",
        detail: """
            Each pattern is chosen with the probability that it is the best one, so new patterns are tried too. Send the
            outcome with hypha signal report.
            """,
        examples: [("signal choose dates iso day-first month-first", "choose one of three approaches")])
    static var operands: [Operand<Self>] {
        [scopeOperand(\.scope), .list("PATTERN", \.patterns, "The approaches to choose from")]
    }
    static var flags: [Flag<Self>] { ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws {
        let pattern = try await options.client.choose(from: patterns, in: scope)
        printOutput(options.json ? line(["pattern": .string(pattern)]) : "\(printable(pattern))\n")
    }
}

struct SignalRankCommand: AsyncCommand {
    var options = ClientOptions()
    var scope = ""

    static let page = HelpPage(
        name: "signal rank", summary: "Show how often each pattern of a scope succeeds, the best first.",
        detail: "The counts are fractional, because old outcomes weigh less than new ones.",
        examples: [("signal rank dates", "compare the approaches")])
    static var operands: [Operand<Self>] { [scopeOperand(\.scope)] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        let client = options.client
        let ranks = try await client.items(from: client.send(.init(.get, "/api/rankings/\(scope)")))
        printOutput(options.json ? ranks.map(line).joined() : rankingText(ranks.map(Rank.init), scope: scope))
    }
}

/// Formats a ranking as a table, with a bar for each success rate.
func rankingText(_ ranks: [Rank], scope: String) -> String {
    guard !ranks.isEmpty else {
        return "no outcomes in \(printable(scope)); report one with `hypha signal report SCOPE PATTERN success`\n"
    }
    var table = Table(["PATTERN", "SUCCESSES", "FAILURES", "RATE", "95% INTERVAL", ""], rightAligned: [1, 2, 3, 4])
    for rank in ranks {
        table.add([
            rank.pattern, fixed(rank.successes, 1), fixed(rank.failures, 1), percent(rank.successRate),
            "\(percent(rank.successRateLow)) to \(percent(rank.successRateHigh))", bar(rank.successRate, width: 20),
        ])
    }
    return table.text
}

func percent(_ share: Double) -> String { "\(fixed(share * 100, 0))%" }
