/// A replicated map of named documents, each of which is a map of last-writer-wins (LWW) registers.
///
/// Replicas exchange either operations (``encode(_:_:by:into:)`` and ``apply(_:at:)``) or state
/// (``encodeChunk(_:atMost:into:)`` and ``merge(chunk:_:)``). Both converge under these rules:
///
/// - A field has the value of the write with the highest stamp. Ties in time are broken by replica id, never by value
///   (Shapiro et al., "A comprehensive study of CRDTs", INRIA RR-7506, 2011, specification 8).
/// - A document exists if it was created after it was last removed. Writing a field does not create it.
/// - A *container* (see ``init(containers:)``) instead exists exactly while it has a field. No write is needed to end
///   it, so its end cannot conflict with a concurrent write.
/// - A removal deletes every write stamped up to it, including those in its own put. A delayed write therefore cannot
///   resurrect a document, and a re-created document does not inherit old fields.
/// - A stamp identifies one put. If a stamp is used twice for a field, the change that is applied first wins. The stamp
///   with time 0 and replica 0 is reserved and has no effect.
///
/// Names are compared as UTF-8 bytes, without Unicode normalization. The storage is built to avoid long pauses: hash
/// tables grow one bucket at a time, and names and values live in an arena that is compacted incrementally. A write
/// takes amortized constant time, except that removing a document is linear in the number of its fields.
public struct DocumentMap: Mergeable, Sendable {
    /// The maximum number of changes in one atomic update (put) of a document.
    public static let maximumChanges = 4_096
    /// The maximum length of a document name or field name, in UTF-8 bytes.
    public static let maximumNameBytes = 4_096
    /// The maximum length of a value: 2 MiB.
    public static let maximumValueBytes = 2 << 20

    /// The record of a document that exists, has a tombstone or has fields.
    struct Document: Linked {
        /// XXH64 of the name.
        let hash: UInt64
        /// The sum of the hashes of this document's fields, excluding removed ones. It goes into the hash of the whole
        /// map.
        var sum: UInt64 = 0
        /// The stamp of the last creation, or `.never` if a removal followed it.
        var created = HybridTimestamp.never
        var removed = HybridTimestamp.never
        /// The hybrid clock time before which all writes to its fields are deleted (`Change.expireFields`); 0 for none.
        var floor: UInt64 = 0
        /// The address of the name in the arena, or `noSlot` if this slot is free.
        var text: ByteArena.Place
        var next = noSlot
        /// The ends of the doubly linked list of its fields, in the order in which they were last written here.
        var first = noSlot
        var last = noSlot
        var isQueued = false
        /// The number of its kind in the `UsageTable`.
        let kind: UInt8
        let isContainer: Bool
        /// The number of its fields, excluding removed ones.
        var fieldCount: UInt32 = 0
        /// The writer whose memory quota is charged for this record: the one that last created or removed the document.
        /// Zero for none.
        var owner: UInt32 = 0

        var hasTombstone: Bool { removed != .never || floor > 0 }
        var exists: Bool { isContainer ? fieldCount > 0 : removed < created }
        /// The amount that this document adds to the hash of the whole map, which is a sum over all existing documents.
        ///
        /// A container's creation only names its owner. It is left out, because replicas forget it at different times.
        var contribution: UInt64 { exists ? sum &+ DocumentMap.contribution(hash, isContainer ? .never : created) : 0 }
    }

    /// An LWW register: the last write to one field of one document.
    struct Register: Linked {
        /// XXH64 of the field name, seeded with the hash of the document name.
        let hash: UInt64
        var stamp: HybridTimestamp
        /// The address of the field's name and value in the arena.
        var text: ByteArena.Place
        var next = noSlot
        /// The neighbours in the document's list of fields.
        var following = noSlot
        var previous = noSlot
        /// The writer whose memory quota is charged for this field: the one that last wrote it. Zero for none.
        var owner: UInt32 = 0
        /// Three values in one word: the index of the field's document in the lower 30 bits, then the flags `isRemoved`
        /// and `isQueued`.
        private var packed: UInt32

        init(hash: UInt64, document: UInt32, stamp: HybridTimestamp, previous: UInt32) {
            self.hash = hash
            self.stamp = stamp
            self.previous = previous
            text = 0
            packed = document
        }

        private static let slotMask: UInt32 = 1 << 30 - 1
        /// The index of the document that this field belongs to, or all ones if this record is free.
        var document: UInt32 {
            get { packed & Self.slotMask }
            set { packed = packed & ~Self.slotMask | newValue & Self.slotMask }
        }
        /// Whether this register is a tombstone.
        var isRemoved: Bool {
            get { packed & 1 << 30 != 0 }
            set { packed = newValue ? packed | 1 << 30 : packed & ~(1 << 30) }
        }
        var isQueued: Bool {
            get { packed & 1 << 31 != 0 }
            set { packed = newValue ? packed | 1 << 31 : packed & ~(1 << 31) }
        }
        var isFree: Bool { document == Self.slotMask }
    }

