/// Encodes a map as a sequence of chunks, and merges whole maps. A chunk is a list of items, each starting with a tag
/// byte:
///
/// | tag | contents |
/// |---|---|
/// | 0 | a document: its name as varint length and UTF-8, when it was last created and last removed, 16 bytes each |
/// | 1 | a field of that document: its name, stamp, and value as varint length and bytes |
/// | 2 | a removed field of that document: its name and stamp |
/// | 3 | the owner of the following items: its name, which is empty for none, as at the start of a chunk |
/// | 4 | the hybrid clock time before which that document's fields have expired, 8 bytes |
///
/// A stamp is 8 bytes of hybrid clock time followed by 8 bytes of replica id. All zeros means "never".
extension DocumentMap {
    /// The position of ``DocumentMap/encodeChunk(_:atMost:into:)`` in a map.
    ///
    /// The map must not change during a walk, so encode a copy if writes continue. Copies are cheap because storage is
    /// copy-on-write.
    public struct Walk: Sendable {
        /// The slot of the next document.
        fileprivate var slot: UInt32 = 0
        /// The slot of the next field to encode in the current document, or nil to start at its first field.
        fileprivate var field: UInt32?
        /// The owner of the current chunk's last item.
        fileprivate var owner: UInt32 = 0

        /// Creates a walk that starts at the first document.
        public init() {}
    }

    /// The maximum number of document records that one call of `encodeChunk` examines. Free records produce no output,
    /// so the byte limit alone would not limit the time of a call.
    private static let documentsPerChunk = 16_384

    /// Appends the next chunk of this map's state, including tombstones, and returns whether more chunks follow.
    ///
    /// A chunk has at most `limit` bytes, unless a single field with its document header is larger. A chunk can be
    /// empty even if more follow. Decode the chunks with ``merge(chunk:_:)``.
    public func encodeChunk(_ walk: inout Walk, atMost limit: Int, into out: inout [UInt8]) -> Bool {
        let start = out.count
        walk.owner = 0
        for _ in 0..<Self.documentsPerChunk {
            guard Int(walk.slot) < documents.end else { return false }
            let document = documents[walk.slot]
            if document.text != noSlot {
                guard encode(document, &walk, start: start, atMost: limit, into: &out) else { return true }
            }
            walk.slot += 1
            walk.field = nil
        }
        return Int(walk.slot) < documents.end
    }

    /// Appends as much of a document as fits, and returns whether that was all of it. The first field of a chunk is
    /// appended regardless of `limit`, so that the walk always makes progress.
    private func encode(
        _ document: Document, _ walk: inout Walk, start: Int, atMost limit: Int, into out: inout [UInt8]
    ) -> Bool {
        var at = walk.field ?? document.first
        let head = out.count
        append(owner: document.owner, &walk, into: &out)
        out.append(0)
        append(nameOf: document.text, into: &out)
        out.append(document.created)
        out.append(document.removed)
        if document.floor > 0 {
            out.append(4)
            out.append(littleEndian: document.floor)
        }
        if at == noSlot, out.count - start > limit, head > start {
            out.removeSubrange(head...)
            return false
        }
        var hasField = false
        while at != noSlot {
            let register = registers[at]
            let before = out.count
            append(owner: register.owner, &walk, into: &out)
            append(register, into: &out)
            if out.count - start > limit, hasField || head > start {
                out.removeSubrange((hasField ? before : head)...)
                return false
            }
            hasField = true
            at = register.following
            walk.field = at
        }
        return true
    }

    private func append(owner: UInt32, _ walk: inout Walk, into out: inout [UInt8]) {
        guard owner != walk.owner else { return }
        walk.owner = owner
        let name = usage.accounts[Int(owner)].name
        out.append(3)
        out.append(varint: UInt64(name.count))
        out += name
    }

    private func append(_ register: Register, into out: inout [UInt8]) {
        out.append(register.isRemoved ? 2 : 1)
        append(nameOf: register.text, into: &out)
        out.append(register.stamp)
        guard !register.isRemoved else { return }
        texts.value(register.text) { value in
            out.append(varint: UInt64(value.byteCount))
            out.append(copying: value)
        }
    }

    private func append(nameOf place: ByteArena.Place, into out: inout [UInt8]) {
        texts.name(place) { name in
            out.append(varint: UInt64(name.byteCount))
            out.append(copying: name)
        }
    }

    // MARK: - Decoding

