import CRDT
import Gossip
import JSON

/// The limits on one write to a document.
enum PutLimits {
    /// Refuses names and numbers of fields that a put cannot hold. No field may occur twice in `changes`.
    static func check(_ changes: [DocumentMap.Change], to document: String) throws(NodeError) {
        // Peers would refuse the put. A name can get this long because it combines several ids from clients.
        guard document.utf8.count <= DocumentMap.maximumNameBytes else {
            throw .invalid(
                "the document name \(document.shown)… has \(document.utf8.count) bytes including its prefixes, and the "
                    + "limit is \(DocumentMap.maximumNameBytes); use shorter ids")
        }
        // Limit the number of changed fields. Even a valid request can exceed it: after a partition, a merged document
        // may have more fields than either side allowed.
        guard changes.count <= DocumentMap.maximumChanges else {
            throw NodeError(
                .tooLarge,
                "one write may change at most \(DocumentMap.maximumChanges) fields, and this one would change "
                    + "\(changes.count); change fewer fields at once"
            )
        }
        // No node could decode a put with a longer field name.
        for change in changes {
            guard let field = change.field, field.utf8.count > DocumentMap.maximumNameBytes else { continue }
            throw .invalid("\(field.shown)… is longer than \(DocumentMap.maximumNameBytes) bytes; use a shorter name")
        }
    }

    /// Refuses values that an entry of the log cannot hold.
    static func check(_ changes: [DocumentMap.Change], encodedIn bytes: Int) throws(NodeError) {
        // A patch merged with the existing value may be larger than any request body.
        guard bytes <= LogEntry.maximumBodyBytes else {
            throw NodeError(
                .tooLarge,
                "one write may have at most \(LogEntry.maximumBodyBytes) bytes, and this one would have "
                    + "\(bytes); change fewer or smaller fields at once")
        }
        for case .set(let field, let value) in changes where isTooDeep(value.span.bytes) {
            throw NodeError(
                .tooMuchWork,
                "\(field.shown) would be nested more than \(JSONScanner.maximumStoredDepth) levels deep; "
                    + "use flatter data")
        }
    }

    /// Whether a value is JSON that no node could parse again because of its depth. Other values may be any bytes.
    private static func isTooDeep(_ value: RawSpan) -> Bool {
        guard value.byteCount > 2 * JSONScanner.maximumStoredDepth else { return false }
        var scanner = JSONScanner(value, isStored: true)
        guard let kind = try? scanner.peek(value), kind == .array || kind == .object else { return false }
        return (try? scanner.value(value)) == nil && scanner.isAtMaximumDepth
    }

    /// Refuses changes that would make a document grow beyond `limit` bytes of field names and values.
    ///
    /// Use it for documents that requests read whole and that clients can extend field by field. A document above the
    /// limit, which a partition can produce, may still shrink. `subject` names it in the error message.
    static func checkSize(
        of document: String, after changes: [DocumentMap.Change], atMost limit: Int, _ subject: String,
        _ kernel: borrowing Kernel
    ) throws(NodeError) {
        var growth = 0
        for change in changes.lastOfEachField {
            guard let field = change.field else { continue }
            if case .set(_, let value) = change { growth += field.utf8.count + value.count }
            if let old = kernel.documents.value(of: field, in: document) { growth -= field.utf8.count + old.count }
        }
        guard growth > 0 else { return }
        var (size, fields) = (growth, 0)
        kernel.documents.readFields(of: document.utf8.span.bytes, inOrder: false) { name, value, _ in
            size += name.byteCount + value.byteCount
            fields += 1
        }
        kernel.meter.charge(steps: fields / 8)
        guard size > limit else { return }
        throw NodeError(
            .tooLarge,
            "\(subject) may have at most \(limit) bytes, and would have \(size); store large data in shared context or a blob"
        )
    }
}
