import CRDT
import Engine
import JSON
import ServiceKit

extension Blobs {
    private static let tag = Tag("Blobs")

    package static let routes: [Route<Self>] = [
        Route(
            .post, "/api/blobs", "Upload a blob",
            about:
                "The body is the blob, and `Content-Type` its media type. Store the returned reference in a value or an "
                + "event within `--blob-grace`, or the blob is deleted.",
            tag: tag, needs: [.all(.write, .blob, ">")], traits: .end,
            statuses: [
                201: "A reference to the blob.", 400: "The request is malformed, cut off, or has another digest.",
                408: "The body has arrived too slowly.", 413: "The body is larger than `--blob-size`.",
                415: "The body has a `Content-Encoding`.", 507: "A limit for blobs is reached, or the disk is full.",
            ], audit: .exempt(.content)
        ) { (_, input: Upload, tx) in try upload(input, &tx) }
        .with { $0.acceptUpload() },
        Route(
            .get, "/api/blobs", "List the blobs", about: "The blobs that this node has or refers to, by digest.",
            tag: tag, needs: [.manage("blobs")]
        ) { (_, page: Page<BlobDigest>, tx) in
            let entries = tx.blobs.table.page(after: page.cursor, limit: page.lookahead)
            return try page.response(of: entries, tx.meter, position: \.digest) {
                ListedBlob(
                    entry: $0, keepers: tx.blobs.table.keepers(of: $0).prefix(ListedBlob.maximumKeepers).map(\.name))
            }
        },
        Route(
            .get, "/api/blobs/{digest}/referrers", "List the referrers of a blob",
            about:
                "The stored fields that refer to the blob, by name, and then the events, newest first. It includes "
                + "finished work and this node's archive.",
            tag: tag, needs: [.manage("blobs")], statuses: [404: "There is no such blob."]
        ) { (_, input: Referrers, tx) -> Response<[ListedReferrer]> in
            let (page, digest) = (input.page, input.blob.digest)
            try checkExists(digest, tx)
            let (found, next) = try tx.referrers(of: digest, after: page.cursor, count: page.lookahead)
            return try page.response(of: found, tx.meter, stoppedAt: next, position: { $0.position }) {
                ListedReferrer(referrer: $0)
            }
        },
        Route(
            .get, "/api/blobs/{digest}", "Download a blob",
            about: "A node that lacks the blob fetches it first.",
            tag: tag, needs: [.read(.blob, "{digest}")],
            statuses: [
                200: "The blob.", 206: "The requested range.", 304: "`If-None-Match` names the blob.",
                404: "There is no such blob.", 412: "`If-Match` does not name the blob.",
                416: "The range is outside the blob.", 503: "No reachable node has the blob, or this node is busy.",
            ]
        ) { (_, input: Download, tx) -> Response<BlobContents> in
            try tx.blobs.require(input.blob.digest)
            return .ok(BlobContents())
        }
        .with { $0.serveDownload() },
        Route(
            .delete, "/api/blobs/{digest}", "Delete a blob that nothing refers to",
            about: "Only its uploader or an operator can. A blob in use is deleted after its last reference.",
            tag: tag, needs: [.write(.blob, "{digest}")],
            statuses: [404: "There is no such blob.", 409: "Something refers to the blob."],
            audit: .unlessOwn("blob.deleted")
        ) { (_, blob: Named, tx) -> Response<NoContent> in
            try delete(blob.digest, &tx)
            return .noContent()
        },
    ]

    private static func upload(_ input: Upload, _ tx: inout Transaction) throws(NodeError) -> Response<UploadedBlob> {
        switch tx.call.attachment as? BlobUpload {
        case nil: throw .invalid("a blob can be uploaded only over HTTP")
        case .announced(let size)?:
            try tx.checkCapacity(forBlobOf: size)
            return .noContent()
        case .received(let staged)?:
            guard input.digest ?? staged.info.digest == staged.info.digest else {
                throw .badQuery(
                    "digest", "the body has the digest \(staged.info.digest), and was not stored; upload it again")
            }
            let reference = UploadedBlob(info: staged.info, mediaType: BlobUpload.mediaType(from: input.contentType))
            return .created(reference, stamp: try store(staged, &tx))
        }
    }
}

