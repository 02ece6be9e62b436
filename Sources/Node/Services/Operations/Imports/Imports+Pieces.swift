import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A line that is too long for one request, while its pieces arrive. It exists only in the memory of one node.
struct PartialLine: Sendable {
    /// The offset of the next piece.
    var offset = 0
    /// The bytes after the last newline.
    var text: [ArraySlice<UInt8>] = []
    /// The complete documents of an item that have not been written.
    var documents: [ExportedDocument] = [], documentBytes = 0
    var expires = Instant(microseconds: 0)

    var bytes: Int { text.reduce(documentBytes) { $0 + $1.count } }
}

/// The uncommitted changes of a single piece.
struct ParsedPiece: Sendable {
    let id: Name, stamp: HybridTimestamp, readAt: Instant, caller: Caller, options: ImportOptions
    /// The line, including this piece.
    var line: PartialLine
    /// The line's result, if it needs no further write.
    var result: ImportResult?
    /// The documents that precede their item, and after the last piece all others.
    var separate: [ExportedDocument] = [], item: [ExportedDocument]?
    /// The names of those whose fields are staged.
    var staged: Set<Name> = []
}

/// Collects the pieces of long lines.
///
/// An item is written with its last piece. But a tree of executions can exceed any node's memory, because its finished
/// members are on the disk. In a large item those are therefore written as they arrive, once the root is known to be wanted.
/// The root comes last, so an interrupted item still counts as missing.
///
/// The request only stages tasks and executions (ExportedDocument+Staging.swift). Background work commits them right after it.
extension Imports {
    private static let maximumPartialLines = 16, idleMs: UInt64 = 60_000
    /// The size up to which all documents of an item are written together.
    private static let atomicBytes = 8 << 20

    package static let background: [BackgroundWork<Self>] = [
        .index(wake: { $0.partialLines.isEmpty ? nil : $0.partialLines.values.map(\.expires).min() }) { service, tx in
            guard !service.partialLines.isEmpty, case let now = tx.now else { return }
            service.partialLines = service.partialLines.filter { now < $0.value.expires }
        },
        .record(wake: { $0.stagedPiece?.readAt }) { service, tx in
            guard let piece = service.stagedPiece.take() else { return }
            let outcome = Result { () throws(NodeError) in
                // In a later turn, a peer may have seen the staged fields become stable, and be deleting them.
                guard piece.readAt == tx.now else { throw interruption }
                return try tx.acting(as: piece.caller) { try $0.atomically { try service.commit(piece, &$0) } }
            }
            service.outcomes = service.outcomes.suffix(maximumPartialLines) + [(piece.stamp, outcome)]
        },
    ]

    static let interruption = NodeError.unavailable("this node is too busy to import the line; retry")

    /// Responds with the line's result, or with none if the next piece is needed. After an error, the same piece can be
    /// sent again.
    mutating func add(
        _ piece: ImportRequest.Piece, of kind: ImportRequest.Kind, _ options: ImportOptions, _ audit: inout AuditEntry,
        _ tx: inout Transaction
    ) throws -> Response<ImportResults> {
        guard let line = piece.offset == 0 ? PartialLine() : partialLines[piece.id], line.offset == piece.offset else {
            throw NodeError.conflict("this node does not expect that piece; send the line again from offset 0")
        }
        var parsed = ParsedPiece(
            id: piece.id, stamp: tx.cluster.uniqueStamp(), readAt: tx.now, caller: tx.caller, options: options,
            line: line)
        do {
            try read(piece, of: kind, into: &parsed, &audit, &tx)
            if parsed.result == nil { try stage(&parsed, &tx) }
        } catch  where !Self.affectsLaterLines(NodeError(error)) {
            parsed.result = .refused(NodeError(error))
        }
        guard !parsed.staged.isEmpty else { return .ok(try commit(parsed, &tx)) }
        stagedPiece = parsed
        return .wait(ms: Int(Self.idleMs), retryAt: tx.now, else: try .refused(Self.interruption)) {
            [stamp = parsed.stamp] (service: inout Self, tx) in
            guard let results = try service.outcomes.first(where: { $0.piece == stamp })?.outcome.get() else {
                throw Self.interruption
            }
            // This write changes nothing, but makes the response's clock and acknowledgement cover the commit.
            try tx.put(DocumentKind.imported.name("commit"), [.create])
            return .ok(results)
        }
    }

