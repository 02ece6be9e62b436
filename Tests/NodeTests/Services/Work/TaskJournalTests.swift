import Testing

@testable import Engine
@testable import JSON
@testable import ServiceKit
@testable import Work

private func entry(_ fields: String, named name: String = "a") throws -> JournalEntry {
    try JournalEntry(json: JSONValue(Array(#"{"name":"\#(name)",\#(fields)}"#.utf8)))
}

private func step(_ name: Name, _ value: JSONValue? = nil) -> JournalEntry {
    var entry = JournalEntry(name, .step, .completed)
    entry.value = value
    return entry
}

extension JournalLine {
    fileprivate func adding(_ entries: [JournalEntry], token: Int = 1, isStrict: Bool = false, request: String? = nil)
        -> JournalLine
    {
        let commit = JournalCommit.appending(
            entries, to: self, token: FencingToken(rawValue: token) ?? .lowest, isStrict: isStrict, request: request,
            atMs: 1_000
        ).commit
        return JournalLine(commit.restarts == nil ? commits + [commit] : [commit])
    }

    fileprivate func draft(_ entries: [JournalEntry]) throws(NodeError) -> JournalDraft {
        try JournalDraft(entries, by: "ada", after: self) { _ in false }
    }

    fileprivate func refusal(of entries: [JournalEntry]) -> NodeError? {
        do throws(NodeError) { _ = try draft(entries) } catch { return error }
        return nil
    }
}

private func journal(of commits: [JournalCommit]) -> TaskJournal { commits.reduce(into: TaskJournal()) { $0.add($1) } }

@Suite("The journal of a task")
struct TaskJournalTests {
    private let root = JournalLine().adding([step("a")])

    private func orders(of commits: [JournalCommit]) -> [[JournalCommit]] {
        guard commits.count > 1 else { return [commits] }
        return commits.flatMap { first in orders(of: commits.filter { $0.id != first.id }).map { [first] + $0 } }
    }

    @Test("Only the steps of a running function with one line and no open wait need no reconciliation")
    func onlySteps() {
        func isSkipped(_ commits: [JournalCommit], _ state: TaskClaim.State = .claimed) -> Bool {
            var (record, claim) = (TaskRecord(), TaskClaim())
            claim.state = state
            record.set(claim)
            record.journal = journal(of: commits)
            return record.onlyRecordsSteps(in: commits[commits.count - 1].field)
        }
        let (next, waiting) = (root.adding([step("b")]), root.adding([JournalEntry("r", .receive, .open)]))
        #expect(isSkipped(next.commits))
        #expect(!isSkipped(next.commits, .open))
        #expect(!isSkipped(next.commits.reversed()), "a late parent attaches other commits")
        #expect(!isSkipped(root.adding([step("rival")]).commits + next.adding([step("c")]).commits))
        for entry in [step("b"), JournalEntry("r", .receive, .completed), JournalEntry("r", .step, .reset)] {
            #expect(!isSkipped(waiting.adding([entry]).commits))
        }
    }

    @Test("Every order of arrival gives the same lines, also with repeated commits and a missing parent")
    func order() {
        let left = root.adding([step("b", "left")]).adding([step("c")])
        let right = root.adding([step("b", "right")], token: 2)
        let orphan = root.adding([step("missing")]).adding([step("d")])
        let commits = left.commits + [right.commits[1], orphan.commits[2]]
        let expected = journal(of: commits)
        #expect(expected.lines == [left, right])
        #expect(expected.fields.count == 5)
        for order in orders(of: commits) {
            #expect(journal(of: order) == expected)
            #expect(journal(of: order + order) == expected)
        }
    }

    @Test("The longer line wins, but for a strict task the later claim", arguments: [false, true])
    func rank(isStrict: Bool) {
        let long = root.adding([step("b")], isStrict: isStrict).adding([step("c")], isStrict: isStrict)
        let late = root.adding([step("d")], token: 2, isStrict: isStrict)
        #expect(journal(of: long.commits + late.commits).leadingLine == (isStrict ? late : long))
    }

    @Test("A restart outranks a longer line, has no operations, and keeps the time for cleanup")
    func restart() throws {
        let before = root.adding([try entry(#""kind":"attempt","timeout_ms":7"#)])
        var line = before
        for _ in 1...2 { line = line.adding(try line.draft([entry(#""kind":"restart""#)]).entries) }
        let long = before.adding([step("b")]).adding([step("c")]).adding([step("d")], token: 2)
        #expect(journal(of: long.commits + line.commits).leadingLine == line)
        #expect(line.restarts == 2)
        #expect(line.operations.isEmpty)
        #expect(line.attempt?.timeoutMs == 7)
    }

    @Test("Only operations that differ from the winning line are superseded")
    func superseded() {
        let kept = root.adding([step("same")]).adding([step("b", "kept")])
        let lost = root.adding([step("same"), step("b", "lost"), step("c")], token: 2)
        let found = journal(of: kept.commits + lost.commits).operations(supersededBy: kept)
        #expect(found.map(\.entry) == [step("b", "lost"), step("c")])
    }

    @Test("A line with outcomes of its own is reported once, even if a restart has deleted its beginning")
    func abandoned() {
        let kept = root.adding([step("b", "kept")]).adding([step("c")])
        var record = TaskRecord()
        record.journal = journal(of: kept.commits + root.adding([step("b", "kept")], token: 2).commits)
        #expect(record.abandonedLines(except: []).isEmpty)
        record.journal.add(root.adding([step("b", "lost")]).commits[1])
        record.journal.add(root.adding([step("deleted")]).adding([step("d")]).commits[2])
        let found = record.abandonedLines(except: [])
        #expect(found.map { $0.conflict(in: "t").detail } == ["b", "d"])
        #expect(record.abandonedLines(except: Set(found.map(\.key))).isEmpty)
    }

    @Test("A collection passes over running calls and unfinished sleeps")
    func waitsToCheck() throws {
        let line = JournalLine().adding([
            try entry(#""kind":"sleep","status":"open","timeout_ms":5"#, named: "z"),
            try entry(#""kind":"call","status":"open","execution_id":"child""#, named: "c"),
            JournalEntry("a", .receive, .open),
        ])
        #expect(line.waitsToCheck(endedChildren: [], atMs: 1_004).map(\.entry.name) == ["a"])
        #expect(line.waitsToCheck(endedChildren: ["child"], atMs: 1_005).map(\.entry.name) == ["z", "c", "a"])
    }

    @Test("Beside another side's restart, a result keeps the rest of its line, and a retry repeats no operation")
    func endingBesideRestart() throws {
        let ended = root.adding([step("pay", "ended")])
        let restarted = root.adding([try entry(#""kind":"restart","value":1"#)]).adding([step("pay", "restarted")])
        var (record, claim, result) = (TaskRecord(), TaskClaim(), TaskResult())
        record.journal = journal(of: restarted.commits + ended.commits.suffix(1))
        (claim.state, claim.journal, result.journal) = (.failed, ended.head, ended.head)
        claim.report = try ReportedFailure(json: JSONValue(Array(#"{"operations":["pay"]}"#.utf8)))
        record.set(claim)
        #expect(record.line == restarted && record.operationsToRetry.isEmpty)
        record.set(result)
        #expect(record.line == ended && record.line.isPartial)
        #expect(record.abandonedLines(except: []).map(\.key) == ["line.\(restarted.commits[1].id.text)"])
    }

    @Test("A restated wait keeps its place and its time, and an abandoned outcome releases its message")
    func waits() throws {
        var line = JournalLine().adding([
            try entry(#""kind":"sleep","status":"open","timeout_ms":5"#, named: "z"),
            JournalEntry("a", .receive, .open),
            JournalEntry("z", .sleep, .open),
        ])
        #expect(line.openWaits.map(\.entry.name) == ["z", "a"])
        #expect(line.nextDueMs(after: 0) == 1_005)
        line = line.adding([JournalEntry("z", .sleep, .reset), try entry(#""kind":"receive","consumed":["m"]"#)])
        #expect(line.openWaits.isEmpty)
        #expect(line.nextDueMs(after: 0) == nil)
        #expect(line.consumed == ["m"])
        #expect(line.adding([JournalEntry("a", .receive, .abandoned)]).consumed.isEmpty)
    }

    private static let openCall = #""kind":"call","status":"open""#
    private static let transitions: [(before: String?, after: String, isValid: Bool)] = [
        (nil, #""value":1"#, true), (nil, #""status":"abandoned""#, true), (nil, #""status":"failed""#, false),
        (nil, #""kind":"accept""#, false), (nil, #""kind":"marker","status":"open""#, false),
        (nil, #""kind":"sleep","status":"open""#, false), (nil, #""kind":"question","status":"open""#, false),
        (nil, #""kind":"receive","value":1"#, false), (nil, #""execution_id":"e""#, false),
        (nil, #""consumed":["m"]"#, false), (nil, #""topic":"t""#, false),
        (#""status":"open""#, #""value":1"#, true), (#""value":1"#, #""arguments":"x""#, true),
        (#""value":1"#, #""value":2"#, false), (#""value":1"#, #""status":"open""#, false),
        (#""value":1"#, #""status":"abandoned""#, true), (#""value":1"#, #""kind":"marker""#, false),
        (#""value":1"#, #""kind":"restart","status":"open""#, false), (#""status":"abandoned""#, #""value":1"#, false),
        (#""status":"reset""#, openCall, true), (openCall, #""kind":"call","value":1"#, false),
        (openCall, #""kind":"call","status":"failed","error":{"message":"m"}"#, false),
        (openCall, #""kind":"call","status":"failed","error":{"code":"timeout","message":"m"}"#, true),
        (#""kind":"sleep","status":"open","timeout_ms":5"#, #""kind":"sleep""#, true),
    ]

    @Test("The same entries are valid within one request and across two")
    func rules() throws {
        for row in Self.transitions {
            let (before, after) = (try row.before.map { [try entry($0)] } ?? [], try entry(row.after))
            #expect((JournalLine().adding(before).refusal(of: [after]) == nil) == row.isValid, "\(row)")
            let field = JournalLine().refusal(of: before + [after])?.field?.prefix(10)
            #expect(field == (row.isValid ? nil : "entries[\(before.count)]"), "\(row)")
        }
    }

    @Test("A request counts as repeated until another entry follows it")
    func repetition() {
        let line = root.adding([step("b")], request: "r")
        #expect(line.adding([]).commit(repeatedBy: "r", after: root.head)?.id == line.head)
        #expect(line.commit(repeatedBy: "other", after: root.head) == nil)
        #expect(line.commit(repeatedBy: "r", after: line.head) == nil)
        #expect(line.adding([step("c")]).commit(repeatedBy: "r", after: root.head) == nil)
    }

    @Test("Each purpose has room after the one before it is full", arguments: 0..<4)
    func room(full: Int) throws {
        let rooms: [JournalDraft.Room] = [.work, .ending, .cleanup, .attempt]
        // A comma weighs 2 steps, and 16 bytes one more.
        let line = JournalLine().adding([
            step("large", .string(String(repeating: ",", count: rooms[full].rawValue * 16 / 33)))
        ])
        let purposes = [
            #""value":1"#, #""status":"failed","error":{"code":"limit","message":"m"}"#, #""shielded":true"#,
            #""kind":"attempt""#, #""kind":"restart""#,
        ]
        for (at, fields) in purposes.enumerated() {
            let code = line.refusal(of: [try entry(fields)])?.code
            #expect(code == (at <= full ? .tooLarge : nil))
        }
        var (draft, outcome) = (try line.draft([]), JournalEntry("w", .receive, .completed))
        outcome.value = .string(String(repeating: "x", count: 10_000))
        _ = draft.add(outcome: outcome, of: JournalEntry("w", .receive, .open), maximumBytes: 0)
        #expect(draft.entries.map(\.error?.code) == [.limit])
    }
}
