import Foundation
import Testing

/// The root of the repository, derived from the path of this file.
let root = URL(filePath: #filePath).deletingLastPathComponent().deletingLastPathComponent()
    .deletingLastPathComponent()

/// Every file the rules are for: Swift and C headers of the program, Python of its tests, and scripts.
func pages() throws -> [SourceFile] {
    var paths = ["Package.swift", ".ci/run"]
    for directory in ["Sources", "Simulations", "Tests"] {
        let inside = FileManager.default.enumerator(atPath: root.appending(path: directory).path(percentEncoded: false))
        while let path = inside?.nextObject() as? String {
            if [".swift", ".py", ".h"].contains(where: path.hasSuffix) { paths.append("\(directory)/\(path)") }
        }
    }
    return try paths.map { path in
        SourceFile(path: path, text: try String(contentsOf: root.appending(path: path), encoding: .utf8))
    }
}

@Test("Every file follows the project's rules")
func wholeHouse() throws {
    let pages = try pages()
    for directory in ["Sources/CRDT/", "Sources/Gossip/", "Sources/Node/Services/", "Simulations/", "Tests/TidyTests/"]
    {
        #expect(pages.contains { $0.path.hasPrefix(directory) }, "\(directory) was not looked at")
    }
    for offence in pages.flatMap(Rules.violations) { Issue.record("\(offence)") }
}

/// One bad line in one file, and whether the rules refuse it.
struct Sample: Sendable, CustomTestStringConvertible {
    let path: String
    let text: String
    let isRefused: Bool

    static func refused(_ path: String, _ text: String) -> Sample { Sample(path: path, text: text, isRefused: true) }
    static func fine(_ path: String, _ text: String) -> Sample { Sample(path: path, text: text, isRefused: false) }

    var testDescription: String { "\(isRefused ? "refused" : "fine") in \(path): \(text.prefix(60))" }
}

@Test(
    "Each rule refuses its violations, and accepts code that only resembles them",
    arguments: [
        .refused("Sources/Node/Server/Main.swift", "import Foundation"),
        .refused("Sources/Node/Services/Work/Tasks/A.swift", "guard tx.cluster.allows(.decide) else { return }"),
        .refused("Sources/Transport/A.swift", "internal import FoundationEssentials"),
        .refused("Simulations/A.swift", "@preconcurrency import Foundation"),
        .refused("Sources/CRDT/A.swift", "import struct Foundation.Date"),
        .fine("Sources/CRDT/A.swift", "// import Foundation"),
        .fine("Tests/TidyTests/A.swift", "import Foundation"),
        .refused("Sources/CRDT/A.swift", "import Glibc"),
        .refused("Sources/CRDT/A.swift", "public import Gossip"),
        .refused("Sources/Gossip/A.swift", "import NodeCore"),
        .fine("Sources/Gossip/A.swift", "public import CRDT"),
        .refused("Sources/Node/NodeCore/A.swift", "import Transport"),
        .fine("Sources/Node/NodeCore/A.swift", "public import Gossip"),
        .fine("Sources/Node/Server/A.swift", "internal import Transport"),
        .refused("Sources/Node/Engine/A.swift", "import Work"),
        .refused("Sources/Node/Services/Work/Tasks/A.swift", "import Chats"),
        .refused("Sources/Node/Services/Work/Tasks/A.swift", "import NodeCore"),
        .fine("Sources/Node/Services/Swarm/Agents/A.swift", "import Work"),
        .refused("Sources/Node/Services/Work/Workflows/A.swift", "tx.reading(Tasks.self) { $0.polls }"),
        .fine("Sources/Node/Services/Work/Tasks/A.swift", "tx.reading(Workflows.self) { $0.index }"),
        .refused("Sources/Node/Services/Work/Tasks/A.swift", "import Soorma"),
        .refused("Sources/Node/Services/Work/Tasks/A.swift", "func f(_ engine: inout Engine) {}"),
        .fine("Sources/Node/Services/Work/Tasks/A.swift", "import Engine"),
        .refused("Sources/Node/Services/Work/Tasks/A.swift", "package struct Tasks: Service {"),
        .fine("Sources/Node/Services/Work/Tasks/A.swift", "package struct Tasks: Service, ~Copyable {"),
        .refused("Sources/Node/NodeCore/A.swift", "extension Engine {"),
        .fine("Sources/Node/Engine/A.swift", "extension Engine {"),
        .refused("Sources/Node/Services/Work/Tasks/A.swift", "let shape = Schema.boolean"),
        .refused("Sources/Node/ServiceKit/A.swift", "/// As Soorma does."),
        .refused("Sources/Transport/A.swift", "import CRDT"),
        .refused("Simulations/Harness/A.swift", "import Transport"),
        .refused("Simulations/Harness/A.swift", "import Glibc"),
        .fine("Simulations/Harness/Terminal.swift", "internal import Glibc"),
        .refused("Sources/Attic/A.swift", "let a = 1"),
        .refused("Sources/CRDT/A.swift", "let now = ContinuousClock.now"),
        .refused("Sources/Gossip/A.swift", "let now = Date()"),
        .refused("Sources/Gossip/A.swift", "let now = Date.now"),
        .fine("Sources/Gossip/A.swift", "let lastUpdate = updated"),
        .refused("Sources/Node/NodeCore/A.swift", "clock_gettime(CLOCK_MONOTONIC, &spec)"),
        .refused("Simulations/A.swift", "try await Task.sleep(for: .seconds(1))"),
        .refused("Sources/Node/Services/A.swift", "Task { await go() }"),
        .fine("Sources/Node/NodeCore/A.swift", "case .claim(let taskID): Tasks.claim(taskID)"),
        .refused("Sources/Gossip/A.swift", "var rng = SystemRandomNumberGenerator()"),
        .refused("Sources/Gossip/A.swift", "let n = Int.random(in: 0..<9)"),
        .fine("Sources/Gossip/A.swift", "let n = Int.random(in: 0..<9, using: &rng)"),
        .refused("Sources/Gossip/A.swift", "for peer in peers.shuffled() {}"),
        .fine("Sources/Gossip/A.swift", "for peer in peers.shuffled(using: &rng) {}"),
        .refused("Sources/Gossip/A.swift", "let one = peers.randomElement()"),
        .refused("Sources/CRDT/A.swift", "return key.hashValue"),
        .refused("Sources/CRDT/A.swift", "print(state)"),
        .fine("Sources/CRDT/A.swift", "let text = \"Date() and Glibc and print it\""),
        .fine("Sources/CRDT/A.swift", "let text = \"\"\"\n    Date() is a word here\n    \"\"\""),
        .refused("Sources/CRDT/A.swift", "let text = \"\"\"\n    a\n    \"\"\"\nlet now = Date()"),
        .fine("Sources/CRDT/A.swift", "/// Not Date(), but a stamp."),
        .refused("Sources/CRDT/A.swift", "let text = \"a \\\" b\"; let now = Date()"),
        .fine("Sources/Node/Server/SystemClock.swift", "clock_gettime(CLOCK_MONOTONIC, &spec)"),
        .refused("Package.swift", "    dependencies: [.package(url: \"x\", from: \"1.0.0\")],"),
        .fine("Package.swift", "    // no .package( here"),
        .refused("Tests/EndToEnd/test_a.py", "# " + "TO" + "DO: later"),
        .refused("Sources/CRDT/A.swift", "let a = 1  // " + "FIX" + "ME"),
        .fine("Sources/CRDT/A.swift", "let a = [\"HACKS\", \"TODOS\"]"),
    ] as [Sample])
func eachRule(sample: Sample) {
    let found = Rules.violations(SourceFile(path: sample.path, text: sample.text))
    #expect(found.isEmpty != sample.isRefused, "\(found)")
}

@Test("docs/internals/services.md shows the example that is compiled and tested")
func exampleOnThePage() throws {
    func text(_ path: String) throws -> String { try String(contentsOf: root.appending(path: path), encoding: .utf8) }
    let page = try text("docs/internals/services.md")
    let service = try text("Tests/Examples/Services/Polls.swift")
    let test = try text("Tests/NodeTests/Services/Swarm/PollsTests.swift")
    #expect(page.contains("```swift\n" + service + "```\n"))
    #expect(page.contains("```swift\n" + test + "```\n"))
}