    var documents = LinkedTable<Document>()
    var registers = LinkedTable<Register>()
    var texts = ByteArena()
    var tombstones = TombstoneQueue()
    var usage = UsageTable()
    private var containerPrefixes: [[UInt8]] = []
    /// Converts the hybrid timestamps of fields to wall-clock time when they are read. This is local state, which
    /// merging and comparison ignore.
    package var leads = Leads()
    /// The references to blobs that fields have gained and lost since the caller last emptied this list; nil to record
    /// none. Merging and comparison ignore it.
    package var referenceChanges: [ReferenceChange]?

    /// The number of documents that exist.
    public private(set) var count = 0
    /// The number of tombstones of fields and documents that have not been collected.
    public internal(set) var tombstoneCount = 0
    /// The memory allocated for tables, names and values, in bytes.
    public var byteCount: Int { documents.byteCount + registers.byteCount + texts.byteCount + tombstones.byteCount }

    /// A non-cryptographic hash of the readable state, for comparing replicas cheaply.
    ///
    /// It covers names and stamps but not values, because a stamp identifies its write. It does not depend on the order
    /// of writes, and collecting tombstones does not change it.
    public private(set) var hash: UInt64 = 0

    /// Creates an empty map.
    public init() {}

    /// Creates an empty map in which the documents whose names have one of these prefixes are containers. All replicas
    /// must use the same prefixes.
    public init(containers prefixes: [String]) { containerPrefixes = prefixes.map { Array($0.utf8) } }

    // MARK: - Writing

    /// Returns the index of a document's record, creating the record if necessary. `hash` is the XXH64 of `name`.
    mutating func slot(ofDocument name: RawSpan, _ hash: UInt64) -> UInt32 {
        let known = find(name, hash)
        if known != noSlot { return known }
        let isContainer = name.withUnsafeBytes { name in containerPrefixes.contains { name.starts(with: $0) } }
        let slot = documents.insert(
            Document(hash: hash, text: 0, kind: usage.kind(ofDocument: name), isContainer: isContainer))
        let place = texts.insert(owner: slot | Self.documentOwner, name: name, value: nil)
        documents[slot].text = place
        charge(documents[slot], sign: 1)
        if texts.isCompactionDue { compact() }
        return slot
    }

    /// Creates a document. Returns whether anything changed.
    mutating func create(_ slot: UInt32, at stamp: HybridTimestamp, by owner: UInt32) -> Bool {
        let document = documents[slot]
        guard max(document.created, document.removed) < stamp else { return false }
        documents[slot].created = stamp
        documents[slot].owner = owner
        note(document, documents[slot])
        return true
    }

    /// Removes a document and everything written to it up to the stamp. Returns whether anything changed.
    mutating func remove(_ slot: UInt32, at stamp: HybridTimestamp, by owner: UInt32) -> Bool {
        let document = documents[slot]
        guard document.removed < stamp else { return false }
        documents[slot].removed = stamp
        if document.created <= stamp {
            documents[slot].created = .never
            documents[slot].owner = owner
        }
        deleteFields(of: slot, previously: document, through: stamp)
        return true
    }

    /// Removes the fields that were written before a hybrid clock time. Returns whether anything changed.
    mutating func raiseFloor(_ slot: UInt32, to time: UInt64) -> Bool {
        let document = documents[slot]
        guard document.floor < time else { return false }
        documents[slot].floor = time
        deleteFields(of: slot, previously: document, through: HybridTimestamp(time: time - 1, replica: ReplicaID(.max)))
        return true
    }

    /// Deletes the fields that a document's new tombstone covers. They need no tombstones of their own, because that
    /// one rejects any write so old.
    private mutating func deleteFields(of slot: UInt32, previously document: Document, through stamp: HybridTimestamp) {
        if !document.hasTombstone { tombstoneCount += 1 }
        var field = document.first
        while field != noSlot {
            let register = registers[field]
            if register.stamp <= stamp { forget(field) }
            field = register.following
        }
        note(document, documents[slot])
        if !document.isQueued {
            documents[slot].isQueued = true
            tombstones.insert(TombstoneQueue.Entry(time: stamp.time, slot: slot, isDocument: true))
        }
    }

