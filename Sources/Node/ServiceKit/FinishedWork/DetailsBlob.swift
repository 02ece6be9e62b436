import CRDT
import Engine
import JSON

/// The value that replaces the moved fields of a document: a reference to their blob, and a summary of them.
///
/// For each field, the blob has its length-prefixed name, 8 bytes each of its stamp's time and replica, and its
/// length-prefixed value.
struct DetailsBlob: JSONRecord {
    struct Reference: JSONRecord {
        var digest = BlobDigest(bytes: Array(repeating: 0, count: 32))

        static let fields: [JSONField<Self>] = [
            .required(
                "$blob", \.digest,
                JSONType<String>.text.converting(
                    expecting: "a digest", read: { BlobDigest($0) }, write: { $0.description }))
        ]
    }

    var reference = Reference()
    var size = 0
    /// The references in the fields. Nodes do not look inside blobs, so only this list keeps their targets alive.
    var contains: [Reference] = []
    /// The highest stamp among the fields.
    var lastWrite = HybridTimestamp(time: 0, replica: ReplicaID(0))
    var summary = JSONValue.null

    static let fields: [JSONField<Self>] = [
        .inline(\.reference), .required("size", \.size, .count),
        .field("contains", \.contains, .list(of: .record)).omitting(json: "[]"), .required("last", \.lastWrite, .stamp),
        .field("summary", \.summary, .json),
    ]

    /// The field that stores this value. Concurrent moves of different details must not overwrite each other.
    var fieldName: String { MovedDetails.prefix + reference.digest.hex.prefix(16) }

    /// Whether a removal of the document has covered all the fields. Their summary survives a concurrent removal if it
    /// has a later stamp, and must not become part of new work with the same id.
    func isDeleted(by removal: HybridTimestamp?) -> Bool { removal.map { lastWrite <= $0 } ?? false }

    static func all(in document: String, _ tx: borrowing Transaction) throws(NodeError)
        -> [(field: DocumentMap.Field, blob: DetailsBlob)]
    {
        let fields = tx.documents.fields(of: document, prefix: MovedDetails.prefix)
        tx.meter.charge(steps: fields.parseSteps)
        return try all(among: fields, of: document)
    }

    static func all(among fields: [DocumentMap.Field], of document: String) throws(NodeError)
        -> [(field: DocumentMap.Field, blob: DetailsBlob)]
    {
        let summaries = fields.filter { MovedDetails.isBookkeeping($0.name) && $0.name != MovedDetails.pendingField }
        return try summaries.map { (field) throws(NodeError) in
            (field, try jsonType.read(stored: field.value, at: "\(field.name) of \(document)"))
        }
    }

    static func encode(_ fields: [DocumentMap.Field]) -> [UInt8] {
        var out: [UInt8] = []
        for field in fields {
            out.append(text: field.name)
            out.append(littleEndian: field.stamp.time)
            out.append(replica: field.stamp.replica)
            out.append(varint: UInt64(field.value.count))
            out += field.value
        }
        return out
    }

    static func decode(_ bytes: RawSpan, _ leads: Leads) throws(DecodeError) -> [DocumentMap.Field] {
        var (cursor, fields) = (ByteCursor(bytes), [DocumentMap.Field]())
        while cursor.remaining > 0 {
            let name = try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)
            let stamp = HybridTimestamp(time: try cursor.u64(bytes), replica: try cursor.replica(bytes))
            let value = try cursor.block(bytes, limit: DocumentMap.maximumValueBytes)
            fields.append(
                DocumentMap.Field(name: name, value: bytes.extracting(value).array, stamp: stamp, leads: leads))
        }
        return fields
    }
}
