/// The replicated documents. Each is a map of fields, and each field is a last-writer-wins register.
///
/// - A field shows the write with the highest stamp. Stamps with equal times are ordered by replica, never by value
///   (Shapiro et al., "A comprehensive study of CRDTs", INRIA RR-7506, 2011, specification 8).
/// - A document exists if it was created after it was last removed. Writing a field does not create it.
/// - A removal hides every write stamped up to it, including those of its own put. So a late write does not bring a
///   document back, and a document created again does not inherit old fields.
/// - One stamp names one put. A faulty peer may use one twice, but only in its own log, which every node reads in the
///   same order. So the first change stays at every node. Time zero of replica zero means never.
///
/// Writing to an existing field allocates nothing. Nothing grows at once: the tables are split bucket by bucket, and
/// bytes lie in an arena that is compacted chunk by chunk. Only removing a document takes time with the number of its
/// fields. Names are compared as bytes.
public struct DocumentMap: Mergeable, Sendable {
    /// The most changes in one put.
    public static let maximumChanges = 4_096
    /// The most bytes of a document's or a field's name.
    public static let maximumNameBytes = 4_096
    /// The most bytes of a value, which is more than one log entry can hold.
    public static let maximumValueBytes = 2 << 20

    /// One document, existing or removed.
    struct Document: Linked {
        /// XXH64 of the name.
        let hash: UInt64
        /// What its visible fields add to the map's hash while it exists.
        var sum: UInt64 = 0
        /// When it was last created, if that was after its last removal.
        var created = HybridTimestamp.never
        /// When it was last removed.
        var removed = HybridTimestamp.never
        /// The location of its name; `noSlot` if the slot is free.
        var text: ByteArena.Place
        var next = noSlot
        /// Its fields, in the order in which they were first written here.
        var first = noSlot
        var last = noSlot
        var isQueued = false
        /// The owner of its last creation or removal; zero for none.
        var owner: UInt32 = 0

        var exists: Bool { removed < created }
        /// What the document adds to the map's hash.
        var contribution: UInt64 { exists ? sum &+ DocumentMap.contribution(hash, created) : 0 }
    }

    /// The last write to one field of one document.
    struct Register: Linked {
        /// XXH64 of the field's name, seeded with the hash of the document's.
        let hash: UInt64
        var stamp: HybridTimestamp
        /// The location of the field's name and value.
        var text: ByteArena.Place
        var next = noSlot
        /// The neighbours in the document's list of fields.
        var following = noSlot
        var previous = noSlot
        /// The owner of the last write; zero for none.
        var owner: UInt32 = 0
        /// The document's slot and two flags in one number.
        private var packed: UInt32

        init(hash: UInt64, document: UInt32, stamp: HybridTimestamp, previous: UInt32) {
            self.hash = hash
            self.stamp = stamp
            self.previous = previous
            text = 0
            packed = document
        }

        private static let slotMask: UInt32 = 1 << 30 - 1
        /// The slot of the document; all ones if the register's own slot is free.
        var document: UInt32 {
            get { packed & Self.slotMask }
            set { packed = packed & ~Self.slotMask | newValue & Self.slotMask }
        }
        /// Whether the last write removed the field.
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
    /// The bytes that each owner's writes take.
    var usage: [UInt32: Int] = [:]
    /// The leads of the logs, with which readers convert stamps to wall time. They are no part of the replicated value.
    public var leads = Leads()

    /// The number of documents that exist.
    public private(set) var count = 0
    /// The number of tombstones of fields and documents.
    public internal(set) var tombstoneCount = 0
    /// Memory used for tables and texts, in bytes.
    public var byteCount: Int { documents.byteCount + registers.byteCount + texts.byteCount + tombstones.byteCount }

    /// A hash over everything that can be read, with stamps but without values, because a stamp names one write. It is
    /// equal for the same writes in any order, and removing tombstones does not change it.
    public private(set) var hash: UInt64 = 0

    /// No documents.
    public init() {}

    // MARK: - Writing

    /// The slot of a document whose name has this hash. Creates the slot if there is none.
    mutating func slot(ofDocument name: RawSpan, _ hash: UInt64) -> UInt32 {
        let known = find(name, hash)
        if known != noSlot { return known }
        let slot = documents.insert(Document(hash: hash, text: 0))
        let place = texts.insert(owner: slot | Self.documentOwner, name: name, value: nil)
        documents[slot].text = place
        if texts.isCompactionDue { compact() }
        return slot
    }

