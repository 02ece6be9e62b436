/// Read access. Except where noted, removed documents and fields are not visible.
extension DocumentMap {
    /// A field of a document, with its current value.
    public struct Field: Equatable, Sendable {
        /// The name, which is unique within the document.
        public let name: String
        /// The value. The map does not interpret it.
        public let value: [UInt8]
        /// The stamp of the write that set the value.
        public let stamp: HybridTimestamp
        /// The wall time of the write, in milliseconds since the Unix epoch.
        package let wallMs: UInt64

        package init(name: String, value: [UInt8], stamp: HybridTimestamp, leads: Leads = Leads()) {
            (self.name, self.value, self.stamp, wallMs) = (name, value, stamp, leads.wallMs(of: stamp))
        }

        package init(name: String, value: [UInt8], stamp: HybridTimestamp, wallMs: UInt64) {
            (self.name, self.value, self.stamp, self.wallMs) = (name, value, stamp, wallMs)
        }
    }

    /// Returns whether the document was created after its last removal or, for a container, has a field.
    public func exists(_ document: String) -> Bool { existing(document) != nil }

    /// Returns whether a document that does not exist still has fields, which re-creating it would make visible. This
    /// happens when a node writes to the document before it learns of the removal.
    package func hasOrphanedFields(_ document: String) -> Bool {
        let key = document.utf8
        let slot = find(key.span.bytes, XXH64.hash(key.span.bytes))
        return slot != noSlot && !documents[slot].exists && documents[slot].fieldCount > 0
    }

    /// Returns whether a document was removed, until its tombstone is collected.
    package func hasTombstone(_ document: String) -> Bool {
        let key = document.utf8
        let slot = find(key.span.bytes, XXH64.hash(key.span.bytes))
        return slot != noSlot && documents[slot].hasTombstone
    }

    /// Returns a hash of the document's stamps, which changes whenever the document does. Nil if it does not exist.
    public func version(of document: String) -> UInt64? { existing(document).map { documents[$0].contribution } }

    /// Returns the value of a field, or nil if the document or the field does not exist.
    public func value(of field: String, in document: String) -> [UInt8]? {
        guard let slot = existing(document) else { return nil }
        let key = field.utf8
        let at = find(key.span.bytes, XXH64.hash(key.span.bytes, seed: documents[slot].hash), in: slot)
        guard at != noSlot, !registers[at].isRemoved else { return nil }
        return texts.value(registers[at].text) { value in value.withUnsafeBytes { Array($0) } }
    }

    /// Returns a field with its stamp, or nil if the document or the field does not exist.
    public func field(_ field: String, of document: String) -> Field? {
        guard let slot = existing(document) else { return nil }
        let key = field.utf8
        let at = find(key.span.bytes, XXH64.hash(key.span.bytes, seed: documents[slot].hash), in: slot)
        guard at != noSlot, !registers[at].isRemoved else { return nil }
        return Field(
            name: field, value: texts.value(registers[at].text) { value in value.withUnsafeBytes { Array($0) } },
            stamp: registers[at].stamp, leads: leads)
    }

    /// Returns the fields whose names start with `prefix`, sorted by the UTF-8 bytes of their names. The result is
    /// empty if the document does not exist.
    public func fields(of document: String, prefix: String = "") -> [Field] {
        guard let slot = existing(document) else { return [] }
        return sortedFields(of: slot, prefix: prefix.utf8.span.bytes).map { at in
            let register = registers[at]
            return Field(
                name: texts.name(register.text) { name in name.withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
                },
                value: texts.value(register.text) { value in value.withUnsafeBytes { Array($0) } },
                stamp: register.stamp, leads: leads)
        }
    }

    /// The indices of a document's fields whose names start with `prefix`, sorted by name.
    private func sortedFields(of slot: UInt32, prefix: RawSpan) -> [UInt32] {
        var found: [UInt32] = []
        var at = documents[slot].first
        while at != noSlot {
            let register = registers[at]
            if !register.isRemoved, texts.name(register.text, { $0.starts(with: prefix) }) {
                if found.isEmpty { found.reserveCapacity(16) }
                found.append(at)
            }
            at = register.following
        }
        // Sorting copies the map into its closure several times, even if there is nothing to sort.
        guard found.count > 1 else { return found }
        found.sort { [texts, registers] a, b in
            texts.name(registers[a].text) { left in texts.name(registers[b].text) { right in left.precedes(right) } }
        }
        return found
    }

