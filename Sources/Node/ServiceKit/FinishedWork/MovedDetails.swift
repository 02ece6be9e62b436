import CRDT
import Engine
import JSON

/// The fields of a finished task or execution that `DetailMover` has moved into a blob.
///
/// The document keeps its creation and its owner, and has one field with a summary and a reference to the blob. Its
/// *details* are the fields in the blob merged with those in memory, by the usual rule that the higher stamp wins. A
/// move therefore changes nothing that a reader sees, and a late write needs no access to the blob. Concurrent moves
/// leave a summary each, and their blobs merge by the same rule.
///
/// A tombstone does not hide a field in a blob, so services must not remove single fields of such documents.
package struct MovedDetails: Sendable {
    /// The prefix of the fields that a move writes.
    package static let prefix = "moved/"
    /// The field that refers to a blob while the members copy it. Readers ignore it.
    static let pendingField = prefix + "pending"

    private let document: String
    private let blobs: [DetailsBlob]
    private let newest: DetailsBlob
    /// Whether the document has more than one summary, or further fields. The summary may then be out of date.
    package let isAmended: Bool

    /// Nil if the document does not exist, or all its details are in memory. The time is linear in the number of its
    /// fields in memory.
    package init?(of document: String, _ tx: borrowing Transaction) throws(NodeError) {
        let removal = tx.documents.lastRemoval(of: document)
        blobs = try DetailsBlob.all(in: document, tx).map(\.blob).filter { !$0.isDeleted(by: removal) }
        guard let newest = blobs.max(by: { $0.lastWrite < $1.lastWrite }) else { return nil }
        (self.document, self.newest) = (document, newest)
        isAmended = tx.documents.fieldCount(of: document) > 1
    }

    /// Whether a field belongs to a move, and not to the details.
    package static func isBookkeeping(_ field: String) -> Bool { field.utf8.starts(with: prefix.utf8) }

    /// The stamp of the latest write that has been moved.
    package var lastWrite: HybridTimestamp { newest.lastWrite }
    /// The size of the blobs.
    package var byteCount: Int { blobs.reduce(0) { $0 + $1.size } }

    package func summary<Summary>(_ type: JSONType<Summary>) throws(NodeError) -> Summary {
        try type.read(stored: newest.summary.encoded(), at: "the summary of \(document)")
    }

    /// The details, sorted by name.
    ///
    /// - Throws: `NodeError.blobIsSlow` until the blobs are read, and another `notReady` error if no reachable
    ///   node has one.
    package func fields(_ tx: borrowing Transaction) throws(NodeError) -> [DocumentMap.Field] {
        guard !startReading(tx) else { throw .blobIsSlow }
        var all = tx.detailsInMemory(of: document)
        for blob in blobs {
            let bytes = try contents(of: blob, tx)
            tx.meter.charge(bytes: bytes.count)
            do throws(DecodeError) { all += try DetailsBlob.decode(bytes.span.bytes, tx.documents.leads) } catch {
                throw .unreadable("the details of \(document)", "\(error)")
            }
        }
        return Self.latest(all, after: tx.documents.lastRemoval(of: document))
    }

    /// The last write to each field, sorted by name.
    static func latest(_ writes: [DocumentMap.Field], after removal: HybridTimestamp?) -> [DocumentMap.Field] {
        var all = writes
        if let removal { all.removeAll { $0.stamp <= removal } }
        let latest = Dictionary(all.map { (Name($0.name), $0) }) { $0.stamp < $1.stamp ? $1 : $0 }
        return latest.sorted { $0.key < $1.key }.map(\.value)
    }

    private func contents(of blob: DetailsBlob, _ tx: borrowing Transaction) throws(NodeError) -> [UInt8] {
        do throws(NodeError) { return try tx.blobs.contents(of: blob.reference.digest) } catch {
            guard error != .blobIsSlow else { throw error }
            throw .unavailable(
                "this node cannot get the details of \(document.shown), the blob \(blob.reference.digest); retry later "
                    + "or at another node, and restore a backup if no node has them")
        }
    }

    /// Requests all the blobs. Returns whether any is still being read.
    fileprivate func startReading(_ tx: borrowing Transaction) -> Bool {
        var isReading = false
        for blob in blobs {
            do throws(NodeError) { _ = try contents(of: blob, tx) } catch {
                if error == .blobIsSlow { isReading = true }
            }
        }
        return isReading
    }
}

extension Transaction {
    /// The most documents whose details one request reads from the disk.
    private static var maximumPrefetched: Int { 1_024 }

    /// The fields of a task or execution, wherever they are stored. Throws like `MovedDetails.fields`.
    package func details(of document: String) throws(NodeError) -> [DocumentMap.Field] {
        try MovedDetails(of: document, self)?.fields(self) ?? detailsInMemory(of: document)
    }

    fileprivate func detailsInMemory(of document: String) -> [DocumentMap.Field] {
        documents.fields(of: document).filter { !MovedDetails.isBookkeeping($0.name) }
    }

    /// Reads the details of several documents at once, and skips those that cannot be found.
    ///
    /// - Returns: The number of documents, from the first, whose details fit into memory together. End a page there.
    /// - Throws: `NodeError.blobIsSlow` until they are read.
    @discardableResult package func prefetchDetails(of names: [String]) throws(NodeError) -> Int {
        var (count, bytes, isReading, end) = (0, 0, false, names.count)
        for (at, name) in names.enumerated() {
            guard let moved = try MovedDetails(of: name, self) else { continue }
            (count, bytes) = (count + 1, bytes + moved.byteCount)
            guard count == 1 || count <= Self.maximumPrefetched && bytes <= BlobView.maximumContentsBytes else {
                end = at
                break
            }
            if moved.startReading(self) { isReading = true }
        }
        guard !isReading else { throw .blobIsSlow }
        return end
    }

    /// The last write to a document and the size of its fields, as if none had been moved.
    func extent(of document: String) -> (lastWrite: HybridTimestamp?, bytes: Int) {
        let (fields, moved) = (detailsInMemory(of: document), try? MovedDetails(of: document, self))
        let stamps = fields.map(\.stamp) + (moved.map { [$0.lastWrite] } ?? [])
        return (stamps.max(), fields.byteCount + (moved?.byteCount ?? 0))
    }
}
