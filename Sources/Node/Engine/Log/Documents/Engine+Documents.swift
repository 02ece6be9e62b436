import CRDT
import JSON
import Gossip

extension Engine {
    /// Writes and applies a put, and returns its stamp. All changes share that stamp, so only the last change of each
    /// field is written.
    @discardableResult
    mutating func put(
        _ document: String, _ changes: [DocumentMap.Change], for owner: Owner? = nil, _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        // Peers would refuse the put. A name can get this long because it combines several ids from clients.
        guard document.utf8.count <= DocumentMap.maximumNameBytes else {
            throw .invalid(
                "the document name \(document.shown)… has \(document.utf8.count) bytes including its prefixes, and the "
                    + "limit is \(DocumentMap.maximumNameBytes); use shorter ids")
        }
        let changes = changes.lastOfEachField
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
        meter.charge(steps: 12 * changes.count)
        scratch.removeAll(keepingCapacity: true)
        let kind = DocumentKind(of: document)
        let owner = owner ?? self.owner(ofPutTo: document, kind)
        DocumentMap.encode(document, changes, by: owner.stored, into: &scratch)
        try admit(changes, to: document, kind, bytes: scratch.count, for: owner)
        // A patch merged with the existing value may be larger than any request body.
        guard scratch.count <= LogEntry.maximumBodyBytes else {
            throw NodeError(
                .tooLarge,
                "one write may have at most \(LogEntry.maximumBodyBytes) bytes, and this one would have "
                    + "\(scratch.count); change fewer or smaller fields at once")
        }
        for case .set(let field, let value) in changes where Self.isTooDeep(value.span.bytes) {
            throw NodeError(
                .tooMuchWork,
                "\(field.shown) would be nested more than \(JSONScanner.maximumStoredDepth) levels deep; "
                    + "use flatter data")
        }
        var references: [BlobDigest] = []
        for case .set(_, let value) in changes { references += BlobDigest.references(in: value.span.bytes) }
        try admit(referencesOfPut: references, for: owner)
        if var observed = currentRequest.observedWrites {
            observed.note(changes, to: document, in: documents)
            currentRequest.observedWrites = observed
        }
        let stamp = nextStamp(now: reaction.now)
        guard dryRun == nil else {
            try countInDryRun(entryBytes: scratch.count)
            let put = scratch
            try? documents.apply(put.span.bytes, at: stamp)
            dryRun?.staged?.append(.put(put, stamp))
            return stamp
        }
        _ = write(.put, time: stamp.time, &reaction)
        applyNewEntries(&reaction)
        return stamp
    }

    /// Whether a value is JSON that no node could parse again because of its depth. Other values may be any bytes.
    private static func isTooDeep(_ value: RawSpan) -> Bool {
        guard value.byteCount > 2 * JSONScanner.maximumStoredDepth else { return false }
        var scanner = JSONScanner(value, isStored: true)
        guard let kind = try? scanner.peek(value), kind == .array || kind == .object else { return false }
        return (try? scanner.value(value)) == nil && scanner.isAtMaximumDepth
    }

    /// Creates a document that does not exist, with these changes. Discards fields left over from writes that were
    /// concurrent with the removal of an earlier document of the same name.
    @discardableResult
    package mutating func create(
        _ document: String, _ changes: [DocumentMap.Change], for owner: Owner? = nil, _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        // Delete the leftover fields first, except while catching up. A snapshot can deliver valid fields before the
        // creation of their document, and deleting those would lose them on all nodes.
        if allows(.read), documents.hasOrphanedFields(document) { try put(document, [.remove], &reaction) }
        return try put(document, [.create] + changes, for: owner, &reaction)
    }

    /// Writes to a document, which is created if it does not exist.
    @discardableResult
    mutating func putOrCreate(
        _ document: String, _ changes: [DocumentMap.Change], _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        documents.exists(document)
            ? try put(document, changes, &reaction) : try create(document, changes, &reaction)
    }

    /// Refuses changes that would make a document grow beyond `limit` bytes of field names and values.
    ///
    /// Use it for documents that requests read whole and that clients can extend field by field. A document above the
    /// limit, which a partition can produce, may still shrink. `subject` names it in the error message.
    func checkSize(
        of document: String, after changes: [DocumentMap.Change], atMost limit: Int, _ subject: String
    ) throws(NodeError) {
        var growth = 0
        for change in changes.lastOfEachField {
            guard let field = change.field else { continue }
            if case .set(_, let value) = change { growth += field.utf8.count + value.count }
            if let old = documents.value(of: field, in: document) { growth -= field.utf8.count + old.count }
        }
        guard growth > 0 else { return }
        var (size, fields) = (growth, 0)
        documents.readFields(of: document.utf8.span.bytes, inOrder: false) { name, value, _ in
            size += name.byteCount + value.byteCount
            fields += 1
        }
        meter.charge(steps: fields / 8)
        guard size > limit else { return }
        throw NodeError(
            .tooLarge,
            "\(subject) may have at most \(limit) bytes, and would have \(size); store large data in shared context or a blob"
        )
    }

    /// Notifies the services about the document that a put has changed.
    mutating func note(put: RawSpan) {
        var cursor = ByteCursor(put)
        guard let range = try? cursor.block(put, limit: DocumentMap.maximumNameBytes),
            let (kind, key) = DocumentKind.split(put.extracting(range))
        else { return }
        skills.follow(.document(kind, key: key), documents)
        if kind == .roster { hasNewRemovals = true }
        if kind == .retention { history.hasNewRules = true }
        note(.document(kind, key: key))
    }

    /// Not inlined, like `value(of:in:_:)`, because a caller that reaches the engine by a pointer would copy the map.
    @inline(never) func exists(_ kind: DocumentKind, _ key: Name) -> Bool { documents.exists(kind.name(key)) }

    @inline(never) func value(of field: String, in kind: DocumentKind, _ key: Name) -> [UInt8]? {
        documents.value(of: field, in: kind.name(key))
    }

    /// The keys of all documents of a kind.
    func keys(of kind: DocumentKind) -> [Name] {
        let keys = documents.names(prefix: kind.prefix).map { Name(bytes: $0) }
        meter.charge(steps: documents.count / 8 + 4 * keys.count)
        return keys
    }
}

extension DocumentMap.Change {
    /// The name of the field that the change affects; nil for a change of the whole document.
    var field: String? {
        switch self {
        case .create, .remove, .expireDocument, .expireFields: nil
        case .set(let field, _), .unset(let field), .expire(let field, _): field
        }
    }
}

extension [DocumentMap.Change] {
    /// The changes, without those that a later change of the same field overrides.
    fileprivate var lastOfEachField: [DocumentMap.Change] {
        guard count > 1, mayRepeatField else { return self }
        var seen: Set<[UInt8]> = []
        var kept: [DocumentMap.Change] = []
        for change in reversed() {
            switch change {
            case .create, .remove, .expireDocument, .expireFields: kept.append(change)
            case .set(let field, _), .unset(let field), .expire(let field, _):
                if seen.insert(Array<UInt8>(field.utf8)).inserted { kept.append(change) }
            }
        }
        return kept.reversed()
    }

    /// Compares hashes, which needs no copy of each name.
    private var mayRepeatField: Bool {
        var hashes: [UInt64] = []
        hashes.reserveCapacity(count)
        for change in self {
            guard var field = change.field else { continue }
            hashes.append(field.withUTF8 { XXH64.hash(UnsafeRawBufferPointer($0).bytes) })
        }
        hashes.sort()
        return hashes.indices.dropFirst().contains { hashes[$0] == hashes[$0 - 1] }
    }
}
