/// The references to blobs in the values of fields.
extension DocumentMap {
    /// A field that refers to a blob has been written, or has lost that value. The owner is that of the value.
    package enum ReferenceChange: Equatable, Sendable {
        case added(BlobDigest, by: Owner?, at: HybridTimestamp)
        case removed(BlobDigest, by: Owner?)
    }

    /// Records the references of a field's value as added, or as removed if `sign` is -1.
    mutating func noteReferences(of register: Register, sign: Int) {
        guard referenceChanges != nil, !register.isRemoved else { return }
        for digest in texts.value(register.text, { BlobDigest.references(in: $0) }) {
            let owner = Owner(usage.accounts[Int(register.owner)])
            referenceChanges?.append(
                sign > 0 ? .added(digest, by: owner, at: register.stamp) : .removed(digest, by: owner))
        }
    }

    /// Calls `visit` for each field of one of `owners` that refers to a blob, in no particular order. It includes the
    /// fields of removed documents (`hasOrphanedFields`). This scans all fields, and reads the values of those owners.
    package func forEachField(
        referringTo digest: BlobDigest, of owners: [Owner?],
        _ visit: (_ document: [UInt8], _ field: [UInt8], Owner?) -> Void
    ) {
        var isWanted = [Bool](repeating: false, count: usage.accounts.count)
        for owner in owners {
            if let number = owner.map({ usage.numbers[$0.bytes] }) ?? 0 { isWanted[Int(number)] = true }
        }
        let start = Array(digest.hex.utf8).withUnsafeBytes { $0.loadUnaligned(as: UInt64.self) }
        /// Most values with references have none to this blob, and a search for its first digits is faster than parsing.
        func refers(_ value: RawSpan) -> Bool {
            guard value.byteCount > 64, BlobDigest.mayOccur(in: value) else { return false }
            for at in 0...value.byteCount - 64
            where value.unsafeLoadUnaligned(fromByteOffset: at, as: UInt64.self) == start {
                return BlobDigest.references(in: value).contains(digest)
            }
            return false
        }
        for slot in 0..<UInt32(registers.end) {
            let register = registers[slot]
            guard !register.isFree, !register.isRemoved, isWanted[Int(register.owner)],
                texts.value(register.text, { refers($0) })
            else { continue }
            visit(
                bytes(of: documents[register.document].text), bytes(of: register.text),
                Owner(usage.accounts[Int(register.owner)]))
        }
    }
}