    /// Returns the first `limit` names of fields that start with `prefix` and follow `start`, by their UTF-8 bytes.
    ///
    /// It visits each field once, and sorts and copies only about `limit` names.
    package func fieldNames(
        of document: String, prefix: String, after start: String?, isAscending: Bool, limit: Int
    ) -> [String] {
        guard let slot = existing(document), limit > 0 else { return [] }
        let (prefix, start) = (Array(prefix.utf8), start.map { Array($0.utf8) })
        func isOrdered(_ a: RawSpan, _ b: RawSpan) -> Bool { isAscending ? a.precedes(b) : b.precedes(a) }
        func precedes(_ a: ByteArena.Place, _ b: ByteArena.Place) -> Bool {
            texts.name(a) { left in texts.name(b) { right in isOrdered(left, right) } }
        }
        var (found, cutoff) = ([ByteArena.Place](), ByteArena.Place?.none)
        // Names often grow with time, so the wanted ones are likely to be at this end of the list.
        var at = isAscending ? documents[slot].first : documents[slot].last
        while at != noSlot {
            let register = registers[at]
            at = isAscending ? register.following : register.previous
            guard !register.isRemoved, has(register.text, prefix: prefix) else { continue }
            if let cutoff, precedes(cutoff, register.text) { continue }
            if let start, !texts.name(register.text, { isOrdered(start.span.bytes, $0) }) { continue }
            found.append(register.text)
            guard found.count / 2 >= limit else { continue }
            found.sort(by: precedes)
            found.removeSubrange(limit...)
            cutoff = found.last
        }
        return found.sorted(by: precedes).prefix(limit).map { String(decoding: bytes(of: $0), as: UTF8.self) }
    }

    /// Returns the number of fields, or 0 if the document does not exist.
    package func fieldCount(of document: String) -> Int {
        existing(document).map { Int(documents[$0].fieldCount) } ?? 0
    }

    /// Returns the last write to a field, even if the document does not exist. Its value is nil if it was a removal.
    package func write(to field: String, of document: String) -> (stamp: HybridTimestamp, value: [UInt8]?)? {
        let name = document.utf8
        let hash = XXH64.hash(name.span.bytes)
        let slot = find(name.span.bytes, hash)
        guard slot != noSlot else { return nil }
        let key = field.utf8
        let at = find(key.span.bytes, XXH64.hash(key.span.bytes, seed: hash), in: slot)
        guard at != noSlot else { return nil }
        let register = registers[at]
        if register.isRemoved { return (register.stamp, nil) }
        return (register.stamp, texts.value(register.text) { value in value.withUnsafeBytes { Array($0) } })
    }

    /// Calls `body` for each field of a document without copying it, sorted by name if `inOrder` is true. Returns the
    /// stamp of the document's creation, or nil if it does not exist.
    @discardableResult
    package func readFields(
        of document: RawSpan, inOrder: Bool = true,
        _ body: (_ name: RawSpan, _ value: RawSpan, _ stamp: HybridTimestamp) -> Void
    ) -> HybridTimestamp? {
        let slot = find(document, XXH64.hash(document))
        guard slot != noSlot, documents[slot].exists else { return nil }
        func visit(_ at: UInt32) {
            let register = registers[at]
            texts.name(register.text) { name in texts.value(register.text) { body(name, $0, register.stamp) } }
        }
        if inOrder {
            for at in sortedFields(of: slot, prefix: RawSpan()) { visit(at) }
        } else {
            var at = documents[slot].first
            while at != noSlot {
                if !registers[at].isRemoved { visit(at) }
                at = registers[at].following
            }
        }
        return documents[slot].created
    }

