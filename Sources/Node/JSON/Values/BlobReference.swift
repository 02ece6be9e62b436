import CRDT

/// A reference to a blob: `{"$blob": "sha256:…", "size": …, "media_type": …}`. The cluster keeps a blob for as long as a
/// stored value contains a reference to it.
public struct BlobReference: Equatable, Sendable {
    /// The media type of bytes whose format is unknown.
    public static let defaultMediaType = "application/octet-stream"
    /// Clients move values whose JSON is longer than this into blobs.
    package static let largeValueBytes = 64 << 10
    /// A moved value may contain further moved values. Readers follow this many levels.
    package static let maximumDepth = 8

    /// The reference as JSON. Put it into an input, a result, an event or any other value.
    public let json: JSONValue

    /// Reads a reference; nil for any other value.
    public init?(_ json: JSONValue) {
        guard let digest = json["$blob"]?.string, BlobDigest(digest) != nil else { return nil }
        self.json = json
    }

    /// Creates a reference from `sha256:` and 64 hexadecimal digits in lower case; nil for any other text.
    public init?(digest: String) { self.init(["$blob": .string(digest)]) }

    /// Creates another reference to the same blob, with only those of `fields` that are not nil.
    package init(_ other: BlobReference, _ fields: KeyValuePairs<String, JSONValue?>) {
        json = JSONValue.members(["$blob": .string(other.digest)]).overwritten(by: .members(fields))
    }

    /// The name of the blob: `sha256:` and the digest of its bytes.
    public var digest: String { json["$blob"]?.string ?? "" }
    /// The size in bytes that the writer of the reference has stated.
    public var size: Int? { json["size"]?.whole.map { Int($0) } }
    /// The format of the bytes, such as `image/png`.
    public var mediaType: String? { json["media_type"]?.string }
    /// The name of the file. It comes from the writer of the reference, so do not use it as a path.
    public var name: String? { json["name"]?.string }
    /// Whether the blob holds a large JSON value for which the reference stands, as opposed to a file.
    public var isMovedValue: Bool { json.isMovedValue }

    /// The path at which any node serves the bytes.
    package var path: String { "/api/blobs/" + digest }

    /// The reference to this blob as a file.
    package func asFile(mediaType: String?, name: String?) -> BlobReference {
        BlobReference(
            self,
            ["size": json["size"], "media_type": mediaType.map { .string($0) }, "name": name.map { .string($0) }])
    }

    /// The reference to this blob as the JSON of `value`. Nodes never look inside a blob, so `contains` repeats the
    /// references of the value to keep their blobs alive.
    package func asMoved(_ value: JSONValue) -> BlobReference {
        let nested = value.referencedBlobs.map { BlobReference($0, [:]).json }
        return BlobReference(
            self,
            [
                "size": json["size"], "media_type": "application/json", "encoding": "json",
                "contains": nested.isEmpty ? nil : .array(nested),
            ])
    }

    /// The `Content-Type` of an upload. A reference may state any text as its media type, but a header cannot.
    package static func contentType(for mediaType: String?) -> String {
        guard let mediaType, mediaType.utf8.count <= 255, mediaType.utf8.allSatisfy({ 0x20...0x7e ~= $0 }),
            mediaType.contains("/")
        else { return defaultMediaType }
        return mediaType
    }
}

extension JSONValue {
    /// The references in this value, in order and with repetitions. Those inside another reference are left out.
    public var blobReferences: [BlobReference] {
        BlobReference(self).map { [$0] } ?? children.flatMap(\.blobReferences)
    }

    /// One reference for each blob that this value keeps alive, including the blobs inside its moved values.
    package var referencedBlobs: [BlobReference] {
        func all(in value: JSONValue) -> [BlobReference] {
            value.blobReferences.flatMap { [$0] + $0.json.children.flatMap(all) }
        }
        var seen: Set<String> = []
        return all(in: self).filter { seen.insert($0.digest).inserted }
    }

    /// Replaces the references for which `replacement` returns a value. It is called in the order of `blobReferences`.
    package func replacingBlobReferences(_ replacement: (BlobReference) -> JSONValue?) -> JSONValue {
        if let reference = BlobReference(self) { return replacement(reference) ?? self }
        switch self {
        case .null, .bool, .number, .string: return self
        case .array(let elements): return .array(elements.map { $0.replacingBlobReferences(replacement) })
        case .object(let fields): return .object(fields.map { ($0.key, $0.value.replacingBlobReferences(replacement)) })
        }
    }

    private var children: [JSONValue] {
        if case .object(let fields) = self { fields.map(\.value) } else { elements ?? [] }
    }
}
