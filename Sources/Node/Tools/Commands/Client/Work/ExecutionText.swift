import CLISupport
import HyphaClient
import JSON

/// Formats an execution for a terminal.
enum ExecutionText {
    /// The exception that has failed or paused an execution, with its traceback.
    private static func failure(of run: JSONValue) -> [String] {
        guard let failure = run["failure"], failure != .null else { return [] }
        let lines = failure["traceback"]?.string?.split(separator: "\n").map { String($0) } ?? []
        // Python prints a step's exception before the `StepFailed` that it has caused.
        let isWrapped = failure["message"]?.string?.hasPrefix("StepFailed: ") == true
        let end = isWrapped ? lines.lastIndex { $0.hasPrefix("The above exception was the direct cause") } : nil
        let shown = Array(lines[..<(end ?? lines.count)].suffix(tracebackLines))
        let traceback = (shown.count < lines.count ? ["… use --json to see the whole traceback"] : []) + shown
        // The last line of a failed execution already has the message.
        guard failure["type"] != nil || run["completed_at"]?.string == nil else { return traceback }
        // The Python SDK begins its messages with the type, or with `StepFailed`, the step and the type.
        let message = failure["message"]?.string
        if let message, let step = failure["step"]?.string, message.hasPrefix("StepFailed: \(step)") {
            return [message] + traceback
        }
        let type = failure["type"]?.string.flatMap { message?.hasPrefix($0) == true ? nil : $0 }
        return [[failure["step"]?.string, type, message].compactMap { $0 }.joined(separator: ": ")] + traceback
    }

    static func show(_ run: JSONValue, _ options: ClientOptions) async {
        let output = await options.resolved(run["output"] ?? .null)
        printOutput(options.json ? line(run) : text(of: run.overwritten(by: ["output": output])))
    }

    private static let width = 40, tracebackLines = 30

    /// Formats an execution with a timeline of its steps and the reasons why it is waiting.
    static func text(of run: JSONValue) -> String {
        func ms(_ value: JSONValue?) -> UInt64? { value?.string.flatMap { ISOTime.milliseconds($0) } }
        let steps = run["steps"]?.elements ?? []
        let start = ms(run["started_at"]) ?? 0
        let moments = steps.flatMap { [$0["started_at"], $0["completed_at"]] } + [run["completed_at"]]
        let last = moments.compactMap(ms).max() ?? start
        let span = max(1, last - min(start, last))
        func column(_ moment: UInt64) -> Int { Int((moment - min(start, moment)) * UInt64(width) / span) }
        var table = Table(["STEP", "STATUS", "AGENT", "MS", "TIME"], rightAligned: [3])
        for step in steps {
            var (bar, taken) = ("", "")
            if let began = ms(step["started_at"]) {
                let ended = ms(step["completed_at"]) ?? last
                bar =
                    String(repeating: " ", count: column(began))
                    + String(repeating: "━", count: max(1, column(max(began, ended)) - column(began)))
                taken = ms(step["completed_at"]).map { "\($0 - min($0, began))" } ?? ""
            }
            table.add([cell(step["id"]), cell(step["status"]), cell(step["agent_id"]), taken, bar])
        }
        let why = run["waiting"]?.elements ?? []
        let waits = why.map { "\($0["step"]?.plain ?? ""): \($0["why"]?.plain ?? "")" }
        let lines = totalsLines(of: run) + waits + failure(of: run)
        let end = run["error"]?["message"]?.string ?? (run["output"] ?? .null).plain
        return printable(
            "\(run["name"]?.plain ?? "") \(run["id"]?.plain ?? "") is \(cell(workRow(run)["status"]))")
            + "\n" + table.text + lines.map { printable($0) + "\n" }.joined()
            + (run["completed_at"]?.string == nil ? "" : printable(end) + "\n")
    }
}
