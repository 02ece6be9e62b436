import Foundation

/// A line that violates a project rule, with advice on how to fix it.
struct Violation: Equatable, CustomStringConvertible {
    let file: String
    let line: Int
    let found: String
    let instead: String

    var description: String { "\(file):\(line): \(found); \(instead)" }
}

/// A file as the rules see it: its path from the root of the repository, and its lines.
struct SourceFile {
    let path: String
    let lines: [String]
    /// The numbered lines without comments and string literals. Interpolations are removed with their strings.
    let code: [(number: Int, text: String)]

    init(path: String, text: String) {
        self.path = path
        lines = text.utf8.split(separator: 10, omittingEmptySubsequences: false).map { String(Substring($0)) }
        var inText = false
        code = lines.enumerated().map { index, line in
            // An odd number of triple quotes on a line opens or closes a multi-line literal.
            let fences = line.components(of: "\"\"\"")
            defer { if fences.isMultiple(of: 2) == false { inText.toggle() } }
            return (index + 1, inText || fences > 0 ? "" : withoutStringsAndComment(line))
        }
    }
}

private func withoutStringsAndComment(_ line: String) -> String {
    guard strpbrk(line, "\"/") != nil else { return line }
    var kept = ""
    var inString = false
    var escaped = false
    var previous: Character = " "
    for character in line {
        if inString {
            if character == "\"", !escaped { inString = false }
            escaped = character == "\\" && !escaped
        } else if character == "\"" {
            inString = true
        } else {
            if character == "/", previous == "/" { return String(kept.dropLast()) }
            kept.append(character)
        }
        previous = character
    }
    return kept
}

extension String {
    /// The number of occurrences of `part`.
    fileprivate func components(of part: String) -> Int {
        guard strstr(self, part) != nil else { return 0 }
        var count = 0
        var rest = self[...]
        while let range = rest.firstRange(of: part) {
            count += 1
            rest = rest[range.upperBound...]
        }
        return count
    }

    /// Whether `word` occurs with no letter, digit or underscore on either side.
    fileprivate func hasWord(_ word: String) -> Bool {
        // Bytes are compared first, because comparing characters is slow.
        guard strstr(self, word) != nil else { return false }
        var rest = self[...]
        while let range = rest.firstRange(of: word) {
            let before = range.lowerBound == startIndex ? " " : self[index(before: range.lowerBound)]
            let after = range.upperBound == endIndex ? " " : self[range.upperBound]
            if !before.isPartOfName, !after.isPartOfName { return true }
            rest = rest[range.upperBound...]
        }
        return false
    }
}

extension Character {
    fileprivate var isPartOfName: Bool { isLetter || isNumber || self == "_" }
}

/// The project's lint rules. Each is a pure function of the text of one file.
enum Rules {
    /// Applies all rules to a file.
    static func violations(_ page: SourceFile) -> [Violation] {
        imports(page) + outsideWorld(page) + layers(page) + dependencies(page) + marks(page)
    }

    // MARK: One-way imports

    private static let base: Set = ["CRDT", "Gossip", "JSON"]
    private static let kit = base.union(["Engine", "ServiceKit"])
    private static let system: Set = ["JSON", "Transport", "CEpoll", "Glibc", "Synchronization"]
    private static let programs: Set = ["HyphaClient", "CLISupport", "Gateway", "Runner", "Bridge"]

