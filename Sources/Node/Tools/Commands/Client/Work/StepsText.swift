import CLISupport
import HyphaClient
import JSON

/// A task or an execution in a table: its status mentions any warnings, and its cost is rounded.
func workRow(_ work: JSONValue) -> JSONValue {
    let count = work["warnings"]?.elements?.count ?? 0
    let status = cell(work["status"]) + (count == 0 ? "" : " (\(count) warning\(count == 1 ? "" : "s"))")
    return work.overwritten(by: ["status": .string(status), "cost": .string(costText(of: work))])
}

/// The lines with the tokens, the cost and the warnings of a task or an execution.
func totalsLines(of work: JSONValue) -> [String] {
    let warnings = (work["warnings"]?.elements ?? []).map { warning in
        ["warning", warning["task_id"]?.string, warning["message"]?.string].compactMap { $0 }.joined(separator: ": ")
    }
    guard let tokens = work["token_usage"]?["total_tokens"] else { return warnings }
    return ["\(tokens.plain) tokens" + (work["cost"] == nil ? "" : ", \(costText(of: work)) USD")] + warnings
}

/// One call of a small model costs a few millionths of a dollar.
private func costText(of item: JSONValue) -> String { item["cost"]?.double.map { fixed($0, $0 < 1 ? 6 : 2) } ?? "" }

extension ClientOptions {
    /// The operations in a task's journal as a table, or as lines of JSON; empty if there are none.
    func stepsText(of task: String, showsPrompts: Bool) async throws -> String {
        let items = try await client.items("/api/tasks/\(task)/steps").items
        guard !json else { return items.map(line).joined() }
        let steps = RecordedStep.nested(items.map(RecordedStep.init).filter { !$0.isBookkeeping })
        guard !steps.isEmpty else { return "" }
        var table = Table(
            ["OPERATION", "AGENT", "KIND", "STATUS", "MS", "TOKENS", "USD", "BY", "NOTES", "ARGUMENTS", "RESULT"],
            rightAligned: [4, 5, 6])
        for step in steps { table.add(step.cells) }
        guard showsPrompts else { return table.text }
        var prompts = ""
        for step in steps where step.span["recorded"] == .bool(true) {
            prompts += step.transcript(await resolved(step.item["input"] ?? .null))
        }
        return table.text + (prompts.isEmpty ? "no prompts were recorded; set record_prompts=True\n" : prompts)
    }
}

/// An item of `/api/tasks/{id}/steps`.
private struct RecordedStep {
    let item: JSONValue

    var span: JSONValue { item["metadata"]?["span"] ?? .null }
    var isBookkeeping: Bool { span["type"]?.string == "internal" && item["status"]?.string == "completed" }

    /// The name is not truncated, because `hypha execution fork` needs it.
    var cells: [String] {
        [
            name, cell(span["agent"]), cell(.string(kind)), status, duration,
            cell(item["token_usage"]?["total_tokens"]), costText(of: item), cell(item["written_by"]), notes,
            cell(item["preview"]),
            (item["error"]?["message"] ?? span["error"]).map { "error: " + cell($0) } ?? cell(toolResult),
        ]
    }

    /// Each step is followed by those inside it. In the journal, those of parallel steps are interleaved.
    static func nested(_ steps: [Self]) -> [Self] {
        let positions = Dictionary(zip(steps.map { $0.name[...] }, steps.indices)) { first, _ in first }
        let paths = steps.enumerated().map { position, step -> [Int] in
            guard step.item["superseded"] == nil, case let name = step.name else { return [position] }
            let ends = name.indices.filter { name[$0] == "/" || name[$0...].hasPrefix(".retry") }
            return ends.compactMap { positions[name[..<$0]] } + [position]
        }
        return steps.indices.sorted { paths[$0].lexicographicallyPrecedes(paths[$1]) }.map { steps[$0] }
    }

    /// The integrations record it among the data that a replay needs.
    private var toolResult: JSONValue? {
        guard span["type"]?.string == "tool", span["outcome"] == nil, var record = item["value"] else { return nil }
        if ["has_state", "wrapped"].contains(where: { item["metadata"]?[$0] == .bool(true) }) {
            record = record["value"] ?? .null
        }
        let result = ["output", "text", "result", "command"].compactMap { record[$0] }.first ?? record
        if let tag = result["$"]?.string { return tag == "message" ? result["value"]?["content"] : result["value"] }
        return result["kind"]?.string == "tool-return" ? result["return_value"] : result
    }

    private var name: String { item["name"]?.plain ?? "" }

    private var status: String {
        cell(item["status"]?.string == "completed" ? span["outcome"] ?? item["status"] : item["status"])
    }

    private var kind: String {
        guard let type = span["type"]?.string else { return cell(item["kind"]) }
        if let target = span["to"]?.string { return "\(type) to \(target)" }
        return (span["model"] ?? span["name"])?.string.map { "\(type) \($0)" } ?? type
    }

    /// A fork's copy has the start of the original, and the end of the copying.
    private var duration: String {
        let times = ["started_at", "recorded_at"].compactMap { item[$0]?.string.flatMap { ISOTime.milliseconds($0) } }
        guard times.count == 2, item["status"]?.string != "open", !isCopy else { return "" }
        if item["kind"]?.string == "marker", span["outcome"] != nil { return "" }
        return "\(times[1] - min(times[0], times[1]))"
    }

    private var isCopy: Bool { item["run"]?.wholeNumber == 0 }

    private var notes: String {
        let tries = item["tries"].map { ["ran \($0.plain) times"] } ?? []
        let marks = ["replayed", "superseded", "warning"].filter { item[$0] != nil }
        return (tries + (isCopy ? ["copied"] : []) + marks).joined(separator: ", ")
    }

    /// The messages of a recorded prompt, and the response.
    func transcript(_ recording: JSONValue) -> String {
        var messages = (recording["prompt"]?.elements ?? []).map { (cell($0["role"]), $0["content"] ?? $0) }
        if let response = recording["response"] { messages.append(("response", response)) }
        let lines = messages.map { role, content in
            let text = "\(role): \(content.plain)".split(separator: "\n", omittingEmptySubsequences: false)
            return "  " + text.map { printable(String($0)) }.joined(separator: "\n    ") + "\n"
        }
        return "\n\(printable(name))\n" + lines.joined()
    }
}
