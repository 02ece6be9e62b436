import CRDT
import Engine
import JSON

/// A document in an export file (docs/reference/export.md). Its stamps are those of the cluster that it came from.
package struct ExportedDocument: JSONRecord {
    package struct Field: JSONRecord {
        package var name = "", value: [UInt8] = []
        package var stamp = HybridTimestamp.never, wallMs: UInt64 = 0
        var owner: Name = ""

        package var writer: Owner { Owner(key: owner) }

        private var text: String? {
            get { value.contains { $0 < 0x20 } ? nil : String(validating: value, as: UTF8.self) }
            set { if let newValue { value = Array(newValue.utf8) } }
        }

        private var binary: [UInt8]? {
            get { text == nil ? value : nil }
            set { if let newValue { value = newValue } }
        }

        package static let base64 = JSONType<String>.text.converting(
            expecting: "Base64", read: { try? Base64URL.decode(any: $0) }, write: { Base64URL.padded($0) })
        package static let fields: [JSONField<Self>] = [
            .required("name", \.name, .text(bytes: 0...DocumentMap.maximumNameBytes)), .ifSet("text", \.text, .text),
            .ifSet("base64", \.binary, base64), .required("stamp", \.stamp, .stamp),
            .required("written_at", \.wallMs, .time), .field("owner", \.owner, ownerName).omitting(json: "\"\""),
        ]

        package init() {}

        package init(_ field: DocumentMap.Field, owner: Owner = .operator) {
            (name, value, stamp, wallMs, self.owner) = (field.name, field.value, field.stamp, field.wallMs, owner.key)
        }
    }

    package var name = "", contents: [Field] = []
    /// Set if this is one entry of a document whose entries are imported separately.
    package var entry: String?
    private var creator: Name = ""

    private static let ownerName = JSONType<Name>.name(bytes: 0...DocumentMap.maximumNameBytes)
    package static let fields: [JSONField<Self>] = [
        .required("name", \.name, .text(bytes: 1...DocumentMap.maximumNameBytes)), .ifSet("entry", \.entry, .text),
        .field("owner", \.creator, ownerName).omitting(json: "\"\""), .required("fields", \.contents, .record),
        // The files of release 0.3.0 have these.
        .readOnly(["origins", "supply"]),
    ]

    package init() {}

    /// Reads a document. If `readBlob` is given, the fields that have moved to a blob are included.
    package init(_ name: String, in documents: DocumentMap, readBlob: ((BlobDigest) throws -> [UInt8])?) throws {
        var fields = documents.fields(of: name)
        if let readBlob {
            let summaries = try DetailsBlob.all(among: fields, of: name)
            fields.removeAll { MovedDetails.isBookkeeping($0.name) }
            for (_, blob) in summaries where !blob.isDeleted(by: documents.lastRemoval(of: name)) {
                let bytes = try readBlob(blob.reference.digest)
                fields += try DetailsBlob.decode(bytes.span.bytes, documents.leads)
            }
            fields = OriginalTimes.applied(to: MovedDetails.latest(fields, after: documents.lastRemoval(of: name)))
        }
        let owner = Owner(documents.owner(of: name))
        (self.name, creator) = (name, owner.key)
        contents = fields.map { field in
            let isInMemory = documents.value(of: field.name, in: name) != nil
            return Field(field, owner: isInMemory ? Owner(documents.owner(of: field.name, in: name)) : owner)
        }
    }

    package var kind: DocumentKind { DocumentKind(of: name) }
    package var key: Name { Name(name.dropping(prefix: kind.prefix) ?? "") }
    package var owner: Owner { Owner(key: creator) }
    package var blobs: [BlobDigest] { contents.flatMap { BlobDigest.references(in: $0.value.span.bytes) } }

    /// The fields in the form that `Stored` and `Table` read.
    package var stored: [DocumentMap.Field] {
        contents.map { DocumentMap.Field(name: $0.name, value: $0.value, stamp: $0.stamp, wallMs: $0.wallMs) }
    }

    package func filter(_ isKept: (Field) throws -> Bool) rethrows -> Self {
        var copy = self
        copy.contents = try contents.filter(isKept)
        return copy
    }

    /// Splits it into entries, in the order in which they were written. `entry` maps a field's name to its entry's.
    package func split(by entry: (String) -> String) -> [Self] {
        let groups = Dictionary(grouping: contents) { Name(entry($0.name)) }
        return groups.sorted { ($0.value[0].stamp, $0.key) < ($1.value[0].stamp, $1.key) }.map { key, fields in
            var part = self
            (part.entry, part.contents) = (key.text, fields)
            return part
        }
    }

    // MARK: - Importing

    /// Whether the cluster has these values and, unless this is an entry, no others.
    package func isStored(_ tx: borrowing Transaction, ignoring isIgnored: (String) -> Bool = { _ in false }) -> Bool {
        let compared = contents.filter { !isIgnored($0.name) }
        return compared.allSatisfy { tx.documents.value(of: $0.name, in: name) == $0.value }
            && (entry != nil || tx.documents.fields(of: name).count { !isIgnored($0.name) } == compared.count)
    }

    /// Whether this cluster has applied one of its writes. If it lacks the result, it has deleted or replaced that.
    package func isFromThisCluster(_ tx: borrowing Transaction) -> Bool {
        contents.contains { tx.cluster.hasApplied($0.stamp) }
    }

    /// Writes the fields, and creates the document if necessary.
    ///
    /// The stamps must be new, because the old ones precede the deletion that is being undone. Services compare the stamps
    /// within a document, so the original puts are repeated in their order, each for its owner.
    package func write(keepingTimes: Bool = false, _ tx: inout Transaction) throws(NodeError) {
        var times = OriginalTimes()
        if contents.isEmpty, !tx.documents.exists(name) { try tx.create(name, [], for: owner) }
        for (_, fields) in Dictionary(grouping: contents, by: \.stamp).sorted(by: { $0.key < $1.key }) {
            let changes = fields.map { DocumentMap.Change.set(field: $0.name, value: $0.value) }
            let writer = fields[0].writer
            if writer != owner, !tx.documents.exists(name) {
                times.add(try tx.create(name, changes, for: owner), fields[0].wallMs)
            }
            let stamp =
                tx.documents.exists(name)
                ? try tx.put(name, changes, for: writer) : try tx.create(name, changes, for: owner)
            times.add(stamp, fields[0].wallMs)
        }
        for change in times.changes() where keepingTimes { try tx.put(name, [change], for: owner) }
    }

    /// Like `write`, and removes the document's other fields unless `isKept` accepts their names.
    package func replace(_ tx: inout Transaction, keeping isKept: (String) -> Bool = { _ in false }) throws(NodeError) {
        let names = Set(contents.map { Name($0.name) })
        let others = tx.documents.fields(of: name).filter { !names.contains(Name($0.name)) && !isKept($0.name) }
        try write(&tx)
        for field in others { try tx.put(name, [.unset(field: field.name)], for: owner) }
    }
}
