import CRDT
import Engine
import JSON
import Kit

extension JSONType<[UInt8]> {
    fileprivate static let base64 = JSONType<String>.text(bytes: 0...Int.max, format: "byte")
        .converting(
            expecting: "Base64", read: { try? Base64URL.decode(any: $0) }, write: Base64URL.padded)
}

extension JSONType<AddressPattern> {
    fileprivate static let keys = JSONType<String>.shortText.converting(
        expecting: "a key, or a pattern such as orders.*", read: { AddressPattern(Array($0.utf8)) },
        write: { String(decoding: $0.text, as: UTF8.self) })
}

extension JSONType<Name> {
    fileprivate static let bucket = name(bytes: 1...255, pattern: "^[a-zA-Z0-9_-]+$").converting(
        expecting: "letters, digits, - and _",
        read: {
            $0.text.allSatisfy { $0.isASCII && ($0.isLetter || $0.isNumber || $0 == "-" || $0 == "_") } ? $0 : nil
        }, write: { $0 })
    fileprivate static let key = name.converting(
        expecting: "dot-separated segments without spaces and commas", read: { Bucket.isKey($0) ? $0 : nil },
        write: { $0 })
}

extension JSONField {
    fileprivate static func bucket(_ path: Path<Name>) -> Self {
        .required(
            "bucket", path, .bucket,
            "Also the name of its namespace in shared context.")
    }
}

struct BucketPath: JSONRecord {
    var bucket: Name = ""
    static let fields: [JSONField<Self>] = [.bucket(\.bucket)]
}

struct BucketSettings: JSONRecord {
    var bucket: Name = "", config = BucketConfig(), isUpdate = false

    static let fields: [JSONField<Self>] = [
        .bucket(\.bucket), .field("config", \.config, .record),
        .field("update", \.isUpdate, .bool, "Change an existing bucket instead of creating one."),
    ]
}

/// A new revision of a key.
struct BucketWrite: JSONRecord {
    var bucket: Name = "", key: Name = "", headers: [UInt8] = [], payload: [UInt8] = []
    var operation = "PUT", expectedSequence: Int?, ttlMs: UInt64?, neverExpires = false, isRollup = false

    static let fields: [JSONField<Self>] = [
        .bucket(\.bucket),
        .required(
            "key", \.key,
            .key),
        .field("headers_base64", \.headers, .base64, "The message's header block. It is stored, and not interpreted."),
        .field("data_base64", \.payload, .base64), .field("operation", \.operation, .oneOf(["PUT", "DEL", "PURGE"])),
        .field(
            "expected_sequence", \.expectedSequence, .optional(.count),
            "Only if this is the key's latest revision; 0 for none."),
        .field("ttl_ms", \.ttlMs, .optional(.integer(1...10 * 366 * 86_400_000))),
        .field("never_expires", \.neverExpires, .bool, "Exempts the revision from the bucket's `max_age`."),
        .field("rollup", \.isRollup, .bool, "Removes the key's earlier revisions."),
    ]

    /// Clients recognize a marker only by its header.
    func headersWithOperation() throws(NodeError) -> [UInt8] {
        guard let stated = MessageHeaders(block: headers).fields.last(where: { $0.name == "KV-Operation" })?.value
        else {
            return kind == .value ? headers : MessageHeaders([("KV-Operation", operation)]).encoded(after: headers)
        }
        guard stated == operation else { throw .invalid(field: "operation", "differs from the header KV-Operation") }
        return headers
    }

    var kind: Revision.Kind { operation == "PUT" ? .value : operation == "DEL" ? .deleteMarker : .purgeMarker }
}

struct RevisionQuery: JSONRecord {
    var bucket: Name = "", patterns: [AddressPattern] = [], after = 0, latestThrough = 0, isLast = false
    var limit = 100, hasValues = true, waitMs = 0

    static let fields: [JSONField<Self>] = [
        .bucket(\.bucket),
        .field("keys", \.patterns, .list(of: .keys, count: 0...16), "Only keys that match one of these."),
        .field("after", \.after, .count, "Only revisions with a higher sequence number."),
        .field(
            "latest_through", \.latestThrough, .count,
            "Up to this sequence number, only the latest revision of each key."),
        .field("last", \.isLast, .bool, "Only the last matching revision."),
        .field("max", \.limit, .integer(0...1_000), "The maximum number of revisions."),
        .field("values", \.hasValues, .bool, "`false` leaves the values out."), .waitMs(\.waitMs),
    ]
}

struct PurgeRequest: JSONRecord {
    var bucket: Name = "", pattern: AddressPattern?, keep = 0, before: Int?

    static let fields: [JSONField<Self>] = [
        .bucket(\.bucket), .field("keys", \.pattern, .optional(.keys), "Only keys that match this."),
        .field("keep", \.keep, .count, "Keep this many of the newest matching revisions."),
        .field("before", \.before, .optional(.count), "Only revisions with a lower sequence number."),
    ]
}

// MARK: - Responses

struct BucketView: JSONView {
    let name: Name, config: BucketConfig, createdMs: UInt64
    let revisionCount: Int, keyCount: Int, byteCount: Int, first: Revision?, last: Revision?, lastSequence: Int

    static let schemaName: String? = "Bucket"
    static let fields: [JSONField<Self>] = [
        .computed("bucket", \.name, .anyName), .computed("config", \.config, .record),
        .computed("created_at", \.createdMs, .time),
        .computed("revisions", \.revisionCount, .count), .computed("keys", \.keyCount, .count),
        .computed("bytes", \.byteCount, .count),
        .computed("first_sequence", { $0.first?.sequence }, .optional(.count)),
        .computed("last_sequence", \.lastSequence, .count),
        .computed("first_at", { $0.first?.atMs }, .optional(.time)),
        .computed("last_at", { $0.last?.atMs }, .optional(.time)),
    ]
}

struct RevisionView: JSONRecord {
    var key: Name = "", sequence = 0, atMs: UInt64 = 0, headers: [UInt8] = [], payload: [UInt8] = [], payloadBytes = 0

    static let fields: [JSONField<Self>] = [
        .required("key", \.key, .anyName), .required("sequence", \.sequence, .count),
        .required("created_at", \.atMs, .time),
        .required("headers_base64", \.headers, .base64), .required("data_base64", \.payload, .base64),
        .required("bytes", \.payloadBytes, .count, "The size of the value."),
    ]
}

struct RevisionPage: JSONRecord {
    var revisions: [RevisionView] = [], pending = 0, lastSequence = 0, createdMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("revisions", \.revisions, .list(of: .record), "Oldest first."),
        .required("pending", \.pending, .count, "The number of matching revisions after these."),
        .required("last_sequence", \.lastSequence, .count),
        .required("created_at", \.createdMs, .time, "When the bucket was created."),
    ]
}

struct StoredRevision: JSONView {
    let sequence: Int
    static let fields: [JSONField<Self>] = [.computed("sequence", \.sequence, .count)]
}

struct Purged: JSONView {
    let count: Int, hasMore: Bool

    static let fields: [JSONField<Self>] = [
        .computed("purged", \.count, .count),
        .computed("more", \.hasMore, .bool, "Whether the request must be repeated for the rest."),
    ]
}
