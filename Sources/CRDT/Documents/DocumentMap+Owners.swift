/// Counts documents and memory by kind and by owner, so that the caller can enforce quotas.
///
/// A put may name an owner. A field is charged to the owner of its last write, and a document's own record to the owner
/// of its last creation or removal. Tombstones are charged until they are collected. Chunks include the owners, so
/// replicas with the same writes compute the same usage.
///
/// A document's *kind* is its name up to the first slash. Names without a slash, and all kinds after the first 255,
/// have the empty kind.
extension DocumentMap {
    /// A writer to whom documents and memory are charged.
    public struct Owner: Hashable, Sendable {
        let bytes: [UInt8]

        /// Creates the owner with this name, which must have 1 to ``DocumentMap/maximumNameBytes`` bytes.
        public init(name: String) { bytes = Array(name.utf8) }

        init?(_ account: UsageTable.Account) {
            guard !account.name.isEmpty else { return nil }
            bytes = account.name
        }

        /// The owner's name. Names are compared as UTF-8 bytes.
        public var name: String { String(decoding: bytes, as: UTF8.self) }
    }

    package struct Usage: Equatable, Sendable {
        /// The number of documents that exist.
        package var count = 0
        /// The memory of documents, fields and tombstones.
        package var bytes = 0

        package init(count: Int = 0, bytes: Int = 0) { (self.count, self.bytes) = (count, bytes) }

        package mutating func add(_ other: Usage) { (count, bytes) = (count + other.count, bytes + other.bytes) }
    }

    /// The fixed cost of a field or document: its record, its hash buckets and its arena header.
    private static let overheadBytes = 96

    /// The approximate memory in bytes of all fields, documents and tombstones. Unlike ``byteCount``, it leaves out
    /// free space that awaits reuse, so every deletion lowers it at once.
    package var usedBytes: Int { usage.bytes }

    /// Returns the approximate memory in bytes used by the fields, documents and tombstones of `owner`.
    public func byteCount(of owner: Owner) -> Int { account(of: owner)?.bytes ?? 0 }

    package func usage(ofKind kind: String) -> Usage { usage.kind(named: kind).map { usage.totals[$0] } ?? Usage() }

    package func usage(ofKind kind: String, by owner: Owner) -> Usage {
        guard let at = usage.kind(named: kind), let kinds = account(of: owner)?.kinds, at < kinds.count else {
            return Usage()
        }
        return kinds[at]
    }

    /// The memory of an owner's removed fields and documents.
    package func tombstoneBytes(of owner: Owner, exceptKinds kinds: [String] = []) -> Int {
        let (bytes, excluded) = (account(of: owner)?.tombstoneBytes ?? [], kinds.map { usage.kind(named: $0) })
        return bytes.indices.reduce(0) { excluded.contains($1) ? $0 : $0 + bytes[$1] }
    }

    /// Calls `visit` for each pair of an owner and a kind that uses anything, in no particular order.
    package func forEachUsage(_ visit: (Owner?, _ kind: String, Usage) -> Void) {
        let kinds = usage.kindNames.map { String(decoding: $0, as: UTF8.self) }
        var unowned = usage.totals
        for account in usage.accounts {
            for (at, used) in account.kinds.enumerated() where used != Usage() {
                visit(Owner(account), kinds[at], used)
                unowned[at].add(Usage(count: -used.count, bytes: -used.bytes))
            }
        }
        for (at, used) in unowned.enumerated() where used != Usage() { visit(nil, kinds[at], used) }
    }

    /// The owner of a document's last creation; nil if that had none, or if the document does not exist.
    package func owner(of document: String) -> Owner? {
        existing(document).flatMap { Owner(usage.accounts[Int(documents[$0].owner)]) }
    }

    /// The owner of a field's last write; nil if that had none, or if the field does not exist.
    package func owner(of field: String, in document: String) -> Owner? {
        guard let slot = existing(document) else { return nil }
        let key = Array(field.utf8)
        let at = find(key.span.bytes, XXH64.hash(key.span.bytes, seed: documents[slot].hash), in: slot)
        return at == noSlot || registers[at].isRemoved ? nil : Owner(usage.accounts[Int(registers[at].owner)])
    }

    /// Like `owner(of:in:)`, but also for a removal.
    package func writer(of field: String, in document: String) -> Owner? {
        let (name, key) = (Array(document.utf8), Array(field.utf8))
        let hash = XXH64.hash(name.span.bytes)
        let slot = find(name.span.bytes, hash)
        let at = slot == noSlot ? noSlot : find(key.span.bytes, XXH64.hash(key.span.bytes, seed: hash), in: slot)
        return at == noSlot ? nil : Owner(usage.accounts[Int(registers[at].owner)])
    }

    /// Counts the fields of a document whose names have a prefix, and those among them that `owner` wrote last. The
    /// time is linear in the number of all its fields.
    package func fieldCounts(of document: String, prefix: String = "", by owner: Owner?) -> (held: Int, total: Int) {
        let (number, prefix) = (owner.map { usage.numbers[$0.bytes] } ?? 0, Array(prefix.utf8))
        var (at, held, total) = (existing(document).map { documents[$0].first } ?? noSlot, 0, 0)
        while at != noSlot {
            let register = registers[at]
            if !register.isRemoved, prefix.isEmpty || has(register.text, prefix: prefix) {
                total += 1
                if register.owner == number { held += 1 }
            }
            at = register.following
        }
        return (held, total)
    }

    private func account(of owner: Owner) -> UsageTable.Account? {
        usage.numbers[owner.bytes].map { usage.accounts[Int($0)] }
    }

    /// Charges a field to its owner, or releases it if `sign` is -1.
    mutating func charge(_ register: Register, sign: Int) {
        noteReferences(of: register, sign: sign)
        let valueBytes = register.isRemoved ? 0 : texts.value(register.text) { $0.byteCount }
        let bytes = Self.overheadBytes + texts.name(register.text) { $0.byteCount } + valueBytes
        usage.charge(
            Usage(bytes: sign * bytes), kind: documents[register.document].kind, owner: register.owner,
            isTombstone: register.isRemoved)
    }

    /// Charges a document's own record to its owner, or releases it if `sign` is -1.
    mutating func charge(_ document: Document, sign: Int) {
        let bytes = Self.overheadBytes + texts.name(document.text) { $0.byteCount }
        let amount = Usage(count: document.exists ? sign : 0, bytes: sign * bytes)
        usage.charge(amount, kind: document.kind, owner: document.owner, isTombstone: !document.exists)
    }
}
