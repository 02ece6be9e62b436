import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// A caller's hold on the name of a workflow or schedule. Only that caller and managers (`manage task`) may change it.
///
/// The owner is a subject and not a token, so a new token or a restarted runner keeps its definitions.
///
/// A check at the time of a write is not enough: on the other side of a partition the name may still be free, and the
/// later write would win. So each caller writes to fields of its own, such as `current/ada`, and all managers to the
/// plain ones. The managers' fields count if they are set, and otherwise those of the caller who took the name first.
/// The others are reported as conflicts, and the next change deletes them.
struct Ownership: JSONRecord {
    private static let field = "author"

    private(set) var author = Author()
    /// When the owner took the name. The first write leaves it out, because it is that write's stamp.
    private var since: HybridTimestamp?
    /// The stamp of the owner's last definition.
    private(set) var definedAt = HybridTimestamp.none
    /// Set by an export, because the import writes with a new stamp.
    private var originalStamp: HybridTimestamp?
    /// When the author's JWT or certificate expires, in milliseconds since the Unix epoch. Nil for other credentials.
    private(set) var credentialEndMs: UInt64?
    /// The end of the names of the owner's fields; empty for a manager.
    private var suffix = ""

    static let fields: [JSONField<Self>] = [
        .inline(\.author), .ifSet("since", \.since, .stamp), .ifSet("defined", \.originalStamp, .stamp),
        .ifSet("until", \.credentialEndMs, .count),
    ]

    init() {}

    /// The ownership that counts; nil if the name is free.
    init?(of kind: DocumentKind, _ name: Name, _ tx: borrowing Transaction) throws(NodeError) {
        self.init(among: try Self.all(kind, name, tx))
    }

    init?(among all: [Ownership]) {
        guard let found = all.first(where: \.isManaged) ?? all.min(by: { $0.takenAt < $1.takenAt }) else { return nil }
        self = found
    }

    /// The caller's ownership after it has defined `workflow`, or a schedule for it.
    init(replacing old: Ownership?, for workflow: Name, _ tx: borrowing Transaction) {
        author = Author(tx.caller, tx)
        if case .statement(let statement)? = tx.caller.identity, statement.untilMs <= 1 << 48 {
            credentialEndMs = statement.untilMs
        }
        suffix = tx.may(.manage, .task, workflow) ? "" : "/\(tx.caller.rights.account)"
        if let old, old.author.isSame(as: tx.caller) { since = old.takenAt }
    }

    static func all(_ kind: DocumentKind, _ name: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Self] {
        let stored = tx.documents.fields(of: kind.name(name), prefix: field)
        tx.meter.charge(steps: stored.parseSteps)
        return try all(kind, in: stored)
    }

    static func all(_ kind: DocumentKind, in fields: [DocumentMap.Field]) throws(NodeError) -> [Self] {
        var all: [Self] = []
        for one in fields where one.name.utf8.starts(with: field.utf8) {
            guard var found = try Stored(kind, one.name, jsonType).value(in: [one]) else { continue }
            (found.suffix, found.definedAt) = (one.name.dropping(prefix: field) ?? "", found.originalStamp ?? one.stamp)
            all.append(found)
        }
        return all
    }

    /// Stores the stamps of the owners' fields in their values. Otherwise the order of an import would decide who has taken
    /// a name first (`checkIsExpected`).
    static func fixingStamps(in document: ExportedDocument) throws(NodeError) -> ExportedDocument {
        var document = document
        for var owner in try all(document.kind, in: document.stored) {
            owner.originalStamp = owner.definedAt
            let at = document.contents.firstIndex { $0.name.isSame(as: field + owner.suffix) }
            if let at { document.contents[at].value = owner.encoded() }
        }
        return document
    }

    /// Whether a document has an owner. That of a deleted workflow or schedule may stay for a while without one.
    static func isTaken(_ document: String, _ documents: DocumentMap) -> Bool {
        !documents.fields(of: document, prefix: field).isEmpty
    }

    var isManaged: Bool { suffix.isEmpty }
    var takenAt: HybridTimestamp { since ?? definedAt }

    /// The owner's copy of a field.
    subscript<Value>(field: Stored<Value>) -> Stored<Value> { field.suffixed(suffix) }

    /// The changes that store `new`, and delete all other owners with their copies of the `fields`.
    static func transfer(
        _ kind: DocumentKind, _ name: Name, to new: Ownership?, fields: [String], _ tx: borrowing Transaction
    ) throws(NodeError) -> [DocumentMap.Change] {
        var changes = new.map { [$0[Stored(kind, field, jsonType)].set($0)] } ?? []
        for other in try all(kind, name, tx) where new?.suffix.isSame(as: other.suffix) != true {
            changes += (fields + [field]).map { .unset(field: $0 + other.suffix) }
        }
        return changes
    }

    func allows(_ caller: Caller, for workflow: Name) -> Bool {
        caller.may(.define, .task, workflow) && (author.isSame(as: caller) || caller.may(.manage, .task, workflow))
    }

    /// Refuses a caller who may not change `subject`, which is the workflow or one of its schedules.
    func checkMayChange(_ subject: String, for workflow: Name, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.check(.define, .task, workflow)
        guard !allows(tx.caller, for: workflow) else { return }
        throw .forbidden(
            "\(subject) belongs to \(author.name.shown); use another name, or ask an operator for the grant "
                + "`manage task \(workflow.shown)`")
    }

    /// Refuses a workflow whose name a stranger has taken after `user` referred to it, at `stamp`. Otherwise any agent
    /// could replace a child workflow that is missing or was deleted.
    func checkIsExpected(_ workflow: Name, by user: Author, at stamp: HybridTimestamp) throws(NodeError) {
        guard !isManaged, takenAt > stamp, author.account != user.account else { return }
        throw .forbidden(
            "\(author.name.shown) created workflow \(workflow.shown) after \(user.name.shown) had referred to it; to "
                + "accept it, put the workflow or schedule that uses it again")
    }
}
