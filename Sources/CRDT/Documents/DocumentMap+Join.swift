/// State-based merging that stays correct after tombstones have been collected.
extension DocumentMap {
    /// The state of an incremental merge with another replica, which may have collected its tombstones.
    ///
    /// Pass every chunk of one snapshot of the other replica to ``DocumentMap/merge(chunk:_:)``, then call
    /// ``DocumentMap/finish(_:atMost:)`` until it returns true. Do not collect tombstones in the meantime.
    ///
    /// The rule is that of the optimized observed-remove set (Bieniusa et al., INRIA RR-8083, 2012): if a replica has
    /// applied a write and no longer stores it, the write was deleted or overwritten. The join therefore adds the
    /// remote writes that this replica has never applied, and drops the local writes that the other replica has applied
    /// but did not send. Among the remaining writes the higher stamp wins.
    public struct Join: Sendable {
        /// Two concurrent writes of different values to the same field.
        public struct Conflict: Equatable, Sendable {
            /// The name of the document.
            public let document: String
            /// The name of the field that both sides wrote.
            public let field: String
            /// The winning and the losing value. Nil means a removal.
            public let kept: [UInt8]?, lost: [UInt8]?
        }

        /// A write of this replica that has lost a conflict.
        package struct ReplacedWrite: Sendable {
            package let conflict: Conflict, stamp: HybridTimestamp, owner: Owner?
        }

        /// The maximum number of conflicts that one join records.
        public static let maximumConflicts = 10_000

        let mine: CausalContext
        let theirs: CausalContext
        /// The documents and fields for which the other replica has sent the same write as this replica stores.
        /// `finish` keeps these writes.
        fileprivate var sharedDocuments = SlotSet(), sharedRegisters = SlotSet()
        /// The position of `finish`, which scans all registers and then all documents.
        fileprivate var next = 0
        /// The number of local writes (field values and document creations) that were dropped because the other replica
        /// had deleted them.
        public fileprivate(set) var dropped = 0
        /// The first `maximumConflicts` conflicts.
        public fileprivate(set) var conflicts: [Conflict] = []
        /// Those among them that this replica has lost.
        package fileprivate(set) var replaced: [ReplacedWrite] = []

        /// Starts a merge. Each causal context summarizes the writes that one of the two replicas has applied. With
        /// empty contexts no write counts as deleted, so the result is the union of both replicas' writes.
        public init(mine: CausalContext = .init(), theirs: CausalContext = .init()) {
            (self.mine, self.theirs) = (mine, theirs)
        }
    }

    /// Merges a chunk that another replica wrote with ``encodeChunk(_:atMost:into:)``.
    ///
    /// - Throws: ``DecodeError`` if the chunk is malformed. The map is then unchanged.
    public mutating func merge(chunk bytes: RawSpan, _ join: inout Join) throws(DecodeError) {
        try Self.check(chunk: bytes)
        var (name, hash, slot) = (0..<0, UInt64(0), noSlot)
        var (cursor, owner) = (ByteCursor(bytes), UInt32(0))
        while cursor.remaining > 0 {
            switch try Item(&cursor, bytes) {
            case .owner(let range): owner = usage.open(bytes.extracting(range))
            case .document(let document, let created, let removed):
                (name, hash) = (document, XXH64.hash(bytes.extracting(document)))
                slot = find(bytes.extracting(name), hash)
                let isNew = [created, removed].map { $0 > .never && !join.mine.covers($0) }
                if slot == noSlot, isNew.contains(true) { slot = self.slot(ofDocument: bytes.extracting(name), hash) }
                guard slot != noSlot else { continue }
                if isNew[0] { _ = create(slot, at: created, by: owner) }
                if isNew[1] {
                    noteConflicts(removing: slot, at: removed, &join)
                    _ = remove(slot, at: removed, by: owner)
                }
                if documents[slot].created == created { join.sharedDocuments.insert(slot) }
            case .floor(let time):
                if slot == noSlot { slot = self.slot(ofDocument: bytes.extracting(name), hash) }
                _ = raiseFloor(slot, to: time)
            case .field(let range, let stamp, let value):
                let field = bytes.extracting(range)
                if stamp > .never, !join.mine.covers(stamp) {
                    if slot == noSlot { slot = self.slot(ofDocument: bytes.extracting(name), hash) }
                    let lent: RawSpan? = if let value { bytes.extracting(value) } else { nil }
                    noteConflict(writing: field, lent, at: stamp, to: slot, &join)
                    _ = write(slot, hash, field, lent, at: stamp, by: owner)
                }
                guard slot != noSlot else { continue }
                let at = find(field, XXH64.hash(field, seed: hash), in: slot)
                if at != noSlot, registers[at].stamp == stamp { join.sharedRegisters.insert(at) }
            }
        }
    }