    /// Creates a document. Returns whether anything changed.
    mutating func create(_ slot: UInt32, at stamp: HybridTimestamp, by owner: UInt32) -> Bool {
        let document = documents[slot]
        guard max(document.created, document.removed) < stamp else { return false }
        documents[slot].created = stamp
        assign(document: slot, to: owner)
        note(document, documents[slot])
        return true
    }

    /// Removes a document and everything written to it up to the stamp. Returns whether anything changed.
    mutating func remove(_ slot: UInt32, at stamp: HybridTimestamp, by owner: UInt32) -> Bool {
        let document = documents[slot]
        guard document.removed < stamp else { return false }
        if document.removed == .never { tombstoneCount += 1 }
        documents[slot].removed = stamp
        if document.created <= stamp {
            documents[slot].created = .never
            assign(document: slot, to: owner)
        }
        // The hidden writes can be deleted: any write that would bring them back is older than the removal, too.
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
        return true
    }

    /// Writes a field; nil removes it. Returns whether anything changed.
    ///
    /// The caller passes the document's hash, so that the processor can fetch the field from memory while it still
    /// waits for the document. With many documents, these waits are most of the cost of a write.
    mutating func write(
        _ slot: UInt32, _ documentHash: UInt64, _ field: RawSpan, _ value: RawSpan?, at stamp: HybridTimestamp,
        by owner: UInt32
    ) -> Bool {
        let hash = XXH64.hash(field, seed: documentHash)
        guard documents[slot].removed < stamp else { return false }
        var at = find(field, hash, in: slot)
        var delta: UInt64 = 0
        if at == noSlot {
            at = add(field, value, hash, to: slot, at: stamp)
        } else {
            let old = registers[at]
            guard old.stamp < stamp else { return false }
            registers[at].stamp = stamp
            if old.owner != 0 { account(register: at, sign: -1) }
            if old.isRemoved { tombstoneCount -= 1 } else { delta = 0 &- Self.contribution(hash, old.stamp) }
            if !texts.replaceValue(old.text, value) {
                let place = texts.insert(owner: at, name: field, value: value)
                texts.remove(old.text)
                registers[at].text = place
            }
        }
        (registers[at].isRemoved, registers[at].owner) = (value == nil, owner)
        if owner != 0 { account(register: at, sign: 1) }
        if value != nil {
            delta &+= Self.contribution(hash, stamp)
        } else {
            tombstoneCount += 1
            if !registers[at].isQueued {
                registers[at].isQueued = true
                tombstones.insert(TombstoneQueue.Entry(time: stamp.time, slot: at, isDocument: false))
            }
        }
        documents[slot].sum &+= delta
        if documents[slot].exists { self.hash &+= delta }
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

    /// Removes a register from its document.
    mutating func forget(_ at: UInt32) {
        let register = registers[at]
        let slot = register.document
        if register.owner != 0 { account(register: at, sign: -1) }
        if register.isRemoved {
            tombstoneCount -= 1
        } else {
            documents[slot].sum &-= Self.contribution(register.hash, register.stamp)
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

    /// Updates the totals after a document changed from `before` to `after`.
    mutating func note(_ before: Document, _ after: Document) {
        count += (after.exists ? 1 : 0) - (before.exists ? 1 : 0)
        hash &+= after.contribution &- before.contribution
    }

    // MARK: - Finding

    /// Marks owners in the arena that are documents. Slots have only 30 bits.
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

    /// The slot of a document; `noSlot` if there is none.
    func find(_ name: RawSpan, _ hash: UInt64) -> UInt32 {
        var slot = documents.first(hash)
        while slot != noSlot {
            let document = documents[slot]
            if document.hash == hash, texts.isNamed(document.text, name) { break }
            slot = document.next
        }
        return slot
    }

    /// The slot of a document's field; `noSlot` if it was never written.
    func find(_ field: RawSpan, _ hash: UInt64, in document: UInt32) -> UInt32 {
        var slot = registers.first(hash)
        while slot != noSlot {
            let register = registers[slot]
            if register.hash == hash, register.document == document, texts.isNamed(register.text, field) { break }
            slot = register.next
        }
        return slot
    }

    /// What a write adds to the hashes. `key` is the hash of the field, or of the document's name for a creation.
    private static func contribution(_ key: UInt64, _ stamp: HybridTimestamp) -> UInt64 {
        XXH64.avalanche(key ^ XXH64.avalanche(stamp.time ^ stamp.replica.rawValue &* 0x9e37_79b9_7f4a_7c15))
    }
}

extension HybridTimestamp {
    /// Before every write.
    static let never = HybridTimestamp(time: 0, replica: ReplicaID(0))
}
