import HyphaClient
import CLISupport
import JSON

struct SignalListCommand: AsyncCommand {
    var options = ClientOptions()
    var scope = ""
    /// `hypha signals` takes no operand, so it needs a flag.
    var scopeFlag: String?
    var pattern: String?
    var minimumStrength: Double?
    var at: UInt64?
    var clock = ClockOption()

    static let page = HelpPage(
        name: "signal list", summary: "List signals and their strengths, strongest first.",
        detail: ClockOption.explanation,
        examples: [
            ("signal list", "show all signals"),
            ("signal list ui.login --min-strength 0.2", "show the strong signals of one scope"),
        ])

    static var operands: [Operand<Self>] { [Operand("SCOPE", \.scope, "Only this scope", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            filterFlag("scope", "SCOPE", \.scopeFlag, "The same as the operand SCOPE"),
            filterFlag("pattern", "NAME", \.pattern, "Only this pattern"),
            .value(
                "min-strength", "NUMBER", \.minimumStrength, "Only signals with at least this strength",
                variable: false,
                Read.decimal("a number from 0 to 1") { (0...1).contains($0) }),
            .value(
                "at", "MS", \.at, "Evaluate at this time, in milliseconds since 1970", default: "now", variable: false,
                moment),
            ClockOption.flag(\.clock),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) { try Self.checkOne(of: ["SCOPE": !scope.isEmpty, "--scope": scopeFlag != nil]) }

    private static func moment(_ text: String) throws(BadValue) -> UInt64? {
        // The time must fit into a hybrid timestamp, which has 48 bits for the milliseconds.
        guard let value = UInt64(text), value < 1 << 48 else {
            throw BadValue(expected: "milliseconds since 1970, for example 1795254300000")
        }
        return value
    }

    func execute() async throws {
        let path = Client.Path("/api/signals").query([
            "scope": scope.isEmpty ? scopeFlag : scope, "pattern": pattern,
            "min_strength": minimumStrength.map { "\($0)" }, "at": at.map { "\($0)" },
        ])
        let response = try await clock.send(.init(.get, path), options)
        let name = { (signal: JSONValue) in (signal["scope"]?.plain ?? "", signal["pattern"]?.plain ?? "") }
        let sorted = try await options.client.items(from: response).sorted { a, b in
            let (x, y) = (a["strength"]?.double ?? 0, b["strength"]?.double ?? 0)
            return x != y ? x > y : name(a) < name(b)
        }
        printOutput(options.json ? sorted.map(line).joined() : signalsText(sorted, tick: response.tick))
    }
}

struct SignalWatchCommand: AsyncCommand {
    var options = ClientOptions()
    var scope = ""

    static let page = HelpPage(
        name: "signal watch", summary: "Print each change of a signal's strength, until Ctrl-C.",
        detail: "A strength of 0 means that the signal was deleted. Changes during a failover are not repeated.",
        examples: [("signal watch", "all signals"), ("signal watch 'ui.>'", "those of ui.login, ui.login.form, …")])
    static var operands: [Operand<Self>] {
        [Operand("SCOPE", \.scope, "Matching scopes: * is one segment, > the rest", isOptional: true)]
    }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        let filter: JSONValue = ["scope": .string(scope.isEmpty ? ">" : scope)]
        let session = Session(options.streamingClient, agent: nil) { _, _ in
            ["type": "subscribe", "signals": true, "filter": filter, "ref": 1]
        }
        let early = try await session.subscribe()
        printError("watching the signals of \(scope.isEmpty ? "all scopes" : printable(scope))")
        early.forEach(show)
        while true { show(try await session.next()) }
    }

    private func show(_ message: JSONValue) {
        guard message["type"] == "signal", let signal = message["data"] else { return }
        let names = ["last_updated", "scope", "pattern"].map { padded(printable(signal[$0]?.plain ?? "-"), 16) }
        let text = (names + [fixed(signal["strength"]?.double ?? 0, 3)]).joined(separator: "  ")
        printOutput(options.json ? line(signal) : text + "\n")
    }
}

struct SignalFollowCommand: AsyncCommand {
    var options = ClientOptions()
    var scope = ""
    var cursor: String?

    static let page = HelpPage(
        name: "signal follow", summary: "Print the proposals, rewards and penalties of a scope, until Ctrl-C.",
        detail: """
            If the connection is lost, the command resumes at the next --node, without losing an event. With --cursor, it
            prints the cursor after each event to standard error.
            """,
        examples: [
            ("signal follow dates", "new events"), ("signal follow dates --cursor earliest", "the stored ones first"),
        ])
    static var operands: [Operand<Self>] {
        [Operand("SCOPE", \.scope, "Matching scopes: * is one segment, > the rest")]
    }
    static var flags: [Flag<Self>] {
        [.value("cursor", "CURSOR", \.cursor, "Start after this cursor, or at `earliest`", variable: false, Read.text)]
            + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let start: Subscription.Start = cursor.map { .after(cursor: $0) } ?? .now
        let events = try await options.streamingClient.subscribe(to: [.scope(scope)], from: start)
        printError("following the events of \(printable(scope))")
        try await options.print(events, showsCursors: cursor != nil, as: eventText)
    }
}

/// Formats signals as a table with bars. `tick` is the time at which their strengths were evaluated.
func signalsText(_ signals: [JSONValue], tick: UInt64?) -> String {
    let moment = tick.map { " at \(ISOTime.text(milliseconds: $0))" } ?? ""
    if signals.isEmpty { return "no signals\(moment)\n" }
    var table = Table(["SCOPE", "PATTERN", "STRENGTH", "", "UPDATED"], rightAligned: [2])
    for signal in signals {
        let strength = signal["strength"]?.double ?? 0
        table.add([
            signal["scope"]?.plain ?? "", signal["pattern"]?.plain ?? "", fixed(strength, 3),
            padded(bar(strength, width: 20), 20), signal["last_updated"]?.plain ?? "",
        ])
    }
    return table.text + "\(signals.count) signal\(signals.count == 1 ? "" : "s")\(moment)\n"
}
