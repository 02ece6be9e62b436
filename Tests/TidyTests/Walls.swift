import Foundation

/// The rules that keep the parts of `Sources/Node` apart. Unlike `Rules`, they need all files at once.
enum Walls {
    /// All violations of one rule by one folder or type.
    struct Breach {
        let rule: String
        let subject: String
        /// The files, types or methods that break the rule.
        let items: [String]
        let instead: String

        var key: String { "\(rule): \(subject)" }
    }

    static func breaches(_ pages: [SourceFile]) -> [Breach] {
        let files = pages.compactMap(Outline.init)
        return engineNames(files) + orders.flatMap { disorder(files, $0) } + largeTypes(files)
    }

    private static let makePart = "make a part: a type with private state and the rules for it"

    // MARK: Who names the engine

    private static let wiring = ["Engine/Wiring/", "Engine/Transaction/"]

    /// Within its module, only the wiring and `Transaction` name `Engine`. `Rules.layers` covers the services.
    private static func engineNames(_ files: [Outline]) -> [Breach] {
        let offenders = files.filter { file in
            file.path.hasPrefix("Engine/") && !wiring.contains(where: file.path.hasPrefix)
                && file.names.contains("Engine")
        }
        return Dictionary(grouping: offenders) { place(of: $0.path, in: orders[0]) ?? "" }.map { folder, files in
            Breach(
                rule: "names Engine", subject: folder, items: files.map(\.path),
                instead: "\(makePart), and pass it the shared state and the other parts that it needs")
        }
    }

    // MARK: The order of folders

    /// A file may name the types of its own place and of earlier ones. The longest matching path is its place.
    private static let orders: [[String]] = [
        [
            "", "Base/", "Log/", "Access/", "Settings/", "Disk/", "Archive/", "Kernel/", "Members/", "Subscriptions/",
            "Rankings/", "Signals/", "Blobs/", "History/", "Quotas/", "Requests/", "Replays/", "Intake/", "Store/",
            "Sync/", "Status/", "Transaction/", "Wiring/",
        ].map { "Engine/" + $0 },
        [
            "Accounts/", "", "Tasks/State/", "Tasks/Decisions/", "Tasks/Permits/", "Tasks/Workers/", "TaskBoard.swift",
            "Workflows/Definitions/", "Workflows/Executions/", "Workflows/Views/", "Workflows/Waits/",
            "Workflows/Control/", "Workflows/Calls/", "Workflows/Schedules/", "Workflows/Steps/", "Workflows/",
            "Tasks/Registry/", "Tasks/Concurrency/", "Tasks/Output/", "Tasks/Control/", "Tasks/Assignment/",
            "Tasks/Commits/", "Tasks/",
        ].map { "Services/Work/" + $0 },
    ]

    private static func place(of path: String, in order: [String]) -> String? {
        order.filter(path.hasPrefix).max { $0.count < $1.count }
    }

    private static func disorder(_ files: [Outline], _ order: [String]) -> [Breach] {
        let byPlace = Dictionary(grouping: files) { place(of: $0.path, in: order) }
        var later: Set<String> = []
        var found: [Breach] = []
        for place in order.reversed() {
            let own = byPlace[place] ?? []
            // The first rule reports `Engine`.
            let named = later.filter { name in name != "Engine" && own.contains { $0.names.contains(name) } }
            if !named.isEmpty {
                found.append(
                    Breach(
                        rule: "names later types", subject: place, items: named.sorted(),
                        instead: "\(makePart) in the earlier folder, or pass in the value that is needed"))
            }
            later.formUnion(own.flatMap(\.types))
        }
        return found
    }

    // MARK: The size of types

    static let maximumMethods = 100

    private static func largeTypes(_ files: [Outline]) -> [Breach] {
        Dictionary(grouping: files.flatMap(\.methods), by: \.type).compactMap { type, methods in
            guard methods.count > maximumMethods else { return nil }
            return Breach(
                rule: "over \(maximumMethods) methods", subject: type, items: methods.map(\.name),
                instead: "\(makePart). Another name for methods that use the same state is no part")
        }
    }
}

/// The declarations and type names in one file. Parsing relies on the indentation that the formatter enforces.
private struct Outline {
    /// From `Sources/Node`.
    let path: String
    /// The top-level types that other files can name.
    private(set) var types: [String] = []
    /// Those of top-level types and of extensions.
    private(set) var methods: [(type: String, name: String)] = []
    /// The words with a capital initial that are no members of something else, and no nested types of this file.
    private(set) var names: Set<String> = []

    private static let folder = "Sources/Node/"
    private static let declaring: Set = ["struct", "class", "enum", "actor", "protocol", "typealias", "extension"]

    init?(_ page: SourceFile) {
        guard page.path.hasPrefix(Self.folder), page.path.hasSuffix(".swift") else { return nil }
        path = String(page.path.dropFirst(Self.folder.count))
        var current = ""
        var nested: Set<String> = []
        defer { names.subtract(nested) }
        for (_, line) in page.code {
            let (words, indentation) = (Self.words(in: line), line.utf8.prefix { $0 == UInt8(ascii: " ") }.count)
            guard !words.contains("import") else { continue }
            for word in words where word.first?.isUppercase == true { names.insert(String(word.prefix { $0 != "." })) }
            if indentation == 0, let at = words.dropLast().firstIndex(where: Self.declaring.contains) {
                current = words[at + 1]
                if words[at] != "extension", !words[0].hasSuffix("private") { types.append(current) }
            } else if let at = words.dropLast().firstIndex(where: Self.declaring.contains) {
                nested.insert(words[at + 1])
            } else if indentation == 0, words.contains("func") {
                current = ""
            } else if indentation == 4, !current.isEmpty, let at = words.firstIndex(of: "func") {
                methods.append((current, words.dropFirst(at + 1).first ?? ""))
            }
        }
    }

    /// A word includes its dots, as in `Workers.Need`.
    private static func words(in line: String) -> [String] {
        line.utf8.split { isalnum(Int32($0)) == 0 && $0 != UInt8(ascii: "_") && $0 != UInt8(ascii: ".") }
            .map { String(Substring($0)) }
    }
}
