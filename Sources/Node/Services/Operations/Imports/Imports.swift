import CRDT
import Engine
import JSON
import ServiceKit

extension ExportedDocument {
    /// Whether this part is imported even if the cluster has its item. A ledger changes independently of its budget or execution.
    var isMerged: Bool { kind.rawValue == "ledger" }
}

/// Writes the lines of an export file into the cluster (docs/reference/export.md).
///
/// Each line is compared with the current state, so an import has no session, and can be repeated from any point. The
/// services decide about their own documents (`ExportRule`).
package struct Imports: Service {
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
            statuses: [409: "The node lacks the earlier pieces of the line, or an archive."], coordinated: coordination
        ) { (service: inout Self, request: ImportRequest, tx) -> Response<ImportResults> in
            guard service.stagedPiece == nil else { throw interruption }
            guard case .peer(let peer, _) = tx.call.client else { return try service.run(request, &tx) }
            try service.handOver(to: peer, &tx)
            return .proposed()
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
    /// The last handover after which this node has served a request.
    private(set) var usedHandover: HybridTimestamp?

    /// The writes of one request, for its audit event.
    struct Audit {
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
        case omit(reason: String)
        /// The cluster has the root, so only merged documents are written. `divergence` omits the changes of the others.
        case merge([ImportDecision.Write], divergence: ImportResult?)
        /// `recorded` has the documents that must never be imported again.
        case write([ImportDecision.Write], recorded: [ExportedDocument])
    }

    package init() {}

    static func checkCaller(_ tx: borrowing Transaction) throws {
        // Imported documents name their authors and owners, and include the caps of a tenant.
        let isOfCluster = if case .key? = tx.caller.identity { true } else { tx.settings.tenant == nil }
        guard tx.caller.isOperator, isOfCluster else {
            throw NodeError.forbidden("only the cluster's operators may import; use --key-file or --data")
        }
    }

    private mutating func run(_ request: ImportRequest, _ tx: inout Transaction) throws -> Response<ImportResults> {
        try Self.checkCaller(tx)
        try tx.checkMemory()
        var (options, audit) = (request.options, Audit())
        options.applied = tx.cluster.appliedWrites
        defer { audit.publish(request.kind, options, &tx) }
        let response: Response<ImportResults>
        if let piece = request.piece {
            guard request.lines.isEmpty, !piece.data.isEmpty else {
                throw NodeError.invalid("a `piece` needs `data`, and `lines` must then be empty")
            }
            response = try add(piece, of: request.kind, options, &audit, &tx)
        } else {
            let results = try importLines(request.lines, of: request.kind, options, &audit, &tx)
            response = .ok(ImportResults(results: results))
        }
        usedHandover = Self.lastHandover(tx)?.stamp
        return response
    }

    func importLines(
        _ lines: [JSONValue], of kind: ImportRequest.Kind, _ options: ImportOptions, _ audit: inout Audit,
        _ tx: inout Transaction
    ) throws -> [ImportResult] {
        let results: [ImportResult]
        switch kind {
        case .event: results = try importEvents(lines, options, &tx)
        case .signal: results = try Self.each(lines, &tx) { try ExportedSignal(json: $0).write(&$1) }
        case .item:
            return try Self.each(lines, &tx) {
                try importItem(ImportRequest.Item(json: $0).documents, options, &audit, &$1)
            }
        }
        audit.count += results.count { $0.status == .imported }
        return results
    }

    static func affectsLaterLines(_ error: NodeError) -> Bool { [429, 503, 507].contains(error.status) }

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

    func plan(_ documents: [ExportedDocument], _ options: ImportOptions, _ tx: inout Transaction) throws -> Plan {
        func divergence(_ tx: borrowing Transaction) -> ImportResult? {
            documents.compactMap { ImportRecord.divergence(of: $0, in: documents[0], options, tx) }.first
        }
        var (writes, recorded, isPresent) = ([ImportDecision.Write](), [ExportedDocument](), false)
        var difference: ImportResult?
        for document in documents where !isPresent || document.isMerged {
            tx.meter.charge(steps: 20 * document.contents.count)
            switch try decide(document, options, &tx) {
            case .present:
                if writes.isEmpty { isPresent = true }
            case .differs(let reason) where writes.isEmpty: (isPresent, difference) = (true, .omitted(reason))
            case .differs(let reason), .omitted(let reason):
                return .omit(reason: writes.isEmpty ? reason : "\(document.name): \(reason)")
            case .write(let write), .writeSeparately(let write): writes.append(write)
            case .writeOnce(let reason, let write):
                guard ImportRecord.find(for: document, in: tx.documents) == nil, !options.isFromThisCluster(document),
                    !document.origins.contains(where: { options.applied.covers($0) })
                else {
                    let exists = writes.isEmpty && tx.documents.exists(document.name)
                    return exists ? .merge([], divergence: divergence(tx)) : .omit(reason: reason)
                }
                try tx.checkAllMembersArePresent()
                writes.append(write)
                recorded.append(document)
            }
        }
        return isPresent ? .merge(writes, divergence: difference ?? divergence(tx)) : .write(writes, recorded: recorded)
    }

    func importItem(
        _ documents: [ExportedDocument], staged: Set<Name> = [], _ options: ImportOptions, _ audit: inout Audit,
        _ tx: inout Transaction
    ) throws -> ImportResult {
        let writes: [ImportDecision.Write], recorded: [ExportedDocument], omission: ImportResult?
        switch try plan(documents, options, &tx) {
        case .omit(let reason): return .omitted(reason)
        case .merge(let parts, let divergence): (writes, recorded, omission) = (parts, [], divergence)
        case .write(let all, let once): (writes, recorded, omission) = (all, once, nil)
        }
        guard !writes.isEmpty else { return try omission ?? result(.present, of: documents[0], tx) }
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
        for document in recorded { try ImportRecord.add(for: document, &tx) }
        audit.count += 1
        if audit.names.last != documents[0].name { audit.names.append(documents[0].name) }
        return try omission ?? result(.imported, of: documents[0], tx)
    }

    /// The result for an item that the cluster now has, with the warning of its rule.
    private func result(_ status: ImportResult.Status, of root: ExportedDocument, _ tx: borrowing Transaction) throws
        -> ImportResult
    { ImportResult(status: status, reason: try rules.first { $0.kind == root.kind }?.warning?(root, tx)) }

    func decide(
        _ document: ExportedDocument, _ options: ImportOptions, _ tx: inout Transaction
    ) throws -> ImportDecision {
        guard let rule = rules.first(where: { $0.kind == document.kind }), !document.key.isEmpty else {
            throw NodeError.invalid("\(document.name.shown) is of no kind that this node knows; upgrade the cluster")
        }
        switch rule.handling {
        case .omitted(let reason): return .omitted(reason: reason)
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