    /// The services and adapters that `Package.swift` declares, with the other modules that each uses.
    private static let features: [(name: String, directory: String, uses: Set<String>)] = {
        let manifest = (try? String(contentsOf: root.appending(path: "Package.swift"), encoding: .utf8)) ?? ""
        let work = ("Work", "Sources/Node/Services/Work/", Set(["Access", "Accounts", "Spending", "ModelAPI"]))
        let line = /(service|adapter)\("(\w+)"(?:, (?:in: )?"(.*?)")?(?:, uses: \[(.*?)\])?/
        return [work]
            + manifest.matches(of: line).map { found in
                let folder =
                    found.1 == "service" ? "Services/\(found.3 ?? "")/\(found.2)" : "Adapters/\(found.3 ?? found.2)"
                let uses = (found.4 ?? "").matches(of: /\w+/).map { String($0.0) }
                return (String(found.2), "Sources/Node/\(folder)/", Set(uses))
            }
    }()

    private static let parts = kit.union(["Search", "ModelAPI"]).union(features.map(\.name))
    private static let test: Set = ["Testing", "Foundation", "Soak"]

    /// The modules that the files of a directory may import besides the standard library. The longest matching prefix
    /// applies. This repeats `Package.swift`, because the compiler does not reject every undeclared import.
    static let mayImport: [(directory: String, modules: Set<String>)] =
        others + features.map { ($0.directory, kit.union($0.uses)) }

    private static let others: [(directory: String, modules: Set<String>)] = [
        ("Sources/CRDT/", []),
        ("Sources/Gossip/", ["CRDT"]),
        ("Sources/Transport/", ["CEpoll", "Glibc", "Synchronization"]),
        ("Sources/Node/JSON/", ["CRDT"]),
        ("Sources/Node/JSON/Records/RecordCoder.swift", ["CRDT", "Synchronization"]),
        ("Sources/Node/ServiceKit/Search/", base),
        ("Sources/Node/Services/Models/ModelAPI/", ["CRDT", "JSON"]),
        ("Sources/Node/Adapters/PartFormats/", ["CRDT", "JSON"]),
        ("Sources/Node/Engine/", base),
        ("Sources/Node/ServiceKit/", base.union(["Engine"])),
        ("Sources/Node/NodeCore/", parts),
        ("Sources/Node/Tools/Client/", system),
        ("Sources/Node/Tools/CLISupport/", system.union(["CRDT", "HyphaClient"])),
        ("Sources/Node/Tools/Gateway/", system.union(["CRDT", "HyphaClient", "CLISupport", "ModelAPI"])),
        ("Sources/Node/Tools/Runner/", system.union(["HyphaClient", "CLISupport", "PartFormats"])),
        ("Sources/Node/Tools/Bridge/", system.union(["HyphaClient", "CLISupport"])),
        ("Sources/Node/Tools/Commands/", system.union(programs)),
        (
            "Sources/Node/Server/",
            kit.union(system).union([
                "NodeCore", "Access", "Blobs", "Imports", "ModelAPI", "Console", "CLISupport", "Commands",
            ])
        ),
        ("Simulations/", parts.union(["NodeCore"])),
        ("Simulations/Harness/Terminal.swift", ["Glibc"]),
        ("Simulations/Mutants/Subprocess.swift", ["Glibc"]),
        ("Tests/CRDTTests/", test.union(["CRDT"])),
        ("Tests/GossipTests/", test.union(["CRDT", "Gossip"])),
        ("Tests/TransportTests/", test.union(["Transport", "Glibc", "Synchronization"])),
        (
            "Tests/NodeTests/",
            test.union(parts).union(system).union(programs).union([
                "NodeCore", "Server", "Fuzz", "Commands", "ExampleServices",
            ])
        ),
        ("Tests/SimulationTests/", test.union(parts).union(["NodeCore", "Simulate"])),
        ("Tests/Fuzz/", parts.union(["NodeCore", "Transport", "Glibc"])),
        ("Tests/Examples/", kit),
        ("Tests/Soak/", ["Glibc"]),
        ("Tests/TidyTests/", test),
    ]

    /// Imports must follow the layers in docs/internals/architecture.md. Only tests may import Foundation.
    static func imports(_ page: SourceFile) -> [Violation] {
        guard page.path.hasSuffix(".swift"), page.path != "Package.swift" else { return [] }
        guard let row = mayImport.filter({ page.path.hasPrefix($0.directory) }).max(by: { $0.directory < $1.directory })
        else {
            return [
                Violation(
                    file: page.path, line: 1, found: "no rule says what this directory may import",
                    instead: "add its row to Rules.mayImport")
            ]
        }
        return page.code.compactMap { line in
            guard let module = importedModule(line.text), !row.modules.contains(module) else { return nil }
            let instead =
                module.hasPrefix("Foundation")
                ? "use the standard library; JSON, dates and numbers for the hot path are ours (Sources/Node/JSON)"
                : "\(row.directory) may import \(row.modules.isEmpty ? "nothing" : row.modules.sorted().joined(separator: ", "))"
                    + "; hand in what is needed as a value, or move the code to where the arrow allows it"
            return Violation(file: page.path, line: line.number, found: "imports \(module)", instead: instead)
        }
    }

    /// The module that a line imports: `public import struct A.B` imports A.
    static func importedModule(_ line: String) -> String? {
        guard line.hasWord("import") else { return nil }
        let words = line.split(whereSeparator: \.isWhitespace)
        guard let place = words.firstIndex(of: "import"), place + 1 < words.count,
            words[..<place].allSatisfy({ $0.hasPrefix("@") || accessLevels.contains(String($0)) })
        else { return nil }
        let kinds: Set = ["struct", "class", "enum", "protocol", "func", "var", "let", "typealias"]
        let rest = words[(place + 1)...].drop { kinds.contains(String($0)) }
        return rest.first?.split(separator: ".").first.map(String.init)
    }

    private static let accessLevels: Set = ["public", "internal", "package", "private", "fileprivate"]

    // MARK: No outside world in what decides

    /// Directories whose code is a function of its inputs, in the node and in the simulator alike.
    static let pure =
        ["Sources/CRDT/", "Sources/Gossip/", "Simulations/"]
        + ["JSON", "Engine", "ServiceKit", "Services", "Adapters", "NodeCore"].map {
            "Sources/Node/\($0)/"
        }

    private static let time = "time is a parameter: take `now: Instant`, or milliseconds from the caller"
    private static let chance = "chance is a parameter: draw from a seeded `SeededRandom`"
    private static let world = "the core asks with an effect and is told with an input; the shell has sockets and files"

    /// Identifiers that are forbidden in a pure directory, each with its replacement.
    static let outside: [(word: String, instead: String)] = [
        ("ContinuousClock", time), ("SuspendingClock", time), ("Date", time), ("DispatchTime", time),
        ("clock_gettime", time), ("gettimeofday", time), ("time(nil)", time), ("Task.sleep", time), ("usleep", time),
        ("nanosleep", time),
        ("SystemRandomNumberGenerator", chance), ("getentropy", chance), ("getrandom", chance), ("arc4random", chance),
        ("drand48", chance), (".shuffled()", chance), (".shuffle()", chance), (".randomElement()", chance),
        ("Bool.random()", chance), ("UUID()", chance),
        (".hashValue", "hashes differ from process to process: use XXH64"),
        ("Thread", world), ("Task", world), ("print", "log with an effect: `.log(level, text)`"),
    ]

    /// Deterministic code must not use a clock, system randomness or I/O.
    static func outsideWorld(_ page: SourceFile) -> [Violation] {
        guard pure.contains(where: page.path.hasPrefix), page.path.hasSuffix(".swift") else { return [] }
        let mayPrint = page.path.hasPrefix("Simulations/")
        return page.code.flatMap { line in
            var found = outside.filter { entry in
                guard strstr(line.text, entry.word) != nil else { return false }
                if entry.word == "print", mayPrint { return false }
                if entry.word == "Task", line.text.hasWord("Task.sleep") { return false }
                return entry.word.first == "." ? line.text.contains(entry.word) : line.text.hasWord(entry.word)
            }
            if strstr(line.text, ".random(in:") != nil, !line.text.contains("using:") {
                found.append((".random(in:) without using:", chance))
            }
            return found.map { Violation(file: page.path, line: line.number, found: $0.word, instead: $0.instead) }
        }
    }

    // MARK: Layers

    private static let adapterNames = ["soorma", "aethermind", "nats", "mcp", "a2a"]

    /// The engine is closed, schemas come from records, and adapters stay at the edge.
    static func layers(_ page: SourceFile) -> [Violation] {
        func isIn(_ folders: String...) -> Bool { folders.contains { page.path.hasPrefix("Sources/Node/\($0)/") } }
        guard page.path.hasSuffix(".swift") else { return [] }
        let isFeature = features.contains { page.path.hasPrefix($0.directory) }
        var found: [Violation] = []
        func refuse(_ line: Int, _ what: String, _ instead: String) {
            found.append(Violation(file: page.path, line: line, found: what, instead: instead))
        }
        for line in page.code {
            if !isIn("Engine"), line.text.hasPrefix("extension Engine"), line.text.hasWord("Engine") {
                refuse(line.number, "extends Engine", "add a member to a view of `Transaction`")
            }
            guard isFeature, importedModule(line.text) == nil else { continue }
            for type in ["Engine", "Reaction"] where line.text.hasWord(type) {
                refuse(line.number, "names \(type)", "use the `Transaction` that the core passes in")
            }
            if line.text.hasWord("backgroundLevel") || line.text.contains("allows(.decide)") {
                refuse(line.number, "tests the mode", "declare the work with `BackgroundWork.decide` or a `Reconciler`")
            }
            if line.text.hasWord("struct"), line.text.hasWord("Service"), !line.text.contains("~Copyable") {
                refuse(line.number, "declares a service that can be copied", "add `~Copyable`")
            }
            if isIn("Services/Work/Workflows"), line.text.hasWord("Tasks") {
                refuse(
                    line.number, "names Tasks, which uses Workflows", "read the `TaskBoard`, or let `Tasks` call this")
            }
            if line.text.hasWord("Schema") {
                refuse(line.number, "writes a schema", "declare a `JSONRecord`, from which the schema follows")
            }
        }
        guard isIn("JSON", "Engine", "ServiceKit", "Services") else { return found }
        for (index, line) in page.lines.enumerated() {
            for name in adapterNames where strstr(line.lowercased(), name) != nil {
                refuse(index + 1, "names the adapter \(name)", "move this to the adapter, or use a neutral name")
            }
        }
        return found
    }

    // MARK: The house

    /// Everything is in this repository: no SwiftPM packages.
    static func dependencies(_ page: SourceFile) -> [Violation] {
        guard page.path == "Package.swift" else { return [] }
        return page.code.compactMap { line in
            guard line.text.contains(".package(") else { return nil }
            return Violation(
                file: page.path, line: line.number, found: "depends on a package",
                instead: "write what is needed; Hypha is built with the toolchain and glibc alone")
        }
    }

    /// Markers of unfinished work. They are concatenated, so that this file passes its own rule.
    static let unfinished = ["TO" + "DO", "FIX" + "ME", "XX" + "X", "HA" + "CK"]

    /// Neither code nor comments may contain a marker of unfinished work.
    static func marks(_ page: SourceFile) -> [Violation] {
        page.lines.enumerated().flatMap { index, line in
            unfinished.filter(line.hasWord).map {
                Violation(
                    file: page.path, line: index + 1, found: $0, instead: "finish it, or say in an issue what is left")
            }
        }
    }
}
