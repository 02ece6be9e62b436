import CRDT
import Engine
import JSON
import Soorma

extension DocumentKind {
    /// An event type, by name, with a definition for each topic.
    static let eventType = DocumentKind(rawValue: "event-type")
    /// A payload schema, by name, with a definition for each version.
    static let schema = DocumentKind(rawValue: "schema")
}

/// An index of the registered event types or schemas. Each name has one document, with a field for each variant: a
/// topic of an event type, or a version of a schema. The document ends with its last variant.
struct Catalog: Sendable {
    struct Variant: Sendable {
        /// The document and the field that hold the definition, as JSON.
        let document: String
        let field: String
        /// The topic or the version.
        let name: Name
        fileprivate let stamp: HybridTimestamp
        /// For an event type: whether nodes enforce its schema, and the name of that schema if it has one.
        var isEnforced = false
        var schemaName: Name?

        func definition(_ tx: borrowing Transaction) -> [UInt8]? { tx.documents.value(of: field, in: document) }
    }

    let kind: DocumentKind
    /// The prefix of the fields that hold variants.
    let prefix: String
    /// The limit for each name.
    var maximumVariants = 100
    var stale = StaleDocuments()
    private var entries: [Name: [Variant]] = [:]
    /// The enforced variants, kept separately to avoid scanning all entries.
    private var enforcedEntries: [Name: [Variant]] = [:]

    init(_ kind: DocumentKind, prefix: String) { (self.kind, self.prefix) = (kind, prefix) }

    var count: Int { entries.count }
    var variantCount: Int { entries.values.reduce(0) { $0 + $1.count } }
    /// The enforced variants, in no particular order.
    var enforced: [Variant] { enforcedEntries.values.flatMap { $0 } }
    /// Event types are ordered newest first, and schemas highest version first.
    func variants(of name: Name) -> [Variant] { entries[name] ?? [] }
    /// The variants that a tenant has registered under a name, or else the cluster-wide ones.
    func variants(of name: Name, in scope: TenantScope) -> [Variant] {
        scope.candidates(name).lazy.compactMap { entries[$0] }.first ?? []
    }
    /// All variants that are visible to a tenant, ordered by name.
    func all(in scope: TenantScope) -> some Sequence<Variant> {
        Set(entries.keys.compactMap(scope.shown)).sorted().map { variants(of: $0, in: scope) }.joined()
    }

    /// Reads the documents that have changed.
    mutating func refresh(_ tx: borrowing Transaction) {
        guard !stale.isEmpty else { return }
        let (keys, isEverything) = stale.take()
        if isEverything { (entries, enforcedEntries) = ([:], [:]) }
        for key in isEverything ? tx.keys(of: kind) : keys {
            var found = read(key, tx.documents, tx.meter)
            if kind == .schema {
                let versions = found.map { (number: SemanticVersion($0.name.bytes), variant: $0) }
                found = versions.sorted { $1.number < $0.number }.map(\.variant)
            } else {
                found.sort { $1.stamp < $0.stamp }
            }
            entries[key] = found.isEmpty ? nil : found
            let enforced = found.filter(\.isEnforced)
            enforcedEntries[key] = enforced.isEmpty ? nil : enforced
        }
    }

    /// Reads the variants of one name. Only definitions that have changed are parsed.
    private func read(_ key: Name, _ documents: DocumentMap, _ meter: Meter) -> [Variant] {
        let (document, known) = (kind.name(key), entries[key] ?? [])
        let bytes = Array(document.utf8)
        var found: [Variant] = []
        documents.readFields(of: bytes.span.bytes) { fieldBytes, value, stamp in
            let field = String(decoding: fieldBytes.array, as: UTF8.self)
            if let same = known.first(where: { $0.stamp == stamp && $0.field.isSame(as: field) }) {
                found.append(same)
                return
            }
            let definition = kind == .eventType ? meter.parse(value) : nil
            guard let name = field.dropping(prefix: prefix) else { return }
            var variant = Variant(document: document, field: field, name: Name(name), stamp: stamp)
            variant.isEnforced = definition?["enforced"] == .bool(true)
            if variant.isEnforced { variant.schemaName = definition?["payloadSchemaName"]?.string.map { Name($0) } }
            found.append(variant)
        }
        return found
    }
}
