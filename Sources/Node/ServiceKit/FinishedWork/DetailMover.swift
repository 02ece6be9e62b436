import CRDT
import Engine
import Gossip
import JSON

/// Moves the fields of finished documents of one kind into blobs. `MovedDetails` reads them.
///
/// Every node tracks the finished documents, and each moves those that it coordinates, in batches:
///
///     waiting ──► writing ──► copying ──► moved
///        ▲───────────┴───────────┘  after a failure, or a write to the document
///
/// The coordinator writes the blob, and refers to it in the document so that the members copy it. Once they have all
/// confirmed, it replaces the fields with a summary. Readers use the fields in memory until then, so a crash at any
/// stage loses nothing, and the next coordinator starts over. No step creates the document, so none can bring back
/// deleted work.
package struct DetailMover: Sendable {
    /// How long finished work stays in memory. Most reads and late writes come within this time.
    private static let delayMs: UInt64 = 30_000
    /// There is no delay while finished work takes more than `--documents-bytes` divided by this number.
    private static let memoryParts = 64
    /// Likewise, from this part on a majority stops waiting for absent members. Owners are refused at twice as much.
    private static let urgentMemoryParts = 16
    /// The memory of a field beyond its name and value.
    private static let fieldOverheadBytes = 96
    private static let batchCount = 256, batchBytes = 8 << 20
    private static let maximumCopyingBatches = 8
    private static let copyTimeoutMs: UInt64 = 120_000
    private static let pollMs: UInt64 = 1_000
    private static let longestPauseMs: UInt64 = 300_000
    /// With names of the maximum length, this many expiries still fit into one log entry.
    private static let expiriesPerPut = 200

    private struct Move: Sendable {
        let key: Name
        /// The move is abandoned if the document no longer has this version.
        var version: UInt64?
        var blob: DetailsBlob
    }

    private struct CopyingBatch: Sendable {
        let moves: [Move]
        let ticket: BlobTicket
        /// The stamp of the last reference that was written.
        let stamp: HybridTimestamp
    }

    private let kind: DocumentKind
    /// The memory of each document that may move, and their sum.
    private var sizes: [Name: Int] = [:], bytes = 0
    /// Each of those documents is waiting, in flight, or set aside until it or the membership changes.
    private var waiting = LeaseTimers(), inFlight: Set<Name> = [], setAside: Set<Name> = []
    private var hasNewMembers = false

    /// The batch that is being written: its unfinished writes, their results, and the moves that have a reference.
    private var writing: [BlobTicket: Move] = [:]
    private var results: [(move: Move, result: Result<BlobInfo, BlobFailure>)] = []
    private var referenced: [(move: Move, stamp: HybridTimestamp)] = []
    private var copying: [CopyingBatch] = []

    private enum Pause: Sendable { case reading, awaitingMember, backingOff }
    /// No batch begins during a pause.
    private var pause: (reason: Pause, until: Instant)?
    private var backoffMs = pollMs
    /// Documents that may have the summary of deleted work (`DetailsBlob.isDeleted`).
    private var recreated: Set<Name> = []
    private var wake: Instant?

    package init(_ kind: DocumentKind) { self.kind = kind }

    /// The background work of a service that stores a mover. `summarize` returns the summary of a document, or nil if
    /// that may not move after all.
    package static func work<Host: ~Copyable>(
        mover: @escaping ServiceProperty<Host, DetailMover>,
        summarize: @escaping @Sendable (inout Host, Name, inout Transaction) throws -> JSONValue?
    ) -> BackgroundWork<Host> {
        @Sendable func wake(of host: inout Host) -> Instant? {
            var wake: Instant?
            mover(&host) { wake = $0.wake }
            return wake
        }
        @Sendable func next(of host: inout Host, _ tx: borrowing Transaction) -> Name? {
            var key: Name?
            mover(&host) { key = $0.next(tx) }
            return key
        }
        return .decide(wake: wake) { host, tx in
            guard let due = wake(of: &host), due <= tx.now else { return }
            var mayBegin = false
            mover(&host) { mayBegin = $0.advance(&tx) }
            if mayBegin {
                while let key = next(of: &host, tx) {
                    let summary = Result { try summarize(&host, key, &tx) }
                    mover(&host) { mover in
                        do { try mover.begin(key, summary: summary.get(), tx) } catch {
                            mover.fail(key, NodeError(error), tx)
                        }
                    }
                    if tx.meter.isExhausted { break }
                }
            }
            mover(&host) { $0.schedule(tx) }
        }
    }

    // MARK: - Inputs

    /// Call this on every node whenever a document is reconciled. It may move if it has ended, needs no further
    /// decision, and has details in memory.
    package mutating func note(_ key: Name, isMovable: Bool, _ tx: borrowing Transaction) {
        let (document, before) = (kind.name(key), sizes.removeValue(forKey: key))
        if tx.documents.lastRemoval(of: document) != nil {
            recreated.insert(key)
            wake = tx.now
        }
        guard isMovable || before != nil else { return }
        bytes -= before ?? 0
        let wasSetAside = setAside.remove(key) != nil
        guard isMovable else { return waiting.set(key, dueMs: nil, nowMs: 0, now: tx.now) }
        var size = 0
        let name = Array(document.utf8)
        tx.documents.readFields(of: name.span.bytes, inOrder: false) { field, value, _ in
            size += Self.fieldOverheadBytes + field.byteCount + value.byteCount
        }
        (sizes[key], bytes) = (size, bytes + size)
        if before == nil || wasSetAside, !inFlight.contains(key) { enqueue(key, afterMs: Self.delayMs, from: tx.now) }
        if pause?.reason == .awaitingMember, !awaitsMember(tx) { pause = nil }
        wake = .earliest(wake, nextBatch(tx))
    }

    package mutating func note(_ occurrence: Occurrence) {
        switch occurrence {
        case .membersChanged where !sizes.isEmpty: (hasNewMembers, pause) = (true, nil)
        case .blobs(.written(let ticket, let result)):
            guard let move = writing.removeValue(forKey: ticket) else { return }
            results.append((move, result))
        case .blobs(.copied(let ticket)) where copying.contains { $0.ticket == ticket }: break
        case .blobs(.ready) where pause?.reason == .reading: pause = nil
        default: return
        }
        wake = Instant(microseconds: 0)
    }

    // MARK: - Scheduling

    private mutating func enqueue(_ key: Name, afterMs delayMs: UInt64, from start: Instant) {
        inFlight.remove(key)
        if sizes[key] != nil { waiting.set(key, dueMs: delayMs, nowMs: 0, now: start) }
    }

    private func isShortOfMemory(_ tx: borrowing Transaction) -> Bool {
        bytes > tx.settings.documentsBytes / Self.memoryParts
    }

    /// A member that misses a move has no copy for a moment after its return. That is better only than refusing new work.
    private func awaitsMember(_ tx: borrowing Transaction) -> Bool {
        guard tx.cluster.isWaitingForMember else { return false }
        guard tx.cluster.areMostMembersPresent else { return true }
        return bytes <= tx.settings.documentsBytes / Self.urgentMemoryParts
    }

    /// When the next batch can begin. It waits a moment longer than its first document, so that it has several.
    private func nextBatch(_ tx: borrowing Transaction) -> Instant? {
        guard writing.isEmpty, copying.count < Self.maximumCopyingBatches, let first = waiting.wake else { return nil }
        return max(isShortOfMemory(tx) ? tx.now : first.advanced(milliseconds: Self.pollMs), pause?.until ?? tx.now)
    }

    private mutating func schedule(_ tx: borrowing Transaction) {
        // The timeout of a request for copies causes no occurrence.
        let poll = copying.isEmpty ? nil : tx.now.advanced(milliseconds: Self.pollMs)
        let soonest = tx.now.advanced(milliseconds: 1)
        wake = Instant.earliest(nextBatch(tx), poll).map { max($0, soonest) }
    }

    /// Pauses after a failure that would hit any document. Failures during the pause do not extend it.
    private mutating func backOff(_ reason: String, _ tx: borrowing Transaction) {
        guard pause?.reason != .backingOff else { return }
        if backoffMs == Self.pollMs { tx.log(.warning, "finished \(kind.rawValue)s stay in memory for now: \(reason)") }
        pause = (.backingOff, tx.now.advanced(milliseconds: backoffMs))
        backoffMs = min(2 * backoffMs, Self.longestPauseMs)
    }

    /// Handles an error that concerns one document.
    private mutating func fail(_ key: Name, _ error: NodeError, _ tx: borrowing Transaction) {
        guard error != .blobIsSlow else {
            pause = (.reading, tx.now.advanced(milliseconds: Self.pollMs))
            return enqueue(key, afterMs: 0, from: Instant(microseconds: 0))
        }
        tx.report(error, while: "moving \(kind.rawValue) \(key.shown) to the disk")
        inFlight.remove(key)
        if sizes[key] != nil { setAside.insert(key) }
    }

    /// Continues the moves in flight. Returns whether a new batch may begin.
    private mutating func advance(_ tx: inout Transaction) -> Bool {
        if let until = pause?.until, until <= tx.now { pause = nil }
        if exchange(&hasNewMembers, with: false) {
            for key in exchange(&setAside, with: []) { enqueue(key, afterMs: 0, from: tx.now) }
        }
        for key in exchange(&recreated, with: []).sorted() { removeDeletedSummaries(of: key, &tx) }
        for (move, result) in exchange(&results, with: []) { refer(to: result, for: move, &tx) }
        if writing.isEmpty { requestCopies(tx) }
        for batch in exchange(&copying, with: []) { advance(batch, &tx) }
        guard let due = nextBatch(tx), due <= tx.now else { return false }
        if awaitsMember(tx) { pause = (.awaitingMember, tx.now.advanced(milliseconds: Self.pollMs)) }
        return pause == nil
    }

    // MARK: - Writing

    /// The next document for the batch that is being written.
    private mutating func next(_ tx: borrowing Transaction) -> Name? {
        guard pause == nil, writing.count < Self.batchCount,
            writing.values.reduce(0, { $0 + $1.blob.size }) < Self.batchBytes
        else { return nil }
        let through = isShortOfMemory(tx) ? Instant(microseconds: .max) : tx.now
        while let (key, _) = waiting.pop(through) {
            let document = kind.name(key)
            let coordinator = tx.cluster.coordinator(of: document, preferred: tx.documents.created(document)?.replica)
            tx.meter.beginUnit()
            tx.meter.charge(steps: 20)
            if coordinator == tx.cluster.me, !tx.cluster.isQuarantined(kind, key) { return key }
            setAside.insert(key)
            if tx.meter.isExhausted { break }
        }
        return nil
    }

    private mutating func begin(_ key: Name, summary: JSONValue?, _ tx: borrowing Transaction) throws(NodeError) {
        let document = kind.name(key)
        guard let summary, case let fields = try tx.details(of: document), let last = fields.map(\.stamp).max() else {
            return note(key, isMovable: false, tx)
        }
        let contents = DetailsBlob.encode(fields)
        tx.meter.charge(steps: 4 * fields.count, bytes: contents.count)
        let contained = BlobDigest.references(in: contents.span.bytes).map { DetailsBlob.Reference(digest: $0) }
        let blob = DetailsBlob(size: contents.count, contains: contained, lastWrite: last, summary: summary)
        let ticket = tx.blobs.write(contents, for: Owner(tx.documents.owner(of: document)))
        writing[ticket] = Move(key: key, version: tx.documents.version(of: document), blob: blob)
        inFlight.insert(key)
    }

    private func isCurrent(_ move: Move, _ tx: borrowing Transaction) -> Bool {
        sizes[move.key] != nil && tx.documents.version(of: kind.name(move.key)) == move.version
    }

    private mutating func refer(to result: Result<BlobInfo, BlobFailure>, for move: Move, _ tx: inout Transaction) {
        if case .failure(let failure) = result { backOff(failure.error.message, tx) }
        // The blob may have been collected while this node's mode did not allow decisions.
        guard case .success(let info) = result, tx.blobs.table[info.digest].file == .intact, isCurrent(move, tx) else {
            return enqueue(move.key, afterMs: Self.delayMs, from: tx.now)
        }
        var move = move
        move.blob.reference.digest = info.digest
        do throws(NodeError) {
            let reference = move.blob.reference.encoded()
            let stamp = try put([.set(field: MovedDetails.pendingField, value: reference)], move.key, &tx)
            move.version = tx.documents.version(of: kind.name(move.key))
            referenced.append((move, stamp))
        } catch {
            fail(move.key, error, tx)
        }
    }

    @discardableResult
    private func put(_ changes: [DocumentMap.Change], _ key: Name, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp
    { try tx.put(kind.name(key), changes, for: Owner(tx.documents.owner(of: kind.name(key)))) }

    // MARK: - Copying

    private mutating func requestCopies(_ tx: borrowing Transaction) {
        guard let stamp = referenced.last?.stamp else { return }
        let moves = exchange(&referenced, with: []).map(\.move)
        let deadline = tx.now.advanced(milliseconds: Self.copyTimeoutMs)
        let ticket = tx.blobs.requestCopies(of: moves.map(\.blob.reference.digest), until: deadline)
        copying.append(CopyingBatch(moves: moves, ticket: ticket, stamp: stamp))
    }

    private mutating func advance(_ batch: CopyingBatch, _ tx: inout Transaction) {
        guard let holders = tx.blobs.copies(batch.ticket) else {
            for move in batch.moves { enqueue(move.key, afterMs: 0, from: tx.now) }
            return backOff("not all members have copied them; check their disks with `hypha health`", tx)
        }
        let coverage = tx.cluster.coverage(by: holders)
        guard coverage != .incomplete else { return copying.append(batch) }
        tx.blobs.endCopies(batch.ticket)
        backoffMs = Self.pollMs
        for move in batch.moves {
            guard isCurrent(move, tx) else {
                enqueue(move.key, afterMs: Self.delayMs, from: tx.now)
                continue
            }
            do throws(NodeError) {
                try replaceFields(of: move, knownThrough: coverage == .complete ? batch.stamp : nil, &tx)
                inFlight.remove(move.key)
                note(move.key, isMovable: false, tx)
            } catch {
                fail(move.key, error, tx)
            }
        }
    }

    /// Replaces a document's fields with their summary.
    ///
    /// One tombstone for all fields would also reject older writes that are still to arrive. It is therefore used only
    /// if this node has every write up to `knownThrough`. Otherwise each field expires by itself, which costs more
    /// memory and leaves the writes of an absent member intact.
    private func replaceFields(
        of move: Move, knownThrough: HybridTimestamp?, _ tx: inout Transaction
    ) throws(NodeError) {
        let summary = DocumentMap.Change.set(field: move.blob.fieldName, value: move.blob.encoded())
        if let knownThrough {
            try put([summary, .expireFields(before: knownThrough.time + 1)], move.key, &tx)
            return
        }
        let fields = tx.documents.fields(of: kind.name(move.key)).filter { $0.name != move.blob.fieldName }
        try tx.atomically { tx in
            try put([summary], move.key, &tx)
            try expire(fields, of: move.key, &tx)
        }
    }

    private func expire(_ fields: [DocumentMap.Field], of key: Name, _ tx: inout Transaction) throws(NodeError) {
        for start in stride(from: 0, to: fields.count, by: Self.expiriesPerPut) {
            let part = fields[start...].prefix(Self.expiriesPerPut)
            try put(part.map { .expire(field: $0.name, written: $0.stamp) }, key, &tx)
        }
    }

    /// Readers recognize such summaries only as long as the removal's tombstone lasts.
    private func removeDeletedSummaries(of key: Name, _ tx: inout Transaction) {
        let removal = tx.documents.lastRemoval(of: kind.name(key))
        do throws(NodeError) {
            let deleted = try DetailsBlob.all(in: kind.name(key), tx).filter { $0.blob.isDeleted(by: removal) }
            try expire(deleted.map(\.field), of: key, &tx)
        } catch {
            tx.report(error, while: "removing the summary of an earlier \(kind.rawValue) \(key.shown)")
        }
    }
}
