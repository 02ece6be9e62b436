import HyphaClient
import CLISupport
import JSON

struct SignalsCommand: AsyncCommand {
    var options = ClientOptions()
    var scope: String?
    var pattern: String?
    var minimumStrength: Double?
    var at: UInt64?
    var clock = ClockOption()

    static let page = HelpPage(
        name: "signals", summary: "List signals and their strengths, strongest first.",
        detail: ClockOption.explanation,
        examples: [
            ("signals", "show all signals"),
            ("signals --scope ui.login --min-strength 0.2", "show the strong signals of one scope"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value("scope", "SCOPE", \.scope, "Only this scope", variable: false, Read.text),
            .value("pattern", "NAME", \.pattern, "Only this pattern", variable: false, Read.text),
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

    private static func moment(_ text: String) throws(BadValue) -> UInt64? {
        // The time must fit into a hybrid timestamp, which has 48 bits for the milliseconds.
        guard let value = UInt64(text), value < 1 << 48 else {
            throw BadValue(expected: "milliseconds since 1970, for example 1795254300000")
        }
        return value
    }

    func execute() async throws {
        let path = Client.Path("/api/signals").query([
            "scope": scope, "pattern": pattern, "min_strength": minimumStrength.map { "\($0)" },
            "at": at.map { "\($0)" },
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