private struct Upload: JSONRecord {
    var digest: BlobDigest?, contentType: String?

    static let fields: [JSONField<Self>] = [
        .field("digest", \.digest, .optional(BlobDigest.jsonType), "Refuse a body with another digest.").inQuery,
        .field("Content-Type", \.contentType, .optional(.text(bytes: 1...255)), "The blob's media type.").inHeader,
    ]
}

private struct Named: JSONRecord {
    var digest = BlobDigest(bytes: Array(repeating: 0, count: 32))

    static let fields: [JSONField<Self>] = [
        .required("digest", \.digest, BlobDigest.jsonType, "The field `$blob` of a reference.")
    ]
}

private struct Referrers: JSONRecord {
    var blob = Named(), page = Page<BlobReferrer.Position>()

    static let fields: [JSONField<Self>] = [.inline(\.blob), .inline(\.page)]
}

/// The server evaluates the headers.
private struct Download: JSONRecord {
    var blob = Named(), range: String?, ifRange: String?, ifMatch: String?, ifNoneMatch: String?

    static let fields: [JSONField<Self>] = [
        .inline(\.blob),
        .field("Range", \.range, .optional(.text), "One range, such as `bytes=0-1023`.").inHeader,
        .field("If-Range", \.ifRange, .optional(.text), "Ignore `Range` unless this is the `ETag`.").inHeader,
        .field("If-Match", \.ifMatch, .optional(.text), "Respond with 412 unless this has the `ETag`.").inHeader,
        .field("If-None-Match", \.ifNoneMatch, .optional(.text), "Respond with 304 if this has the `ETag`.").inHeader,
    ]
}

private struct UploadedBlob: JSONView {
    let info: BlobInfo, mediaType: String

    static let schemaName: String? = "UploadedBlob"
    static let fields: [JSONField<Self>] = [
        .computed("$blob", \.info.digest, BlobDigest.jsonType, "The SHA-256 digest of the bytes."),
        .computed("size", \.info.size, .count, "In bytes."), .computed("media_type", \.mediaType, .text),
    ]
}

private struct ListedBlob: JSONView {
    static let maximumKeepers = 100

    let entry: BlobTable.Entry, keepers: [Name]

    private var file: BlobInfo? { entry.hasFile ? entry.info : nil }

    static let schemaName: String? = "Blob"
    static let fields: [JSONField<Self>] = [
        .computed("digest", \.entry.digest, BlobDigest.jsonType),
        .computed("size", { $0.file?.size }, .optional(.count), "In bytes; null if this node has no file."),
        .computed("owner", { $0.file?.owner.name }, .optional(.anyName), "The uploader; null likewise."),
        .computed(
            "reference_count", { Int($0.entry.references) }, .count, "The fields, events and uploads that refer to it."),
        .computed("stored", { $0.entry.file == .intact }, .bool, "Whether this node has an intact copy."),
        .computed("charged_to", \.keepers, .list(of: .anyName), "The owners of its referrers; the first 100 by name."),
    ]
}

private struct ListedReferrer: JSONView {
    let referrer: BlobReferrer

    static let schemaName: String? = "BlobReferrer"
    static let fields: [JSONField<Self>] = [
        .computed(
            "kind", \.referrer.kind, .text,
            "`event`, `direct-message`, `chat-message`, or a kind of document, such as `task`, `execution`, `context` or "
                + "`upload`."),
        .computed("name", \.referrer.name, .anyName, "The id of the event, task or execution, or the document's name."),
        .computed(
            "place", \.referrer.place, .anyName,
            "The topic, scope, receiver or chat of an event, or the field of a document, such as `key/KEY` in a context."
        ),
        .computed("owner", \.referrer.owner.name, .anyName, "The owner that is charged for the blob."),
    ]
}

extension BlobDigest: JSONRepresentable {
    package static let jsonType = JSONType<String>.text(bytes: 0...Int.max, pattern: "^sha256:[0-9a-f]{64}$")
        .converting(
            expecting: "sha256: and 64 lowercase hexadecimal digits", read: { BlobDigest($0) },
            write: { $0.description })
}
