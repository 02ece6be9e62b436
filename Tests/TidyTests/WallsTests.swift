import Testing

@Test("No wall has a breach")
func walls() throws {
    for breach in Walls.breaches(try pages()) {
        let items = breach.items.prefix(20).joined(separator: ", ")
        Issue.record("\(breach.key) (\(breach.items.count): \(items)); \(breach.instead)")
    }
}

private func breaches(_ files: [String: String]) -> [String] {
    Walls.breaches(files.map { SourceFile(path: "Sources/Node/" + $0.key, text: $0.value) }).map(\.key)
}

@Test("Only the wiring and Transaction name the engine")
func namingTheEngine() {
    #expect(breaches(["Engine/Sync/A.swift": "extension Engine {\n}"]) == ["names Engine: Engine/Sync/"])
    #expect(breaches(["Engine/A.swift": "func f(_: Engine.Opening) {}"]) == ["names Engine: Engine/"])
    #expect(breaches(["Engine/Sync/A.swift": "/// As `Engine` does.\nstruct EngineView {}"]).isEmpty)
    #expect(
        breaches(["Engine/Transaction/A.swift": "let a: Engine", "Engine/Wiring/Engine.swift": "struct Engine {}"])
            .isEmpty)
}

@Test("A folder names the types of earlier folders, and none of later ones")
func orderOfFolders() {
    let (log, sync) = ("Engine/Log/Events/A.swift", "Engine/Sync/B.swift")
    #expect(
        breaches([log: "let a = Lease.none", sync: "package struct Lease {}"]) == ["names later types: Engine/Log/"])
    #expect(breaches([sync: "let a = Lease.none", log: "package struct Lease {}"]).isEmpty)
    #expect(breaches([log: "let a: Other.Lease", sync: "package struct Lease {}"]).isEmpty)
    #expect(breaches([log: "struct A {\n    struct Lease {}\n}", sync: "package struct Lease {}"]).isEmpty)
    #expect(breaches([log: "private struct Lease {}", sync: "private struct Lease {}"]).isEmpty)
    #expect(
        breaches([
            "Services/Work/Tasks/State/A.swift": "extension Tasks {}", "Services/Work/Tasks/B.swift": "struct Tasks {}",
        ])
            == ["names later types: Services/Work/Tasks/State/"])
}

@Test("The methods of a type count across its extensions, without those of nested types")
func sizeOfTypes() {
    let half = String(repeating: "    mutating func f() {}\n", count: Walls.maximumMethods / 2)
    let nested = "    struct Inner {\n        func f() {}\n    }\n"
    var files = ["A.swift": "struct Big: ~Copyable {\n\(half)\(nested)}", "B.swift": "extension Big {\n\(half)}"]
    #expect(breaches(files).isEmpty)
    files["C.swift"] = "extension Big {\n    private static func g() {}\n}"
    #expect(breaches(files) == ["over 100 methods: Big"])
}
