import CRDT
import Engine
import JSON

/// How the documents of one kind are exported and imported. Every kind needs one (`Service.exports`).
///
/// The unit of an import is an *item*: a document with its parts, such as an execution with its descendants. An item is
/// written in one request, so no node acts on half of it. Items are exported in the order of the services and their rules.
package struct ExportRule: Sendable {
    /// Decides about a document, and must not write.
    package typealias Decide = @Sendable (ExportedDocument, ImportOptions, inout Transaction) throws -> ImportDecision
    /// Turns a stored document into those that are exported.
    package typealias Prepare = (ExportedDocument) throws -> [ExportedDocument]

    package enum Handling: Sendable {
        case omitted(reason: String)
        case imported(Decide)
    }

    package let kind: DocumentKind
    package let handling: Handling
    /// The name of the document of which this one is a part. If that does not exist, this one is an item itself.
    package var parent: (@Sendable (ExportedDocument) throws -> String?)?
    /// Called once for each export, so that it can index the documents.
    package var prepare: (@Sendable (DocumentMap) throws -> Prepare)?
    /// For a key: the name of another item whose selection also selects this one.
    package var selectedWith: (@Sendable (Name) -> String)?
    /// Returns a warning for the operator about an item that is imported or present.
    package var warning: (@Sendable (ExportedDocument, borrowing Transaction) throws -> String?)?
    package var events: EventRule?

    package init(_ kind: DocumentKind, decide: @escaping Decide) { self.init(kind, handling: .imported(decide)) }

    private init(_ kind: DocumentKind, handling: Handling) { (self.kind, self.handling) = (kind, handling) }

    /// For state that has no meaning in another cluster or at another time. The export names it with the reason.
    package static func omitted(_ kind: DocumentKind, _ reason: String) -> Self {
        Self(kind, handling: .omitted(reason: reason))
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
    package func part(of other: DocumentKind) -> Self { with { $0.parent = { other.name($0.key) } } }

    package func with(_ change: (inout Self) -> Void) -> Self {
        var rule = self
        change(&rule)
        return rule
    }
}

package enum ImportDecision {
    package typealias Write = (inout Transaction) throws -> Void

    case write(Write)
    /// A write that may precede the rest of a large item, because no node acts on this document alone.
    case writeSeparately(Write)
    /// A write that must not be repeated even after its result was deleted, because it grants access, adds to a counter or
    /// starts work. It is omitted for this reason if the cluster has ever had the document.
    case writeOnce(else: String, Write)
    /// The cluster has it already.
    case present
    /// The cluster has it with other contents, which stay. The item's merged parts are still written.
    case differs(reason: String)
    case omitted(reason: String)

    /// For a task, an execution or a vote. The cluster deletes only those that have ended.
    package static func work(hasEnded: Bool, _ write: @escaping Write) -> Self {
        hasEnded ? .write(write) : .writeOnce(else: "it has ended since the export, and would run again", write)
    }

    /// For a task, an execution or a vote whose id is in use. Throws like `MovedDetails.fields`.
    package static func existingWork(_ document: ExportedDocument, _ tx: borrowing Transaction) throws -> Self {
        let created = tx.documents.created(document.name)
        if document.contents.contains(where: { $0.stamp == created }) { return .present }
        // An imported copy has the same terms. Unless it is a vote, it also has their original time.
        let terms = OriginalTimes.applied(to: try tx.details(of: document.name)).filter { $0.name.hasPrefix("terms") }
        let isCopiedVote = document.kind.rawValue == "vote" && document.mayHaveCopy(tx)
        let isCopy = document.contents.contains { field in
            terms.contains { $0.value == field.value && ($0.wallMs == field.wallMs || isCopiedVote) }
        }
        return isCopy
            ? .present : .omitted(reason: "another \(document.kind.rawValue) has this id, and is never overwritten")
    }
}

package struct ImportOptions: JSONRecord {
    package var overwrites = false, redelivers = false, acceptsTokens = false
    /// The writes that this cluster has applied. If it lacks the result of one, it has deleted or replaced that.
    package var applied = CausalContext()

    package static let fields: [JSONField<Self>] = [
        .field("overwrite", \.overwrites, .bool, "Replace items that exist with other contents."),
        .field("redeliver", \.redelivers, .bool, "Deliver backlogs that this cluster may have finished since."),
        .field("tokens", \.acceptsTokens, .bool, "Make the tokens of another cluster valid in this one."),
    ]

    package init() {}

    package func isFromThisCluster(_ document: ExportedDocument) -> Bool {
        document.contents.contains { applied.covers($0.stamp) }
    }

    /// Whether this cluster has applied all writes of the document. After a restore, it may have only the earlier ones.
    package func hasApplied(_ document: ExportedDocument) -> Bool {
        document.contents.allSatisfy { applied.covers($0.stamp) }
    }

    /// The usual decision: write a missing item, and a different one only with `overwrite`.
    package func decide(exists: Bool, isSame: @autoclosure () -> Bool, _ write: @escaping ImportDecision.Write)
        -> ImportDecision
    {
        guard exists else { return .write(write) }
        if isSame() { return .present }
        return overwrites ? .write(write) : .differs(reason: "the cluster has another version; --overwrite replaces it")
    }

    /// The decision for a queue group or a mailbox that exists. If its client has created it again since the export, it
    /// lacks the backlog that `redelivers` requests. `start` is the prefix of the fields that say where a backlog begins.
    package func decide(existingConsumer document: ExportedDocument, start: String, _ tx: borrowing Transaction)
        -> ImportDecision
    {
        guard redelivers, isFromThisCluster(document), let created = tx.documents.created(document.name),
            document.contents.allSatisfy({ $0.stamp < created }),
            !document.sharesValue(with: tx.documents.fields(of: document.name, prefix: start), prefix: start)
        else { return .present }
        return .omitted(
            reason:
                "it was created again since the export, without its backlog; stop its clients, delete it, and import "
                + "it again")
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

extension Transaction {
    /// Throws 503 while a member is away, because that member may have data that this node lacks.
    package func checkAllMembersArePresent() throws(NodeError) {
        guard !cluster.isWholeRosterAlive else { return }
        throw .unavailable("a member is away, and may have this already; bring it back or remove it")
    }
}
