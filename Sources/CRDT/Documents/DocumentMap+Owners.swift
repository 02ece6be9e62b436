/// Counts the memory that each writer's data takes, so that a caller of the map can enforce quotas.
///
/// A put may name an owner. A field belongs to the owner of its last write, and a document's own record to the owner of
/// its last creation or removal. Tombstones count until they are collected. Owners travel in chunks, so replicas with
/// the same writes count the same bytes.
extension DocumentMap {
    /// A writer, identified by 32 bits of the hash of its name.
    public struct Owner: Hashable, Sendable {
        /// Not zero: zero encodes a missing owner.
        let rawValue: UInt32

        /// The owner with this name.
        public init(name: String) {
            rawValue = max(1, UInt32(truncatingIfNeeded: XXH64.hash(Array(name.utf8).span.bytes)))
        }
    }

    /// The bytes of a field or a document besides its name and value: its record, its bucket and its header in the arena.
    private static let overheadBytes = 96

    /// The bytes that an owner's fields, documents and tombstones take.
    public func byteCount(of owner: Owner) -> Int { usage[owner.rawValue] ?? 0 }

    /// Adds a register to its owner's usage, or with a `sign` of -1 subtracts it.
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