    /// Calls `body` for the fields that this replica has changed after the last one that `isKnown` accepts, in the
    /// order of the changes. The time is linear in their number. Removed fields are skipped.
    package func readFields(
        of document: String,
        after isKnown: (_ name: RawSpan, _ stamp: HybridTimestamp) -> Bool,
        _ body: (_ name: RawSpan, _ value: RawSpan, _ stamp: HybridTimestamp) -> Void
    ) {
        var (at, changed) = (existing(document).map { documents[$0].last } ?? noSlot, [Register]())
        while at != noSlot {
            let register = registers[at]
            at = register.previous
            guard !register.isRemoved else { continue }
            if texts.name(register.text, { isKnown($0, register.stamp) }) { break }
            changed.append(register)
        }
        for register in changed.reversed() {
            texts.name(register.text) { name in texts.value(register.text) { body(name, $0, register.stamp) } }
        }
    }

    /// Tells a reader whether a document has changed since it has last read it.
    package struct Revision: Equatable, Sendable {
        let created: HybridTimestamp, removed: HybridTimestamp
        /// The hybrid clock time before which its fields have expired; 0 for none.
        package let floor: UInt64
        let sum: UInt64

        /// Whether the document was not created or removed, and its fields did not expire, between two revisions.
        package func continues(_ earlier: Revision?) -> Bool {
            created == earlier?.created && removed == earlier?.removed && floor == earlier?.floor
        }
    }

    /// Nil if the document does not exist.
    package func revision(of document: String) -> Revision? {
        existing(document).map {
            Revision(
                created: documents[$0].created, removed: documents[$0].removed, floor: documents[$0].floor,
                sum: documents[$0].sum)
        }
    }

    /// Returns the UTF-8 names of the documents that start with `prefix`, sorted and with the prefix removed. This
    /// scans all documents.
    public func names(prefix: String) -> [[UInt8]] {
        let start = Array(prefix.utf8)
        var found: [[UInt8]] = []
        for slot in 0..<UInt32(documents.end) {
            let document = documents[slot]
            guard document.text != noSlot, document.exists, has(document.text, prefix: start) else { continue }
            found.append(Array(bytes(of: document.text)[start.count...]))
        }
        return found.sorted { $0.lexicographicallyPrecedes($1) }
    }

    /// Returns the stamp of the document's latest creation, or nil if it does not exist.
    public func created(_ document: String) -> HybridTimestamp? { existing(document).map { documents[$0].created } }

    /// Returns the stamp of the removal that preceded a document's latest creation, until its tombstone is collected.
    package func lastRemoval(of document: String) -> HybridTimestamp? {
        existing(document).flatMap { documents[$0].removed == .never ? nil : documents[$0].removed }
    }

    /// Returns the names of the `limit` most recently created documents that start with `prefix`, newest first. If
    /// `before` is given, only documents created before that stamp are considered. This scans all documents.
    package func newest(_ limit: Int, prefix: String, before: HybridTimestamp? = nil) -> [String] {
        guard limit > 0 else { return [] }
        let limit = min(limit, documents.end)
        let start = Array(prefix.utf8)
        var found: [(created: HybridTimestamp, slot: UInt32)] = []
        var oldest = HybridTimestamp.never
        for slot in 0..<UInt32(documents.end) {
            let document = documents[slot]
            guard document.created > oldest, document.exists, has(document.text, prefix: start) else { continue }
            if let before, document.created >= before { continue }
            found.append((document.created, slot))
            // Keep the top `limit` by sorting and truncating whenever the list has doubled, which amortizes the sort.
            guard found.count >= limit * 2 else { continue }
            found.sort { $0.created > $1.created }
            found.removeSubrange(limit...)
            oldest = found[limit - 1].created
        }
        return found.sorted { $0.created > $1.created }.prefix(limit)
            .map { String(decoding: bytes(of: documents[$0.slot].text), as: UTF8.self) }
    }

    func existing(_ name: String) -> UInt32? {
        let key = name.utf8
        let slot = find(key.span.bytes, XXH64.hash(key.span.bytes))
        return slot != noSlot && documents[slot].exists ? slot : nil
    }

    func has(_ place: ByteArena.Place, prefix: [UInt8]) -> Bool {
        texts.name(place) { name in
            name.byteCount >= prefix.count && name.extracting(0..<prefix.count).isEqual(to: prefix)
        }
    }

    func bytes(of place: ByteArena.Place) -> [UInt8] {
        texts.name(place) { name in name.withUnsafeBytes { Array($0) } }
    }
}