    private func read(
        _ piece: ImportRequest.Piece, of kind: ImportRequest.Kind, into parsed: inout ParsedPiece,
        _ audit: inout AuditEntry,
        _ tx: inout Transaction
    ) throws {
        tx.meter.charge(bytes: 4 * piece.data.count)
        var rest = piece.data[...]
        while parsed.result == nil, let end = rest.firstIndex(of: UInt8(ascii: "\n")) {
            let text = (exchange(&parsed.line.text, with: []) + [rest[..<end]]).reduce(into: [UInt8]()) { $0 += $1 }
            rest = rest[(end + 1)...]
            guard let json = tx.meter.parse(text.span.bytes) else { throw NodeError.invalid("it is not JSON") }
            parsed.result =
                kind == .item
                ? try add(ExportedDocument(json: json), to: &parsed.line, or: &parsed.separate, parsed.options, &tx)
                : try importLines([json], of: kind, parsed.options, &audit, &tx).first
        }
        if parsed.result == nil, piece.isLast {
            guard rest.isEmpty, !parsed.line.documents.isEmpty else { throw NodeError.invalid("it is incomplete") }
            parsed.item = parsed.line.documents
        }
        parsed.line.text.append(rest)
        parsed.line.offset += piece.data.count
        parsed.line.expires = tx.now.advanced(milliseconds: Self.idleMs)
    }

    private func stage(_ piece: inout ParsedPiece, _ tx: inout Transaction) throws {
        let work = (piece.separate + (piece.item ?? [])).filter { $0.needsStaging && !tx.documents.exists($0.name) }
        guard !work.isEmpty else { return }
        if let item = piece.item {
            guard case .write = try plan(item, piece.options, &tx) else { return piece.separate = [] }
        }
        for field in work.lazy.flatMap(\.contents) { try Self.admitBlobs(in: field.value, tx) }
        for document in work { try document.stage(&tx) }
        piece.staged = Set(work.map { Name($0.name) })
    }

    private mutating func commit(_ piece: ParsedPiece, _ tx: inout Transaction) throws -> ImportResults {
        var (result, audit) = (piece.result, AuditEntry())
        defer { audit.publish(.item, piece.options, &tx) }
        do {
            for document in piece.separate where result == nil {
                let written = try importItem([document], staged: piece.staged, piece.options, &audit, &tx)
                if written.status != .imported { result = written }
            }
            if result == nil, let item = piece.item {
                result = try importItem(item, staged: piece.staged, piece.options, &audit, &tx)
            }
        } catch  where !Self.affectsLaterLines(NodeError(error)) {
            result = .refused(NodeError(error))
        }
        partialLines[piece.id] = nil
        if result == nil { result = keep(piece.line, as: piece.id, tx) }
        return ImportResults(results: result.map { [$0] } ?? [])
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
        _ document: ExportedDocument, to line: inout PartialLine, or separate: inout [ExportedDocument],
        _ options: ImportOptions, _ tx: inout Transaction
    ) throws -> ImportResult? {
        if line.documents.isEmpty {
            if case .skip(let result) = try plan([document], options, &tx) { return result }
        } else if line.documentBytes > Self.atomicBytes, exclusion(of: document) == nil {
            switch try decide(document, options, &tx) {
            case .present: return nil
            case .omitted(let reason): return .omitted("\(document.name): \(reason)")
            case .writeSeparately:
                separate.append(document)
                return nil
            case .write: break
            }
        }
        line.documents.append(document)
        line.documentBytes += document.name.utf8.count + document.stored.byteCount + 96 * (1 + document.contents.count)
        return nil
    }
}
