import Testing

@testable import CRDT
@testable import Engine
@testable import JSON
@testable import ServiceKit
@testable import Work

extension TaskRecord {
    fileprivate mutating func pause(by version: String?, after cancellation: Cancellation? = nil) {
        var claim = TaskClaim()
        claim.version = version
        latestPause = BugPause(WorkFailure(.bug, "typo"), under: claim, in: self, after: cancellation)
    }

    fileprivate mutating func append(_ name: Name, _ kind: JournalEntry.Kind) {
        let entries = [JournalEntry(name, kind, .completed)]
        journal.add(JournalCommit.appending(entries, to: line, token: .lowest, isStrict: false, atMs: 0).commit)
    }
}

@Suite struct BugPauseTests {
    @Test("After a cancellation, each version tries exactly once more")
    func cancellation() {
        var record = TaskRecord()
        let notice = Cancellation(.cancelled, "stop")
        record.pause(by: "a")
        #expect(record.excludedVersions(after: notice).names.isEmpty)
        record.pause(by: "b", after: notice)
        record.pause(by: "c", after: notice)
        #expect(record.excludedVersions(after: notice).names == ["b", "c"])
    }

    @Test("Versions stay excluded after an attempt entry, but not after a new operation")
    func progress() throws {
        var record = TaskRecord()
        record.pause(by: "a")
        record.append("attempt", .attempt)
        record.pause(by: nil)
        let pause = try #require(record.standingPause)
        #expect(pause.versions.names == ["a", nil])
        #expect(try BugPause.jsonType.read(stored: pause.encoded(), at: "pause") == pause)
        record.append("pay#1", .step)
        #expect(record.standingPause == nil)
        record.pause(by: "b")
        #expect(record.standingPause?.versions.names == ["b"])
    }

    @Test("A full list of versions excludes all of them")
    func limit() {
        var record = TaskRecord()
        for number in 0..<BugPause.Versions.maximumCount {
            #expect(record.standingPause?.versions.contains("new") != true)
            record.pause(by: "\(number)")
        }
        #expect(record.standingPause?.versions.contains("new") == true)
    }

    @Test(
        "Peers read a version from its presence group",
        arguments: ["v1", "/feature/x/", String(repeating: "x", count: 64)])
    func group(name: String) {
        let version = WorkerVersion(name: name, startedMs: 1 << 48)
        #expect(WorkerVersion(group: version.group) == version)
        #expect(version.group.utf8.count <= Presence.maximumGroupBytes)
    }
}
