extension DocumentMap {
    /// The writes to one document that a reader has seen.
    package struct ReadPosition: Sendable {
        fileprivate var created: HybridTimestamp?
        /// By the hash of the field's name.
        fileprivate var stamps: [UInt64: HybridTimestamp] = [:]
        /// `Document.sum` of these writes.
        fileprivate var sum: UInt64 = 0

        /// The position of a reader that has seen nothing.
        package init() {}
    }

    /// The fields of a document that were written since `position`, sorted by name. Advances `position`.
    ///
    /// The time is proportional to the number of returned fields, whatever the size of the document.
    ///
    /// - Returns: Nil if the document does not exist, was created again, or has lost a field that the reader had seen. The
    ///   reader must then start over with a new position.
    package func fields(of document: String, after position: inout ReadPosition) -> [Field]? {
        guard let slot = existing(document) else { return nil }
        let isFirstRead = position.created == nil
        guard isFirstRead || position.created == documents[slot].created else { return nil }
        position.created = documents[slot].created
        var found: [Field] = []
        var at = documents[slot].last
        while at != noSlot {
            let register = registers[at]
            at = register.previous
            guard !register.isRemoved else { continue }
            let known = position.stamps.updateValue(register.stamp, forKey: register.hash)
            // The list is in the order of the writes, so the reader has seen all earlier fields too.
            if known == register.stamp, !isFirstRead { break }
            position.sum &+= Self.contribution(register.hash, register.stamp)
            if let known { position.sum &-= Self.contribution(register.hash, known) }
            found.append(
                Field(
                    name: String(decoding: bytes(of: register.text), as: UTF8.self),
                    value: texts.value(register.text) { value in value.withUnsafeBytes { Array($0) } },
                    stamp: register.stamp, leads: leads))
        }
        guard isFirstRead || position.sum == documents[slot].sum else { return nil }
        return found.sorted { $0.name.utf8.lexicographicallyPrecedes($1.name.utf8) }
    }
}
