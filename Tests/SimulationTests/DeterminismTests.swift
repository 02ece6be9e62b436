import Foundation
import Soak
import Testing

@testable import Simulate

/// The `simulate` executable in the directory of the test binary.
private var simulate: URL? {
    var folder = URL(fileURLWithPath: CommandLine.arguments[0]).deletingLastPathComponent()
    if let own = try? FileManager.default.destinationOfSymbolicLink(atPath: "/proc/self/exe") {
        folder = URL(fileURLWithPath: own).deletingLastPathComponent()
    }
    let binary = folder.appendingPathComponent("simulate")
    return FileManager.default.isExecutableFile(atPath: binary.path) ? binary : nil
}

private func output(of binary: URL, _ arguments: [String]) throws -> (status: Int32, text: String) {
    let process = Process()
    let pipe = Pipe()
    process.executableURL = binary
    process.arguments = arguments
    process.standardOutput = pipe
    process.standardError = pipe
    try process.run()
    let bytes = pipe.fileHandleForReading.readDataToEndOfFile()
    process.waitUntilExit()
    return (process.terminationStatus, String(decoding: bytes, as: UTF8.self))
}

@Suite("Runs are deterministic")
struct DeterminismTests {
    @Test("The same seed in two processes gives the same trace hash, and another seed another")
    func processes() throws {
        let binary = try #require(simulate, "`simulate` is built beside the tests: swift build --product simulate")
        let scenario: any Scenario.Type = Soak.share(TwoPeers.self, of: SameIDAtTwoPeers.self)
        let hashes = try ["18", "19"].map { try output(of: binary, ["hash", scenario.name, "--seed", $0]) }
        #expect(hashes.allSatisfy { $0.status == 0 && $0.text.utf8.count > 8 }, "\(hashes)")
        #expect(hashes[0].text != hashes[1].text)
        #expect(hashes[0].text == String(Outcome.of(scenario, seed: 18).hash, radix: 16) + "\n")
    }

    @Test("Recording the trace does not change it")
    func observing() {
        let quiet = Outcome.of(TwoPeers.self, seed: 5)
        let written = Outcome.of(TwoPeers.self, seed: 5, detail: .lastLines)
        #expect(quiet.violation == nil && quiet.hash == written.hash)
        #expect(quiet.lines.isEmpty && !written.lines.isEmpty)
    }

    @Test("An invalid command exits with status 2 and gives advice")
    func misunderstood() throws {
        let binary = try #require(simulate, "`simulate` is built beside the tests: swift build --product simulate")
        for arguments in [
            ["dance"], ["run", "no-such-scenario"], ["sweep", "--seeds", "many"], ["list", "x"],
            ["partition", "--nodes", "4", "--split", "2/3"],
        ] {
            let (status, text) = try output(of: binary, arguments)
            #expect(status == 2)
            #expect(text.contains("The commands are") || text.contains("Usage: simulate \(arguments[0])"), "\(text)")
        }
    }

    @Test("Each command has help, and that of `run` has a plan that is valid", arguments: Command.all.map(\.name))
    func help(name: String) throws {
        let binary = try #require(simulate, "`simulate` is built beside the tests: swift build --product simulate")
        let (status, text) = try output(of: binary, [name, "--help"])
        #expect(status == 0 && text.contains("Usage: simulate \(name)"), "\(text)")
        guard name == "run" else { return }
        #expect(FaultForm.all.allSatisfy { text.contains($0.syntax) })
        #expect(try Plan(text: Plan.example).text == Plan.example)
    }

    @Test("The sides of `simulate partition` differ only during the partition", arguments: [[1, 1], [1, 1, 1, 1]])
    func partition(split: [Int]) {
        let outcome = Outcome.of(DivergeAndAgree(split: split), seed: 1)
        #expect(outcome.violation == nil)
        let differing = outcome.comparisons.map { $0.rows.filter { Set($0.values).count > 1 }.map(\.label) }
        #expect(differing.count == 3 && differing[0].isEmpty && differing[2].isEmpty, "\(differing)")
        for subject in ["signal", "manifest", "chat"] { #expect(differing[1].contains { $0.hasPrefix(subject) }) }
    }

    @Test("A violation is reported with the seed, the invariant, the last events and the command to reproduce it")
    func report() {
        let honest = Outcome.of(TwoPeers.self, seed: 5, detail: .lastLines)
        let broken = Outcome(
            instance: honest.instance, seed: honest.seed, options: honest.options,
            violation: Violation("no event is lost", "one was"), statistics: honest.statistics, hash: honest.hash,
            virtualMs: honest.virtualMs, lines: honest.lines, warnings: ["n0: a warning"])
        let report = Report.failure(Explanation(original: broken, smallest: broken, replays: 0))
        for part in [
            "FAILED: two-peers, seed 5", "violated invariant: no event is lost", "seen: one was", "options: size 2",
            honest.lines.last!, "log: n0: a warning", "again: swift run -c release simulate run two-peers --seed 5",
        ] {
            #expect(report.contains(part), "\(part) is missing")
        }
    }

    /// `simulate sweep` runs all scenarios in a release build. These few also run with the assertions of a debug build.
    @Test(
        "Some short scenarios keep their invariants", .enabled(if: Soak.isOn),
        arguments: [
            "two-peers", "partition-and-heal", "crash-restart", "graceful-leave", "same-id-at-two-peers",
            "evicted-node",
            "revoked-on-one-side",
        ])
    func scenarios(name: String) throws {
        let outcome = Outcome.of(try #require(Scenarios.named(name)), seed: 3)
        #expect(outcome.violation == nil, "again: \(outcome.again)")
    }
}