    /// Drops the local writes that the other replica has deleted, and returns whether the join is complete.
    ///
    /// Each call examines at most `limit` fields and documents. Local tombstones are kept, because other replicas may
    /// still need them.
    public mutating func finish(_ join: inout Join, atMost limit: Int = .max) -> Bool {
        let end = registers.end + documents.end
        for _ in 0..<min(limit, max(0, end - join.next)) {
            defer { join.next += 1 }
            if join.next < registers.end {
                let at = UInt32(join.next)
                let register = registers[at]
                guard !register.isFree, !register.isRemoved, !join.sharedRegisters.contains(at),
                    join.theirs.covers(register.stamp)
                else { continue }
                drop(from: register.document) { $0.forget(at) }
            } else {
                let slot = UInt32(join.next - registers.end)
                let document = documents[slot]
                guard document.text != noSlot, document.created > .never, !join.sharedDocuments.contains(slot),
                    join.theirs.covers(document.created)
                else { continue }
                drop(from: slot) { $0.documents[slot].created = .never }
            }
            join.dropped += 1
        }
        return join.next >= end
    }

    private mutating func drop(from slot: UInt32, _ change: (inout DocumentMap) -> Void) {
        let before = documents[slot]
        change(&self)
        note(before, documents[slot])
        freeIfUnknown(slot)
    }

    // MARK: - Conflicts

    private func noteConflict(
        writing field: RawSpan, _ value: RawSpan?, at stamp: HybridTimestamp, to slot: UInt32, _ join: inout Join
    ) {
        let at = find(field, XXH64.hash(field, seed: documents[slot].hash), in: slot)
        let own = at == noSlot ? documents[slot].removed : registers[at].stamp
        guard own > .never, !join.theirs.covers(own) else { return }
        var theirs: [UInt8]?
        if let value { theirs = value.withUnsafeBytes { Array($0) } }
        note(slot, field.withUnsafeBytes { Array($0) }, at, theirs, isMineKept: stamp < own, &join)
    }

    private func noteConflicts(removing slot: UInt32, at stamp: HybridTimestamp, _ join: inout Join) {
        var at = documents[slot].first
        while at != noSlot {
            let register = registers[at]
            if register.stamp < stamp, !join.theirs.covers(register.stamp) {
                note(slot, bytes(of: register.text), at, nil, isMineKept: false, &join)
            }
            at = register.following
        }
    }

    /// `at` is this replica's register, or `noSlot` if it has removed the document.
    private func note(
        _ slot: UInt32, _ field: [UInt8], _ at: UInt32, _ theirs: [UInt8]?, isMineKept: Bool, _ join: inout Join
    ) {
        let mine = at == noSlot ? nil : value(at)
        guard mine != theirs, join.conflicts.count < Join.maximumConflicts else { return }
        let conflict = Join.Conflict(
            document: String(decoding: bytes(of: documents[slot].text), as: UTF8.self),
            field: String(decoding: field, as: UTF8.self), kept: isMineKept ? mine : theirs,
            lost: isMineKept ? theirs : mine)
        join.conflicts.append(conflict)
        guard !isMineKept, at != noSlot else { return }
        join.replaced.append(
            Join.ReplacedWrite(
                conflict: conflict, stamp: registers[at].stamp, owner: Owner(usage.accounts[Int(registers[at].owner)])))
    }

    private func value(_ at: UInt32) -> [UInt8]? {
        registers[at].isRemoved ? nil : texts.value(registers[at].text) { $0.withUnsafeBytes { Array($0) } }
    }
}

/// A set of record indices, stored as a bitmap.
private struct SlotSet: Sendable {
    private var words: [UInt64] = []

    mutating func insert(_ slot: UInt32) {
        let at = Int(slot >> 6)
        if at >= words.count { words += repeatElement(0, count: at + 1 - words.count) }
        words[at] |= 1 << UInt64(slot & 63)
    }

    func contains(_ slot: UInt32) -> Bool {
        Int(slot >> 6) < words.count && words[Int(slot >> 6)] & 1 << UInt64(slot & 63) != 0
    }
}
