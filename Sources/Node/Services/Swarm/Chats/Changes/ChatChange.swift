import CRDT
import Engine
import JSON

/// One change of a chat's members or settings, with all that a merge needs to judge it (`StrongRemoval`) and to undo it.
struct ChatChange: JSONRecord {
    /// The removal or demotion of a member by someone else.
    struct Revocation: JSONRecord, Equatable {
        var agent: Name = "", isRemoval = false

        static let fields: [JSONField<Self>] = [.required("agent", \.agent, .anyName), .flag("removal", \.isRemoval)]
    }

    /// The value of a field, and the stamp of its write.
    struct Version: JSONRecord, Equatable {
        var text = "", stamp = HybridTimestamp.never

        static let fields: [JSONField<Self>] = [.required("text", \.text, .text), .required("stamp", \.stamp, .stamp)]

        var bytes: [UInt8] { Array(text.utf8) }
    }

    struct Write: JSONRecord {
        var field: Name = ""
        /// Nil if the field is not set.
        var text: String?, replaced: Version?

        static let fields: [JSONField<Self>] = [
            .required("field", \.field, .anyName), .ifSet("text", \.text, .text),
            .ifSet("replaced", \.replaced, .record),
        ]
    }

    /// The stamp of its writes.
    var id = HybridTimestamp.never
    /// Nil for an operator.
    var author: Name?
    /// For each log, the last change that the author's node had.
    var seen: [HybridTimestamp] = []
    /// The changes without which the author could not have made this one.
    var basis: [HybridTimestamp] = []
    /// The agents whose memberships or roles it writes.
    var subjects: [Name] = []
    var revocation: Revocation?
    var writes: [Write] = []
    /// The extent of the chat's changes with this one (`ChatChanges.follow`), if none of them was disputed.
    var undisputedExtent: String?

    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .stamp), .ifSet("author", \.author, .anyName), .field("seen", \.seen, .list(of: .stamp)),
        .field("basis", \.basis, .list(of: .stamp)), .field("subjects", \.subjects, .list(of: .anyName)),
        .ifSet("revokes", \.revocation, .record), .required("writes", \.writes, .record),
        .ifSet("undisputed", \.undisputedExtent, .text),
    ]

    func hasSeen(_ other: HybridTimestamp) -> Bool {
        seen.contains { $0.replica == other.replica && $0.time >= other.time }
    }

    func isConcurrent(with other: ChatChange) -> Bool { id != other.id && !hasSeen(other.id) && !other.hasSeen(id) }
}
