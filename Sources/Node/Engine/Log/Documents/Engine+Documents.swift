import CRDT
import JSON
import Gossip

/// Writing documents.
extension Engine {
    /// Writes a put and applies it; says under which stamp. All of it has that one stamp, so of several changes of one field
    /// only the last is written.
    @discardableResult
    mutating func put(
        _ document: String, _ changes: [DocumentMap.Change], _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        // Peers would refuse the put, and names are made of what clients say: ids of some length, with those of others.
        guard document.utf8.count <= DocumentMap.maximumNameBytes else {
            throw .invalid(
                "\(document.shown)… has \(document.utf8.count) bytes, tenants and the like included, and may have "
                    + "\(DocumentMap.maximumNameBytes); use shorter ids")
        }
        let changes = changes.lastOfEachField
        // Each side of a partition keeps to the bounds of a document, and both together may have made more than one write takes.
        guard changes.count <= DocumentMap.maximumChanges else {
            throw NodeError(
                status: 413,
                message: "one write may change \(DocumentMap.maximumChanges) fields, and this one would change "
                    + "\(changes.count); change fewer members at once")
        }
        // No node could apply the put.
        for change in changes {
            guard let field = change.field, field.utf8.count > DocumentMap.maximumNameBytes else { continue }
            throw .invalid("\(field.shown)… is longer than \(DocumentMap.maximumNameBytes) bytes; use a shorter name")
        }
        meter.charge(steps: 12 * changes.count)
        scratch.removeAll(keepingCapacity: true)
        DocumentMap.encode(document, changes, by: owner(of: document), into: &scratch)
        if changes.contains(where: { if case .set = $0 { true } else { false } }) {
            try checkRoom(forPut: scratch.count)
        }
        // A patch merged into what is there may be longer than any body.
        guard scratch.count <= LogEntry.maximumBodyBytes else {
            throw NodeError(
                status: 413,
                message: "one write may have \(LogEntry.maximumBodyBytes) bytes, and this one would have "
                    + "\(scratch.count); change fewer or smaller members at once")
        }
        for case .set(let field, let value) in changes where Self.isTooDeep(value.span.bytes) {
            throw NodeError(
                status: 422,
                message: "\(field.shown) would be nested more than \(JSONScanner.maximumStoredDepth) levels deep; "
                    + "use flatter data")
        }
        let stamp = nextStamp(now: reaction.now)
        guard rehearsal == nil else {
            try rehearse(entryBytes: scratch.count)
            let put = scratch
            try? documents.apply(put.span.bytes, at: stamp)
            rehearsal?.staged?.append(.put(put, stamp))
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

    /// Lets a document exist that does not, with these changes and nothing of what somebody wrote to one of that name who
    /// had not read of its removal.
    @discardableResult
    package mutating func create(
        _ document: String, _ changes: [DocumentMap.Change], _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        // While a snapshot is merged, fields may be here before the creation of their document. A removal would lose them everywhere.
        if !isCatchingUp, documents.hasLeftovers(document) { try put(document, [.remove], &reaction) }
        return try put(document, [.create] + changes, &reaction)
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
    /// For documents that each request reads or shows whole, and that clients can extend field by field. A document above the
    /// limit, which the two sides of a partition can produce, may still shrink. `subject` names it in the error message.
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
        documents.readFields(of: Array(document.utf8).span.bytes, inOrder: false) { name, value, _ in
            size += name.byteCount + value.byteCount
            fields += 1
        }
        meter.charge(steps: fields / 8)
        guard size > limit else { return }
        throw NodeError(
            status: 413,
            message: "\(subject) may have \(limit) bytes, and would have \(size); keep large data in shared context")
    }

    /// Lists the document that was written by a put.
    mutating func note(put: RawSpan) {
        var cursor = ByteCursor(put)
        guard let range = try? cursor.block(put, limit: DocumentMap.maximumNameBytes),
            let (kind, key) = DocumentKind.split(put.extracting(range))
        else { return }
        skills.follow(.document(kind, key: key))
        if kind == .roster { hasNewRemovals = true }
        note(.document(kind, key: key))
    }

    /// The keys of all documents of a kind.
    func keys(of kind: DocumentKind) -> [Name] {
        let keys = documents.names(prefix: kind.prefix).map { Name(bytes: $0) }
        meter.charge(steps: documents.count / 8 + 4 * keys.count)
        return keys
    }
}

extension DocumentMap.Change {
    /// The name of the field that it sets or removes.
    fileprivate var field: String? {
        switch self {
        case .create, .remove: nil
        case .set(let field, _), .unset(let field), .expire(let field, _): field
        }
    }
}

extension [DocumentMap.Change] {
    /// Without what a later change of the same field makes void.
    fileprivate var lastOfEachField: [DocumentMap.Change] {
        guard count > 1 else { return self }
        var seen: Set<[UInt8]> = []
        var kept: [DocumentMap.Change] = []
        for change in reversed() {
            switch change {
            case .create, .remove: kept.append(change)
            case .set(let field, _), .unset(let field), .expire(let field, _):
                if seen.insert(Array<UInt8>(field.utf8)).inserted { kept.append(change) }
            }
        }
        return kept.reversed()
    }
}
