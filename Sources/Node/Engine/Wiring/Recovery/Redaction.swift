import CRDT
import Gossip
import JSON

/// Leaves erased events and deleted values out of a backup (docs/internals/store.md, "Erased data in backups").
///
/// A log cannot have holes, so each such entry is replaced by a redacted one. Snapshots and the archive are sets,
/// and simply omit them. All other records keep their order, so recovery reads the copy like the original.
package struct Redaction {
    private let rules: RetentionRules
    /// The events that were deleted one by one, such as those of deleted keys, chats and work.
    private let dropped: EntrySet
    private let erasableFields: [DocumentKind: FieldRule]
    /// The directory's final state, and the writes that it includes.
    private let documents: DocumentMap, applied: CausalContext
    private let secrets: Cluster.Secrets?
    private var seal: RecordSeal?

    /// Recovers the state of a directory, to learn which data it has deleted.
    package init(
        of directory: inout some DataDirectory, _ declarations: Declarations, _ secrets: Cluster.Secrets?
    ) throws(StoreError) {
        let recovery = try Recovery.offline(&directory, secrets)
        guard !recovery.lacksKey else { throw .missingKey }
        var rules = RetentionRules()
        rules.read(recovery.engine.kernel.documents)
        erasableFields = declarations.erasableFields
        dropped = recovery.engine.retained.droppedEntries(recovery.engine.kernel)
        documents = recovery.engine.kernel.documents
        applied = recovery.engine.kernel.cluster.log.heads.context
        (self.rules, self.secrets, seal) = (rules, secrets, secrets.map { RecordSeal($0) })
    }

    /// Rewrites the files of an intact archive in place.
    package func apply(to archive: inout some ArchiveFiles) throws(StoreError) {
        guard rules.lastDeletion > 0 || !dropped.isEmpty else { return }
        try Archive.removeErased(rules, dropped: dropped, secrets, from: &archive)
    }

    /// Passes the redacted bytes of a file to `write`, in pieces.
    package mutating func copy(
        _ file: DataFile, of directory: inout some DataDirectory, write: ([UInt8]) throws -> Void
    ) throws {
        try file.rewrite(from: &directory, to: write) { kind, body in
            if let changed = try redacted(kind, body.span.bytes) { body = changed }
        }
    }

    /// The new body of a record; nil if it stays as it is.
    private mutating func redacted(_ kind: Record.Kind, _ body: RawSpan) throws(DecodeError) -> [UInt8]? {
        var cursor = ByteCursor(body)
        switch kind {
        case .entry:
            let (log, sequence) = (try cursor.replica(body), try cursor.varint(body))
            guard let entry = try redacted(entry: body.extracting(cursor.offset..<cursor.end), of: log, sequence) else {
                return nil
            }
            return body.extracting(0..<cursor.offset).array + entry
        case .part:
            let part = try cursor.u8(body)
            if part == SnapshotPart.Kind.documents.rawValue {
                let chunk = body.extracting(cursor.offset..<cursor.end)
                return try [part] + DocumentMap.removingValues(fromChunk: chunk, where: isDeleted)
            }
            guard part == SnapshotPart.Kind.unserved.rawValue else { return nil }
            var (reader, writer, out) = (EntryReader(), EntryWriter(), [part])
            while let (log, sequence, range) = try reader.next(&cursor, body) {
                let entry = body.extracting(range)
                if try redacted(entry: entry, of: log, sequence) == nil {
                    writer.append(log, sequence, entry, into: &out)
                }
            }
            return out
        case .sealed:
            guard let text = seal?.open(body), let inner = text.first.flatMap(Record.Kind.init),
                let changed = try redacted(inner, text.span.bytes.extracting(1..<text.count))
            else { return nil }
            var out = [inner.rawValue] + changed
            seal?.seal(&out, from: 0)
            return out
        case .head, .commit, .merged, .settled, .forked, .renewed, .epoch, .members, .snapshotEnd, .cluster, .version:
            return nil
        }
    }

    /// Whether a value was deleted or replaced: the state includes its write, and no longer stores it. This needs no
    /// tombstone, and keeps the writes that a running node has added since the recovery.
    private func isDeleted(_ document: String, _ field: String, _ stamp: HybridTimestamp) -> Bool {
        erasableFields[DocumentKind(of: document)]?.includes(field) == true && applied.covers(stamp)
            && documents.write(to: field, of: document)?.stamp != stamp
    }

    /// Nil unless the entry is a purged, erased or dropped event, or a put with a deleted value.
    private func redacted(entry: RawSpan, of log: ReplicaID, _ sequence: UInt64) throws(DecodeError) -> [UInt8]? {
        let header = try LogEntry(entry)
        if case let content = header.content(in: entry), content.kind == .put {
            let (put, stamp) = (content.body, HybridTimestamp(time: header.time, replica: log))
            // A malformed put has no effect, and does not prevent a backup.
            guard
                let rest = try? DocumentMap.removingValues(fromPut: entry.extracting(put), at: stamp, where: isDeleted)
            else { return nil }
            return header.redacted(entry, keeping: rest)
        }
        let json = entry.extracting(header.body)
        guard EventKind(header.kind) != nil, let event = EventView(json),
            rules.isErased(event, json, at: header.time) || dropped.contains(log, sequence)
        else { return nil }
        return header.redacted(entry, keeping: event.updatesSignals ? Self.signalEffect(of: json) : [])
    }

    /// A SEMP event that changes the same signals and counts by the same amounts, and has no other content.
    private static func signalEffect(of json: RawSpan) -> [UInt8] {
        guard let event = try? SEMPFields(json) else { return [] }
        func value(_ found: JSONScanner.Value?) -> JSONValue? {
            found.flatMap { try? JSONValue(json.extracting($0.range)) }
        }
        func number(_ found: JSONScanner.Value?) -> JSONValue? { found?.kind == .number ? value(found) : nil }
        let payload = event.payload
        return JSONValue.members([
            "id": value(event[.id]), "type": value(event[.type]), "scope": value(event[.scope]), "trace_id": "",
            "agent_id": "",
            "payload": .members([
                "value": number(payload.value), "alpha": number(payload.alpha), "lambda": number(payload.lambda),
            ]),
            "timestamp": value(event[.timestamp]), "signals": value(event[.signals]), "alpha": number(event[.alpha]),
            "ranking_clock": event.rankingClock(json) > 0 ? value(event[.rankingClock]) : nil,
        ]).encoded()
    }
}
