import CRDT
import Engine
import Gossip
import JSON
import Kit

/// A line that is too long for one request, while its pieces arrive. It exists only in the memory of one node.
struct PartialLine: Sendable {
    /// The offset of the next piece.
    var offset = 0
    /// The bytes after the last newline.
    var text: [ArraySlice<UInt8>] = []
    /// The complete documents of an item that have not been written.
    var documents: [ExportedDocument] = [], documentBytes = 0
    /// Whether the cluster has the root, so that the other documents are only compared.
    var isPresent = false
    var expires = Instant(microseconds: 0)

    var bytes: Int { text.reduce(documentBytes) { $0 + $1.count } }
}

/// Collects the pieces of long lines.
///
/// An item is written with its last piece. But a tree of executions can exceed any node's memory, because its finished
/// members are on the disk. In a large item those are therefore written as they arrive, once the root is known to be wanted.
/// The root comes last, so an interrupted item still counts as missing.
extension Imports {
    private static let maximumPartialLines = 16, idleMs: UInt64 = 60_000
    /// The size up to which all documents of an item are written together.
    private static let atomicBytes = 8 << 20

    package static let background: [BackgroundWork<Self>] = [
        .index(wake: { $0.partialLines.isEmpty ? nil : $0.partialLines.values.map(\.expires).min() }) { service, tx in
            guard !service.partialLines.isEmpty, case let now = tx.now else { return }
            service.partialLines = service.partialLines.filter { now < $0.value.expires }
        }
    ]

    /// Returns the line's result, or nil if the next piece is needed. After an error, the same piece can be sent again.
    mutating func add(
        _ piece: ImportRequest.Piece, of kind: ImportRequest.Kind, _ options: ImportOptions, _ audit: inout Audit,
        _ tx: inout Transaction
    ) throws -> ImportResult? {
        guard var line = piece.offset == 0 ? PartialLine() : partialLines[piece.id], line.offset == piece.offset else {
            throw NodeError.conflict("this node does not expect that piece; send the line again from offset 0")
        }
        tx.meter.charge(bytes: 4 * piece.data.count)
        var (rest, result) = (piece.data[...], ImportResult?.none)
        do {
            while result == nil, let end = rest.firstIndex(of: UInt8(ascii: "\n")) {
                let text = (exchange(&line.text, with: []) + [rest[..<end]]).reduce(into: [UInt8]()) { $0 += $1 }
                rest = rest[(end + 1)...]
                guard let json = tx.meter.parse(text.span.bytes) else { throw NodeError.invalid("it is not JSON") }
                result =
                    kind == .item
                    ? try add(ExportedDocument(json: json), to: &line, options, &audit, &tx)
                    : try importLines([json], of: kind, options, &audit, &tx).first
            }
            if result == nil, piece.isLast {
                guard rest.isEmpty, !line.documents.isEmpty else { throw NodeError.invalid("it is incomplete") }
                result = line.isPresent ? .present : try importItem(line.documents, options, &audit, &tx)
            }
        } catch  where !Self.affectsLaterLines(NodeError(error)) {
            result = .refused(NodeError(error).message)
        }
        partialLines[piece.id] = nil
        if let result { return result }
        line.text.append(rest)
        (line.offset, line.expires) = (line.offset + piece.data.count, tx.now.advanced(milliseconds: Self.idleMs))
        return keep(line, as: piece.id, tx)
    }

    /// Makes room by dropping the lines that have been idle the longest, because their imports were probably interrupted.
    private mutating func keep(_ line: PartialLine, as id: Name, _ tx: borrowing Transaction) -> ImportResult? {
        // The minimum holds the text of the largest document. Running executions have a quarter of the memory.
        let limit = max(128 << 20, tx.settings.documentsBytes / 2)
        guard line.bytes <= limit else {
            return .refused("it needs more than \(limit) bytes of memory at once; raise --documents-bytes")
        }
        for (_, other) in partialLines.map({ ($0.value.expires, $0.key) }).sorted(by: <) {
            let bytes = partialLines.values.reduce(line.bytes) { $0 + $1.bytes }
            if bytes > limit || partialLines.count == Self.maximumPartialLines { partialLines[other] = nil }
        }
        partialLines[id] = line
        return nil
    }

    /// Returns the item's result if this document settles it.
    private func add(
        _ document: ExportedDocument, to line: inout PartialLine, _ options: ImportOptions, _ audit: inout Audit,
        _ tx: inout Transaction
    ) throws -> ImportResult? {
        if line.documents.isEmpty {
            if case .skip(let result) = try plan([document], options, &tx) {
                guard result.status == .present, ImportRecord.find(for: document, in: tx.documents) != nil else {
                    return result
                }
                line.isPresent = true
            }
        } else if line.isPresent {
            return ImportRecord.divergence(of: document, options, tx)
        } else if line.documentBytes > Self.atomicBytes {
            switch try decide(document, options, &tx) {
            case .present: return nil
            case .omitted(let reason): return .omitted("\(document.name): \(reason)")
            case .writeSeparately:
                let result = try importItem([document], options, &audit, &tx)
                return result.status == .imported ? nil : result
            case .write, .writeOnce: break
            }
        }
        line.documents.append(document)
        line.documentBytes += document.name.utf8.count + document.stored.byteCount + 96 * (1 + document.contents.count)
        return nil
    }
}