    /// Writes a field, or a tombstone if `value` is nil. Returns whether anything changed.
    ///
    /// The caller passes the document's hash so that the field lookup does not depend on loading the document record.
    /// Cache misses dominate the cost of a write in a large map, and this lets two of them overlap.
    mutating func write(
        _ slot: UInt32, _ documentHash: UInt64, _ field: RawSpan, _ value: RawSpan?, at stamp: HybridTimestamp,
        by owner: UInt32
    ) -> Bool {
        let hash = XXH64.hash(field, seed: documentHash)
        guard documents[slot].floor <= stamp.time else { return false }
        guard documents[slot].removed < stamp else { return false }
        var at = find(field, hash, in: slot)
        var (delta, hadValue) = (UInt64(0), false)
        if at == noSlot {
            at = add(field, value, hash, to: slot, at: stamp)
        } else {
            let old = registers[at]
            guard old.stamp < stamp else { return false }
            registers[at].stamp = stamp
            moveToEnd(at, of: slot)

            charge(old, sign: -1)
            hadValue = !old.isRemoved
            if old.isRemoved { tombstoneCount -= 1 } else { delta = 0 &- Self.contribution(hash, old.stamp) }
            if !texts.replaceValue(old.text, value) {
                let place = texts.insert(owner: at, name: field, value: value)
                texts.remove(old.text)
                registers[at].text = place
            }
        }
        (registers[at].isRemoved, registers[at].owner) = (value == nil, owner)
        charge(registers[at], sign: 1)
        if value != nil {
            delta &+= Self.contribution(hash, stamp)
        } else {
            tombstoneCount += 1
            if !registers[at].isQueued {
                registers[at].isQueued = true
                tombstones.insert(TombstoneQueue.Entry(time: stamp.time, slot: at, isDocument: false))
            }
        }
        let before = documents[slot]
        documents[slot].sum &+= delta
        documents[slot].fieldCount = before.fieldCount + (value == nil ? 0 : 1) - (hadValue ? 1 : 0)
        if before.exists != documents[slot].exists {
            note(before, documents[slot])
        } else if before.exists {
            self.hash &+= delta
        }
        if texts.isCompactionDue { compact() }
        return true
    }

    private mutating func add(
        _ field: RawSpan, _ value: RawSpan?, _ hash: UInt64, to slot: UInt32, at stamp: HybridTimestamp
    ) -> UInt32 {
        let document = documents[slot]
        let at = registers.insert(
            Register(hash: hash, document: slot, stamp: stamp, previous: document.last))
        let place = texts.insert(owner: at, name: field, value: value)
        registers[at].text = place
        if document.last == noSlot {
            documents[slot].first = at
        } else {
            registers[document.last].following = at
        }
        documents[slot].last = at
        return at
    }

    private mutating func moveToEnd(_ at: UInt32, of slot: UInt32) {
        let (previous, following, last) = (registers[at].previous, registers[at].following, documents[slot].last)
        guard following != noSlot else { return }
        if previous == noSlot { documents[slot].first = following } else { registers[previous].following = following }
        registers[following].previous = previous
        (registers[at].previous, registers[at].following) = (last, noSlot)
        registers[last].following = at
        documents[slot].last = at
    }

    /// Unlinks a register from its document and frees it, without leaving a tombstone.
    mutating func forget(_ at: UInt32) {
        let register = registers[at]
        let slot = register.document
        charge(register, sign: -1)
        if register.isRemoved {
            tombstoneCount -= 1
        } else {
            documents[slot].sum &-= Self.contribution(register.hash, register.stamp)
            documents[slot].fieldCount -= 1
        }
        if register.previous == noSlot {
            documents[slot].first = register.following
        } else {
            registers[register.previous].following = register.following
        }
        if register.following == noSlot {
            documents[slot].last = register.previous
        } else {
            registers[register.following].previous = register.previous
        }
        texts.remove(register.text)
        registers[at].document = noSlot
        registers.remove(at)
    }

    /// Updates `count`, `hash` and `usage` after a document changed from `before` to `after`.
    mutating func note(_ before: Document, _ after: Document) {
        count += (after.exists ? 1 : 0) - (before.exists ? 1 : 0)
        hash &+= after.contribution &- before.contribution
        charge(before, sign: -1)
        charge(after, sign: 1)
    }

    // MARK: - Finding

    /// Each block in the arena is tagged with the index of the record that it belongs to. This bit in the tag means
    /// that the record is a document and not a field. It is free because indices use only 30 bits.
    private static let documentOwner: UInt32 = 1 << 31

    private mutating func compact() {
        texts.compact { owner, place in
            if owner & Self.documentOwner != 0 {
                documents[owner & ~Self.documentOwner].text = place
            } else {
                registers[owner].text = place
            }
        }
    }

    /// Returns the index of a document's record, or `noSlot` if there is none.
    func find(_ name: RawSpan, _ hash: UInt64) -> UInt32 {
        var slot = documents.first(hash)
        while slot != noSlot {
            let document = documents[slot]
            if document.hash == hash, texts.isNamed(document.text, name) { break }
            slot = document.next
        }
        return slot
    }

    /// Returns the index of a field's record, or `noSlot` if the document has no record for that field.
    func find(_ field: RawSpan, _ hash: UInt64, in document: UInt32) -> UInt32 {
        var slot = registers.first(hash)
        while slot != noSlot {
            let register = registers[slot]
            if register.hash == hash, register.document == document, texts.isNamed(register.text, field) { break }
            slot = register.next
        }
        return slot
    }

    /// Returns the amount that one write adds to the hash of the whole map. `key` is the hash of the field's name or,
    /// if the write creates a document, of the document's name.
    static func contribution(_ key: UInt64, _ stamp: HybridTimestamp) -> UInt64 {
        XXH64.avalanche(key ^ XXH64.avalanche(stamp.time ^ stamp.replica.rawValue &* 0x9e37_79b9_7f4a_7c15))
    }
}

extension HybridTimestamp {
    /// A sentinel that sorts before the stamp of every write.
    package static let never = HybridTimestamp(time: 0, replica: ReplicaID(0))
}
