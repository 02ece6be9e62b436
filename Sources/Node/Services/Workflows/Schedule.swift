import Access
import CRDT
import Engine
import JSON

extension DocumentKind {
    /// When a workflow is run by itself: the fields `plan` and `author`, `ran/<node>` with the last time that a
    /// node has handled, `began/<node>` with the last one that it did not skip, and `stopped` with the reason if its author
    /// has lost access.
    static let schedule = DocumentKind(rawValue: "schedule")
}

/// When a workflow is run by itself.
struct Schedule: Sendable {
    enum Times: Sendable {
        case cron(String, CronTimes)
        /// Whole multiples of this since the Unix epoch, in milliseconds.
        case every(UInt64)
    }

    /// What happens if the execution before has not ended.
    enum Overlap: String, CaseIterable, Sendable { case skip, allow }
    /// What happens with times that passed while no node could begin one.
    enum Missed: String, CaseIterable, Sendable { case last, all, none }

    /// Without a node for so long a time was missed, in milliseconds.
    private static let graceMs: UInt64 = 60_000
    /// Of more missed times, the last ones count.
    private static let maximumMissed = 1_000

    let workflow: String
    let input: JSONValue
    let times: Times
    let overlap: Overlap
    let missed: Missed
    /// The last time for which an execution has begun or was skipped; at first, when the schedule was made.
    var lastMs: UInt64 = 0
    /// For each node, the last time for which it has begun an execution.
    var begunMs: [UInt64] = []
    var author = Author(nil)
    /// Why it starts no more executions; nil while it does.
    var stopped: String?

    init(_ value: JSONValue) throws(NodeError) {
        guard case .object(let members) = value else { throw .invalid("expected an object") }
        let body = try RequestBody(members: members)
        workflow = try body.requiredText("workflow", limit: 128)
        input = body["input"] ?? .null
        let every = try body.number("every_ms", 1_000...31_536_000_000)
        switch (try body.text("cron"), every) {
        case (let text?, nil): times = .cron(text, try CronTimes(text))
        case (nil, let every?): times = .every(UInt64(every))
        default: throw .invalid("give either cron, such as \"0 8 * * *\", or every_ms")
        }
        func choice<Choice: RawRepresentable & CaseIterable>(_ name: StaticString, _ standard: Choice) throws(NodeError)
            -> Choice
        where Choice.RawValue == String {
            guard let text = try body.text(name) else { return standard }
            guard let choice = Choice(rawValue: text) else {
                throw .invalid(
                    field: name,
                    "expected one of \(Choice.allCases.map(\.rawValue).joined(separator: ", ")), found \(text.shown)")
            }
            return choice
        }
        (overlap, missed) = (try choice("overlap", Overlap.skip), try choice("missed", Missed.last))
    }

    var json: [(key: String, value: JSONValue)] {
        let time: (key: String, value: JSONValue) =
            switch times {
            case .cron(let text, _): ("cron", .string(text))
            case .every(let ms): ("every_ms", .number(Int(ms)))
            }
        return [
            ("workflow", .string(workflow)), ("input", input), time, ("overlap", .string(overlap.rawValue)),
            ("missed", .string(missed.rawValue)),
        ]
    }

    func next(after ms: UInt64) -> UInt64? {
        switch times {
        case .cron(_, let times): times.next(after: ms)
        case .every(let every): (ms / every + 1) * every
        }
    }

    /// The times for which executions begin now, and the last one that is over.
    func due(at nowMs: UInt64) -> (start: [UInt64], lastMs: UInt64)? {
        var past: [UInt64] = []
        var lastMs = lastMs
        // Of a long absence, only the end is of interest.
        if case .every(let every) = times, nowMs / every > UInt64(Self.maximumMissed) {
            lastMs = max(lastMs, (nowMs / every - UInt64(Self.maximumMissed)) * every)
        }
        while let next = next(after: lastMs), next <= nowMs {
            past.append(next)
            lastMs = next
            if past.count >= 2 * Self.maximumMissed { past.removeFirst(Self.maximumMissed) }
        }
        guard let last = past.last else { return nil }
        switch missed {
        case .all: return (past.suffix(Self.maximumMissed), last)
        case .last: return ([last], last)
        case .none: return (last + Self.graceMs >= nowMs ? [last] : [], last)
        }
    }
}
