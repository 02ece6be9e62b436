import CRDT
import Engine
import JSON
import ServiceKit

/// Entries that were appended to a `TaskJournal` together. A commit is one field of the task, and never changes.
struct JournalCommit: Equatable, JSONRecord {
    /// Written as `<number>.<hash>`.
    struct ID: Hashable, Comparable, JSONRepresentable {
        /// Its place in its line, from 1. A restart does not reset it.
        let number: Int
        fileprivate let hash: UInt64

        private static let pattern = #"^[1-3]?[0-9]{1,9}\.[1-3]?[0-9a-z]{1,12}$"#
        static let jsonType = JSONType<String>.text(bytes: 0...Int.max, pattern: pattern).converting(
            expecting: "the head of a journal", read: { ID(text: $0) }, write: { $0.text })

        var text: String { "\(number).\(String(hash, radix: 36))" }

        static func < (a: Self, b: Self) -> Bool { (a.number, a.hash) < (b.number, b.hash) }
    }

    /// Taken from the name of the field.
    private(set) var id = ID(number: 0, hash: 0)
    /// The size of the field's value, and the steps of the `Meter` for parsing it.
    private(set) var byteCount = 0, weight = 0
    private(set) var parent: ID?
    /// The token of the claim under which it was written.
    private(set) var token = FencingToken.lowest
    private(set) var isStrict = false
    /// A hash of the worker's request, by which a repetition is recognized.
    private(set) var request: String?
    /// In milliseconds since the Unix epoch.
    private(set) var atMs: UInt64 = 0
    private(set) var entries: [JournalEntry] = []
    /// The entries of a strict task's next root, which is written once a majority has stored this commit.
    private(set) var proposedRoot: [JournalEntry]?

    static let fields: [JSONField<Self>] = [
        .ifSet("after", \.parent, .record), .required("token", \.token, .record), .flag("strict", \.isStrict),
        .ifSet("request", \.request, .text), .field("at", \.atMs, .moment),
        .field("entries", \.entries, .list(of: .record)), .ifSet("root", \.proposedRoot, .list(of: .record)),
    ]

    init() {}

    init(stored value: [UInt8], id: ID) throws(NodeError) {
        self = try Self.jsonType.read(stored: value, at: "commit \(id.text) of a journal")
        (self.id, byteCount, weight) = (id, value.count, Meter.steps(toParse: value.span.bytes))
    }

    /// The number of restarts, if this commit is one.
    var restarts: Int? { entries.first.flatMap { $0.kind == .restart ? $0.value?.wholeNumber : nil } }

    /// A new commit at the end of a line, and its field's name (without the `TaskAddress.prefix`) and value.
    static func appending(
        _ entries: [JournalEntry], to line: JournalLine, token: FencingToken, isStrict: Bool, request: String? = nil,
        proposedRoot: [JournalEntry]? = nil, atMs: UInt64
    ) -> (commit: JournalCommit, field: String, value: [UInt8]) {
        var commit = JournalCommit()
        // A commit must rank above its parent.
        (commit.parent, commit.token) = (line.head, max(token, line.commits.last?.token ?? token))
        (commit.isStrict, commit.request, commit.atMs, commit.entries) = (isStrict, request, atMs, entries)
        commit.proposedRoot = proposedRoot
        let value = commit.encoded()
        commit.id = ID(number: (line.head?.number ?? 0) + 1, hash: XXH64.hash(value.span.bytes))
        (commit.byteCount, commit.weight) = (value.count, Meter.steps(toParse: value.span.bytes))
        return (commit, commit.field, value)
    }

    static func isField(_ name: String) -> Bool { name.hasPrefix(TaskField.journal.prefix) }

    var field: String { TaskField.journal.prefix + id.text }
}

extension JournalCommit.ID {
    init?(text: String) {
        guard let dot = text.utf8.firstIndex(of: UInt8(ascii: ".")),
            let number = UInt32(String(Substring(text.utf8[..<dot]))),
            let hash = UInt64(String(Substring(text.utf8[text.utf8.index(after: dot)...])), radix: 36)
        else { return nil }
        self.init(number: Int(number), hash: hash)
    }
}
