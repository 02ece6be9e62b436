import CRDT
import Engine
import JSON

/// How the documents of one kind are exported and imported. Every kind needs one (`Service.exports`), or it is refused.
///
/// An import restores content. It never starts work, creates credits or grants a login, so a kind that could do any of that
/// is `exportOnly`.
///
/// The unit of an import is an *item*: a document with its parts, such as an execution with its descendants. An item is
/// written in one request, so no node acts on half of it. Items are exported in the order of the services and their rules.
package struct ExportRule: Sendable {
    /// Decides about a document, and must not write. The write that it returns must publish no event, except for the audit.
    package typealias Decide = @Sendable (ExportedDocument, ImportOptions, inout Transaction) throws -> ImportDecision
    /// Turns a stored document into those that are exported.
    package typealias Prepare = (ExportedDocument) throws -> [ExportedDocument]

    package enum Handling: Sendable {
        case omitted(reason: String)
        case exportOnly(ImportExclusion)
        case imported(Decide)
    }

    package let kind: DocumentKind
    package let handling: Handling
    /// The name of the document of which this one is a part. If that does not exist, this one is an item itself.
    package var parent: (@Sendable (ExportedDocument, DocumentMap) throws -> String?)?
    /// Called once for each export, so that it can index the documents.
    package var prepare: (@Sendable (DocumentMap) throws -> Prepare)?
    /// For a key: the name of another item whose selection also selects this one.
    package var selectedWith: (@Sendable (Name) -> String)?
    /// The topics with the events that are selected together with a document, and the key of an event's document.
    package var history: (topics: Name, key: @Sendable (ExportedEvent) -> Name)?
    /// The reason for not importing an event.
    package var eventOmission: (@Sendable (ExportedEvent, inout Transaction) throws -> String?)?

    package init(_ kind: DocumentKind, decide: @escaping Decide) { self.init(kind, handling: .imported(decide)) }

    private init(_ kind: DocumentKind, handling: Handling) { (self.kind, self.handling) = (kind, handling) }

    /// For state that has no meaning in another cluster or at another time. The export names it with the reason.
    package static func omitted(_ kind: DocumentKind, _ reason: String) -> Self {
        Self(kind, handling: .omitted(reason: reason))
    }

    package static func exportOnly(_ kind: DocumentKind, _ exclusion: ImportExclusion) -> Self {
        Self(kind, handling: .exportOnly(exclusion))
    }

    /// For documents that are imported as they are, unless they exist. `validate` throws to refuse one.
    package static func whole(
        _ kind: DocumentKind, validate: @escaping @Sendable (ExportedDocument) throws -> Void = { _ in }
    ) -> Self {
        Self(kind) { document, options, tx in
            try validate(document)
            return options.copy(document, tx)
        }
    }

    /// For documents that are collections, whose missing entries are imported. `entry` maps a field's name to its entry's.
    package static func entries(_ kind: DocumentKind, by entry: @escaping @Sendable (String) -> String = { $0 }) -> Self
    {
        whole(kind).preparing { $0.split(by: entry) }
    }

    package func preparing(_ prepare: @escaping @Sendable (ExportedDocument) throws -> [ExportedDocument]) -> Self {
        with { $0.prepare = { _ in prepare } }
    }

    /// Makes each document a part of the one of another kind that has the same key.
    package func part(of other: DocumentKind) -> Self {
        with { $0.parent = { document, _ in other.name(document.key) } }
    }

    package func with(_ change: (inout Self) -> Void) -> Self {
        var rule = self
        change(&rule)
        return rule
    }
}

/// The state that only a restore brings back.
package enum ImportExclusion: String, Sendable {
    case work = "starts no work"
    case credits = "changes no credits, spending or reputations"
    case login = "grants no login"

    package var reason: String { "an import \(rawValue); restore a backup with `hypha data restore` instead" }
}

package enum ImportDecision {
    package typealias Write = (inout Transaction) throws -> Void

    case write(Write)
    /// A write that may precede the rest of a large item, because no node acts on this document alone.
    case writeSeparately(Write)
    /// The cluster has it already.
    case present
    case omitted(reason: String)

    /// For a task, an execution or a vote that still needs a decision.
    package static var unfinished: Self { .omitted(reason: "it is unfinished, and \(ImportExclusion.work.reason)") }

    /// For a task, an execution or a vote whose id is in use. Throws like `MovedDetails.fields`.
    package static func existingWork(_ document: ExportedDocument, _ tx: borrowing Transaction) throws -> Self {
        let created = tx.documents.created(document.name)
        if document.contents.contains(where: { $0.stamp == created }) {
            return document.contents.allSatisfy { tx.cluster.hasApplied($0.stamp) }
                ? .present : .omitted(reason: "the cluster has an earlier state of it, which is never overwritten")
        }
        // An imported copy has the same terms, with their original time. A vote keeps no times.
        let terms = OriginalTimes.applied(to: try tx.details(of: document.name)).filter { $0.name.hasPrefix("terms") }
        let isCopy =
            document.isStored(tx)
            || document.contents.contains { field in
                terms.contains { $0.value == field.value && $0.wallMs == field.wallMs }
            }
        return isCopy
            ? .present : .omitted(reason: "another \(document.kind.rawValue) has this id, and is never overwritten")
    }
}

package struct ImportOptions: JSONRecord {
    package var overwrites = false

    package static let fields: [JSONField<Self>] = [
        .field("overwrite", \.overwrites, .bool, "Replace items that exist with other contents.")
    ]

    package init() {}

    /// The usual decision: write a missing item, and a different one only with `overwrite`.
    package func decide(exists: Bool, isSame: @autoclosure () -> Bool, _ write: @escaping ImportDecision.Write)
        -> ImportDecision
    {
        guard exists else { return .write(write) }
        if isSame() { return .present }
        return overwrites ? .write(write) : .omitted(reason: "the cluster has another version; --overwrite replaces it")
    }

    /// The usual decision for a document or an entry that needs no conversion.
    package func copy(_ document: ExportedDocument, _ tx: borrowing Transaction) -> ImportDecision {
        let isSame = document.isStored(tx)
        guard document.entry != nil else {
            return decide(exists: tx.documents.exists(document.name), isSame: isSame) { try document.replace(&$0) }
        }
        let exists = document.contents.contains { tx.documents.value(of: $0.name, in: document.name) != nil }
        return decide(exists: exists, isSame: isSame) { try document.write(&$0) }
    }
}
