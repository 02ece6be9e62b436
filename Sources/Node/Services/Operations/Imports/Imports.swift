import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// Documents about imports. They have no content, except for the records that release 0.3.0 has left.
    static let imported = DocumentKind(rawValue: "imported")
}

/// Writes the lines of an export file into the cluster (docs/reference/export.md).
///
/// Each line is compared with the current state, so an import has no session, and can be repeated from any point. The
/// services decide about their own documents (`ExportRule`).
package struct Imports: Service, ~Copyable {
    package static let declarations = Declarations(containerKinds: [.imported])

    /// The kinds that belong to no other service.
    package static let exports: [ExportRule] = [
        .omitted(.roster, "each cluster has its own members"),
        .omitted(.logs, "they describe the logs of the cluster's nodes"),
        .omitted(.imported, "they record earlier imports into that cluster"),
    ]

    package static let routes: [Route<Self>] = [
        Route(
            .post, "/api/imports", "Import lines of an export file",
            about: "`hypha data import` sends these requests. Only the cluster's operators may, also for a tenant.",
            tag: Tag("Cluster and node", label: "imports", readsAgent: false), needs: [.manage("imports")],
            statuses: [
                409: "The node lacks the earlier pieces of the line or an archive."
            ], audit: .byHandler(["data.imported"])
        ) { (service: inout Self, request: ImportRequest, tx) -> Response<ImportResults> in
            guard service.stagedPiece == nil else { throw interruption }
            return try service.run(request, &tx)
        }
        .example(#"{"format":1,"kind":"item","lines":[]}"#)
        .with { $0.maximumBodyBytes = ExportFormat.maximumRequestBytes }
    ]

    /// The rules of all services.
    package var rules: [ExportRule] = []
    var partialLines: [Name: PartialLine] = [:]
    var stagedPiece: ParsedPiece?
    /// The outcomes of the latest staged pieces, for their waiting requests.
    var outcomes: [(piece: HybridTimestamp, outcome: Result<ImportResults, NodeError>)] = []

    /// The writes of one request, for its audit event.
    struct AuditEntry {
        var count = 0, names: [String] = []

        func publish(_ kind: ImportRequest.Kind, _ options: ImportOptions, _ tx: inout Transaction) {
            let data: JSONValue = [
                "kind": .string(kind.rawValue), "count": .number(count),
                "names": .texts(Array(names.prefix(ExportFormat.maximumLines))), "options": options.json,
            ]
            if count > 0 { tx.audit("data.imported", data) }
        }
    }

    enum Plan {
        /// Nothing is written, because the item is present or omitted.
        case skip(ImportResult)
        case write([ImportDecision.Write])
    }

    package init() {}

    private static func checkCaller(_ tx: borrowing Transaction) throws {
        // Imported documents name their authors and owners, and include the caps of a tenant.
        let isOfCluster = if case .key? = tx.caller.identity { true } else { tx.settings.tenant == nil }
        guard tx.caller.isOperator, isOfCluster else {
            throw NodeError.forbidden("only the cluster's operators may import; use --key-file or --data")
        }
    }

    private mutating func run(_ request: ImportRequest, _ tx: inout Transaction) throws -> Response<ImportResults> {
        try Self.checkCaller(tx)
        try request.checkOptions()
        try tx.checkMemory()
        var audit = AuditEntry()
        defer { audit.publish(request.kind, request.options, &tx) }
        guard let piece = request.piece else {
            return .ok(
                ImportResults(results: try importLines(request.lines, of: request.kind, request.options, &audit, &tx)))
        }
        guard request.lines.isEmpty, !piece.data.isEmpty else {
            throw NodeError.invalid("a `piece` needs `data`, and `lines` must then be empty")
        }
        return try add(piece, of: request.kind, request.options, &audit, &tx)
    }

    func importLines(
        _ lines: [JSONValue], of kind: ImportRequest.Kind, _ options: ImportOptions, _ audit: inout AuditEntry,
        _ tx: inout Transaction
    ) throws -> [ImportResult] {
        let results: [ImportResult]
        switch kind {
        case .event: results = try importEvents(lines, &tx)
        case .signal: results = try Self.each(lines, &tx) { try ExportedSignal(json: $0).write(&$1) }
        case .item:
            return try Self.each(lines, &tx) {
                try importItem(ImportRequest.Item(json: $0).documents, options, &audit, &$1)
            }
        }
        audit.count += results.count { $0.status == .imported }
        return results
    }

    static func affectsLaterLines(_ error: NodeError) -> Bool {
        error.category == .notReady || [429, 507].contains(error.status)
    }

    /// Imports lines until the request has done enough work, or an error would affect the later lines too. That error is
    /// thrown only for the first line, so that the results of the others reach the client.
    static func each<Line>(
        _ lines: [Line], _ tx: inout Transaction, _ work: (Line, inout Transaction) throws -> ImportResult
    ) throws(NodeError) -> [ImportResult] {
        var results: [ImportResult] = []
        let slice = tx.meter.slice()
        for line in lines where results.isEmpty || !tx.meter.isOver(slice) {
            do { results.append(try work(line, &tx)) } catch {
                let error = NodeError(error)
                if affectsLaterLines(error) {
                    if results.isEmpty { throw error }
                    break
                }
                results.append(.refused(error))
            }
        }
        return results
    }

    /// Decides about an item. It is present if its root is, and omitted if any of its importable documents is.
    func plan(_ documents: [ExportedDocument], _ options: ImportOptions, _ tx: inout Transaction) throws -> Plan {
        var writes: [ImportDecision.Write] = []
        for document in [documents[0]] + documents.dropFirst().filter({ exclusion(of: $0) == nil }) {
            tx.meter.charge(steps: 20 * document.contents.count)
            switch try decide(document, options, &tx) {
            case .present: if writes.isEmpty { return .skip(.present) }
            case .omitted(let reason): return .skip(.omitted(writes.isEmpty ? reason : "\(document.name): \(reason)"))
            case .write(let write), .writeSeparately(let write): writes.append(write)
            }
        }
        return .write(writes)
    }

    /// The result names the parts that are left out, such as the spending of a budget.
    func importItem(
        _ documents: [ExportedDocument], staged: Set<Name> = [], _ options: ImportOptions, _ audit: inout AuditEntry,
        _ tx: inout Transaction
    ) throws -> ImportResult {
        var result: ImportResult
        switch try plan(documents, options, &tx) {
        case .skip(let skipped): result = skipped
        case .write(let writes): result = try apply(writes, of: documents, staged: staged, &audit, &tx)
        }
        let excluded = documents.compactMap { part in exclusion(of: part).map { (name: part.name, reason: $0.reason) } }
        if result.reason == nil, let first = excluded.first {
            result.reason = "omitted \(excluded.map(\.name).joined(separator: ", ")): \(first.reason)"
        }
        return result
    }

    private func apply(
        _ writes: [ImportDecision.Write], of documents: [ExportedDocument], staged: Set<Name>,
        _ audit: inout AuditEntry,
        _ tx: inout Transaction
    ) throws -> ImportResult {
        for field in documents.lazy.flatMap(\.contents) { try Self.admitBlobs(in: field.value, tx) }
        let new = documents.filter { !tx.documents.exists($0.name) }
        do {
            for document in new where staged.contains(Name(document.name)) { try document.createFromStagedFields(&tx) }
            for write in writes { try write(&tx) }
        } catch {
            for document in new where tx.documents.exists(document.name) { try tx.put(document.name, [.remove]) }
            // The share of one owner does not stop the items of the others.
            guard NodeError(error).code == .limitReached else { throw error }
            return .refused(NodeError(error).message)
        }
        audit.count += 1
        if audit.names.last != documents[0].name { audit.names.append(documents[0].name) }
        return .imported
    }

    func exclusion(of document: ExportedDocument) -> ImportExclusion? {
        guard case .exportOnly(let exclusion)? = rules.first(where: { $0.kind == document.kind })?.handling else {
            return nil
        }
        return exclusion
    }

    func decide(
        _ document: ExportedDocument, _ options: ImportOptions, _ tx: inout Transaction
    ) throws -> ImportDecision {
        guard let rule = rules.first(where: { $0.kind == document.kind }), !document.key.isEmpty else {
            throw NodeError.invalid("\(document.name.shown) is of no kind that this node knows; upgrade the cluster")
        }
        switch rule.handling {
        case .omitted(let reason): return .omitted(reason: reason)
        case .exportOnly(let exclusion): return .omitted(reason: exclusion.reason)
        case .imported(let decide): return try decide(document, options, &tx)
        }
    }

    /// Refuses a value whose blobs were not uploaded. Otherwise it ends the grace period of those uploads.
    static func admitBlobs(in value: [UInt8], _ tx: borrowing Transaction) throws(NodeError) {
        let digests = BlobDigest.references(in: value.span.bytes)
        for digest in digests where !tx.blobs.table[digest].hasFile && tx.blobs.table[digest].references == 0 {
            throw .invalid("this node lacks its blob \(digest); repeat the import, or export from another backup")
        }
        if !digests.isEmpty { try? tx.posting.checkReferences(in: value.span.bytes) }
    }
}
