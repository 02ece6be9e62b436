import CRDT
import Engine
import JSON
import ServiceKit

/// The cluster's memory of a document that was imported under `ImportDecision.writeOnce`.
struct ImportRecord: JSONRecord {
    /// A hash of the imported fields, which shows whether a later export has changes that this cluster lacks.
    private(set) var version = ""
    /// See `ExportedDocument.origins`.
    private(set) var origins: [HybridTimestamp] = []

    static let fields: [JSONField<Self>] = [
        .required("version", \.version, .text), .required("origins", \.origins, .list(of: .stamp)),
    ]

    init() {}

    init(importing document: ExportedDocument) {
        let hash = document.contents.reduce(UInt64(0)) { sum, field in
            let (name, value) = (Array(field.name.utf8), field.value)
            return sum &+ XXH64.hash(value.span.bytes, seed: XXH64.hash(name.span.bytes))
        }
        version = String(hash, radix: 16)
        origins = document.origins.suffix(ExportedDocument.maximumOrigins - 1)
        if let first = document.contents.map(\.stamp).min() { origins.append(first) }
    }

    /// An unreadable record still prevents another import.
    static func find(for document: ExportedDocument, in documents: DocumentMap) -> Self? {
        documents.value(of: document.key.text, in: document.importRecords).map {
            (try? Self(json: JSONValue($0))) ?? Self()
        }
    }

    static func add(for document: ExportedDocument, _ tx: inout Transaction) throws {
        let value = Self(importing: document).encoded()
        try tx.putOrCreate(document.importRecords, [.set(field: document.key.text, value: value)])
    }

    /// For a document of an item that the cluster has: the omission if the export may have changes that the cluster lacks.
    static func divergence(
        of document: ExportedDocument, in root: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) -> ImportResult? {
        if !document.isMerged, !options.hasApplied(document), root.isOriginalWork(tx) {
            return .omitted(
                "the cluster has an earlier state of it, as after a restore, and will continue from there; cancel it "
                    + "if it must not run again")
        }
        guard !options.isFromThisCluster(document), !document.isStored(tx) else { return nil }
        if document.origins.contains(where: { options.applied.covers($0) }) {
            return .omitted(
                "it came from this cluster, and has changes that cannot be merged; import into a new cluster")
        }
        guard let record = find(for: document, in: tx.documents), record.version != Self(importing: document).version
        else { return nil }
        return .omitted("another version was imported before, and cannot be replaced; import into a new cluster")
    }
}

extension ExportedDocument {
    /// Whether it is a task, an execution or a vote that the cluster has without having imported it.
    fileprivate func isOriginalWork(_ tx: borrowing Transaction) -> Bool {
        guard ["task", "execution", "vote"].contains(kind.rawValue), let created = tx.documents.created(name) else {
            return false
        }
        return contents.contains { $0.stamp == created }
    }
}