    /// Validates a chunk without merging it.
    package static func check(chunk bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard cursor.remaining > 0 else { return }
        var first = try Item(&cursor, bytes)
        if case .owner = first { first = try Item(&cursor, bytes) }
        guard case .document = first else { throw .badValue(field: "first item of a chunk") }
        while cursor.remaining > 0 { _ = try Item(&cursor, bytes) }
    }

    /// A decoded item of a chunk. Ranges point into the chunk.
    enum Item {
        case document(Range<Int>, created: HybridTimestamp, removed: HybridTimestamp)
        case field(Range<Int>, stamp: HybridTimestamp, value: Range<Int>?)
        case owner(Range<Int>)
        case floor(UInt64)

        init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
            let kind = try cursor.u8(bytes)
            if kind == 4 {
                self = .floor(try DocumentMap.floor(&cursor, bytes))
                return
            }
            guard kind <= 3 else { throw .badValue(field: "item of a chunk") }
            let name = try DocumentMap.name(&cursor, bytes)
            switch kind {
            case 0: self = .document(name, created: try cursor.stamp(bytes), removed: try cursor.stamp(bytes))
            case 1:
                let stamp = try cursor.stamp(bytes)
                self = .field(name, stamp: stamp, value: try cursor.block(bytes, limit: maximumValueBytes))
            case 2: self = .field(name, stamp: try cursor.stamp(bytes), value: nil)
            default: self = .owner(name)
            }
        }
    }

    // MARK: - Merging

    /// Adds all writes of `other` to this map, and returns whether anything changed.
    ///
    /// This is a correct join only if neither map has collected tombstones. Otherwise use a ``Join`` with causal
    /// contexts.
    @discardableResult public mutating func merge(_ other: borrowing DocumentMap) -> Bool {
        var changed = false
        for theirs in 0..<UInt32(other.documents.end) {
            let document = other.documents[theirs]
            guard document.text != noSlot else { continue }
            let slot = other.texts.name(document.text) { self.slot(ofDocument: $0, document.hash) }
            let creator = usage.open(other.usage.accounts[Int(document.owner)].name)
            if create(slot, at: document.created, by: creator) { changed = true }
            if remove(slot, at: document.removed, by: creator) { changed = true }
            if raiseFloor(slot, to: document.floor) { changed = true }
            var at = document.first
            while at != noSlot {
                let register = other.registers[at]
                let writer = usage.open(other.usage.accounts[Int(register.owner)].name)
                let didChange = other.texts.name(register.text) { name in
                    other.texts.value(register.text) { value in
                        write(
                            slot, document.hash, name, register.isRemoved ? nil : value, at: register.stamp,
                            by: writer)
                    }
                }
                if didChange { changed = true }
                at = register.following
            }
        }
        return changed
    }

    /// Returns whether both maps store the same writes, including tombstones.
    public static func == (a: DocumentMap, b: DocumentMap) -> Bool {
        guard a.documents.count == b.documents.count, a.registers.count == b.registers.count, a.hash == b.hash else {
            return false
        }
        return (0..<UInt32(a.documents.end)).allSatisfy { a.documents[$0].text == noSlot || a.isSame($0, in: b) }
    }

    /// Returns whether `other` stores the same writes for the document in `slot`.
    private func isSame(_ slot: UInt32, in other: DocumentMap) -> Bool {
        let mine = documents[slot]
        let theirs = texts.name(mine.text) { other.find($0, mine.hash) }
        guard theirs != noSlot, other.documents[theirs].created == mine.created,
            other.documents[theirs].removed == mine.removed, other.documents[theirs].floor == mine.floor
        else { return false }
        var at = mine.first
        while at != noSlot {
            let register = registers[at]
            let found = texts.name(register.text) { other.find($0, register.hash, in: theirs) }
            guard found != noSlot, other.registers[found].stamp == register.stamp,
                other.registers[found].isRemoved == register.isRemoved
            else { return false }
            let isEqual = texts.value(register.text) { mine in
                other.texts.value(other.registers[found].text) { theirs in
                    theirs.isEqual(to: mine.withUnsafeBytes { Array($0) })
                }
            }
            guard isEqual else { return false }
            at = register.following
        }
        return true
    }
}

extension ByteCursor {
    /// Reads a stamp: 8 bytes of hybrid clock time, 8 of replica.
    fileprivate mutating func stamp(_ bytes: RawSpan) throws(DecodeError) -> HybridTimestamp {
        let time = try u64(bytes)
        return HybridTimestamp(time: time, replica: try replica(bytes))
    }
}

extension [UInt8] {
    fileprivate mutating func append(_ stamp: HybridTimestamp) {
        append(littleEndian: stamp.time)
        append(replica: stamp.replica)
    }
}
