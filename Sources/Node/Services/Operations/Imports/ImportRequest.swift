import CRDT
import Engine
import JSON
import ServiceKit

/// Consecutive lines of one kind from an export file.
struct ImportRequest: JSONRecord {
    struct Event: JSONRecord {
        var text = ""

        /// The files of release 0.3.0 have `pending`.
        static let fields: [JSONField<Self>] = [.required("event", \.text, .text), .readOnly(["pending"])]
    }

    struct Item: JSONRecord {
        var documents: [ExportedDocument] = []

        static let fields: [JSONField<Self>] = [
            .required("documents", \.documents, .list(of: .record, count: 1...Int.max))
        ]
    }

    struct Piece: JSONRecord {
        var id: Name = "", offset = 0, data: [UInt8] = [], isLast = false

        static let fields: [JSONField<Self>] = [
            .required("id", \.id, .name, "The same for all pieces of a line."),
            .required("offset", \.offset, .integer(0...1 << 50), "The number of bytes in the earlier pieces."),
            .required(
                "data", \.data, ExportedDocument.Field.base64,
                "In Base64. Together: the line, or each document of an item, followed by a newline."),
            .field("last", \.isLast, .bool, "Whether the line ends with this piece."),
        ]
    }

    enum Kind: String, CaseIterable { case item, event, signal }

    var format = 0, kind = Kind.item, lines: [JSONValue] = [], options = ImportOptions()
    var piece: Piece?
    private var redelivers = false, acceptsTokens = false

    static let fields: [JSONField<Self>] = [
        .required("format", \.format, .integer(1...ExportFormat.version), "The format of the export file."),
        .required("kind", \.kind, .choice, "The kind of all lines."),
        .required(
            "lines", \.lines, .list(of: .object, count: 0...ExportFormat.maximumLines),
            "The lines without `kind` and `name`. The field `event` is sent as a string of JSON."),
        .ifSet(
            "piece", \.piece, .record, "Instead of lines: a piece of a long one. Send the next until there is a result."
        ),
        .inline(\.options),
        .field("redeliver", \.redelivers, .bool, "Must be false, because an import starts no work."),
        .field("tokens", \.acceptsTokens, .bool, "Must be false, because an import grants no login."),
    ]

    func checkOptions() throws(NodeError) {
        if redelivers { throw .invalid(field: "redeliver", ImportExclusion.work.reason) }
        if acceptsTokens { throw .invalid(field: "tokens", ImportExclusion.login.reason) }
    }
}

struct ImportResult: JSONView {
    enum Status: String, CaseIterable { case imported, present, omitted, refused }

    let status: Status
    var reason: String?

    static let fields: [JSONField<Self>] = [
        .computed("status", \.status, .choice), .computed("reason", \.reason, .optional(.text)).omittingNull,
    ]

    static let imported = Self(status: .imported), present = Self(status: .present)
    static func omitted(_ reason: String) -> Self { Self(status: .omitted, reason: reason) }
    static func refused(_ reason: String) -> Self { Self(status: .refused, reason: reason) }

    /// An unreadable value is usually a bug, but in an import it points to the file.
    static func refused(_ error: NodeError) -> Self {
        guard error.code == .unreadableValue, let end = error.message.lastIndex(of: ";") else {
            return refused(error.message)
        }
        return refused("\(error.message[..<end]); if the line was edited, export it again")
    }
}

struct ImportResults: JSONView {
    let results: [ImportResult]

    static let fields: [JSONField<Self>] = [
        .computed("results", \.results, .record, "In the order of the lines. Send the lines without a result again.")
    ]
}
