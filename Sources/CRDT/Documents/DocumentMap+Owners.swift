/// Accounts memory to writers, so that the caller can enforce quotas.
///
/// A put may name an owner. A field is charged to the owner of its last write, and a document's own record to the owner
/// of its last creation or removal. Tombstones are charged until they are collected. Chunks include the owners, so
/// replicas with the same writes compute the same usage.
extension DocumentMap {
    /// A writer to whom memory is charged, identified by a 32-bit hash of its name.
    public struct Owner: Hashable, Sendable {
        /// Never zero, because zero encodes "no owner".
        let rawValue: UInt32

        /// Creates the owner with this name. Names with the same hash share one account.
        public init(name: String) {
            rawValue = max(1, UInt32(truncatingIfNeeded: XXH64.hash(Array(name.utf8).span.bytes)))
        }
    }

    /// The fixed cost of a field or document: its record, its hash buckets and its arena header.
    private static let overheadBytes = 96

    /// Returns the approximate memory in bytes used by the fields, documents and tombstones of `owner`.
    public func byteCount(of owner: Owner) -> Int { usage[owner.rawValue] ?? 0 }

    /// Adds the memory size of a field to the usage of the writer that it is charged to, or subtracts it if `sign` is
    /// -1.
    mutating func account(register at: UInt32, sign: Int) {
        let register = registers[at]
        let valueBytes = register.isRemoved ? 0 : texts.value(register.text) { $0.byteCount }
        charge(
            sign * (Self.overheadBytes + texts.name(register.text) { $0.byteCount } + valueBytes), to: register.owner)
    }

    mutating func assign(document slot: UInt32, to owner: UInt32) {
        let document = documents[slot]
        guard document.owner != owner else { return }
        let bytes = Self.overheadBytes + texts.name(document.text) { $0.byteCount }
        charge(-bytes, to: document.owner)
        charge(bytes, to: owner)
        documents[slot].owner = owner
    }

    private mutating func charge(_ bytes: Int, to owner: UInt32) {
        guard owner != 0 else { return }
        let sum = (usage[owner] ?? 0) + bytes
        usage[owner] = sum == 0 ? nil : sum
    }
}
