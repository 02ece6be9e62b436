/// Encodes and applies puts. A *put* is an atomic list of changes to one document, in this format:
///
/// | part or tag | contents |
/// |---|---|
/// | document | varint length and UTF-8 |
/// | changes | varint count, then each: |
/// | 0 | create the document |
/// | 1 | remove the document |
/// | 2 | set a field: its name as varint length and UTF-8, the value as varint length and bytes |
/// | 3 | remove a field: its name |
/// | 4 | expire a write: its field's name, and 8 bytes each of its stamp's time and replica |
/// | 5 | expire the document: 8 bytes each of a stamp's time and replica |
/// | 6 | expire all earlier fields: 8 bytes of a hybrid clock time |
/// | owner | varint length and UTF-8, if the put has one |
extension DocumentMap {
    /// One change to a document. A list of changes that is applied under one stamp is called a *put*.
    public enum Change: Equatable, Sendable {
        /// Creates the document. Its fields are readable only while it exists.
        case create
        /// Removes the document and all fields written up to this stamp.
        case remove
        /// Sets a field to a value. This does not create the document.
        case set(field: String, value: [UInt8])
        /// Removes a field, leaving a tombstone.
        case unset(field: String)
        /// Removes a field as if the removal had come right after the write stamped `written`. Any later write
        /// survives, even one that the remover has not seen, so an expiry timer cannot delete a renewed value.
        case expire(field: String, written: HybridTimestamp)
        /// Removes the document as if the removal had come right after the write stamped `written`. A later `create`
        /// survives with its fields, even one that the remover has not seen.
        case expireDocument(written: HybridTimestamp)
        /// Removes all fields that were written before a hybrid clock time, or before this put if that is earlier. The
        /// document and its creation stay, and one tombstone serves for all the fields.
        case expireFields(before: UInt64)
    }

    /// Encodes a put: a list of changes to one document that is applied atomically. Pass the result to ``apply(_:at:)``
    /// on every replica, including the local one.
    ///
    /// - Precondition: There are at most ``maximumChanges`` changes. Names and values must be within
    ///   ``maximumNameBytes`` and ``maximumValueBytes``, or `apply` rejects the put.
    public static func encode(_ document: String, _ changes: [Change], by owner: Owner? = nil, into out: inout [UInt8])
    {
        precondition(changes.count <= maximumChanges, "a put with \(changes.count) changes would be rejected by peers")
        out.append(text: document)
        out.append(varint: UInt64(changes.count))
        for change in changes {
            switch change {
            case .create: out.append(0)
            case .remove: out.append(1)
            case .set(let field, let value):
                out.append(2)
                out.append(text: field)
                out.append(varint: UInt64(value.count))
                out.append(contentsOf: value)
            case .unset(let field):
                out.append(3)
                out.append(text: field)
            case .expire(let field, let written):
                out.append(4)
                out.append(text: field)
                out.append(littleEndian: written.time)
                out.append(replica: written.replica)
            case .expireDocument(let written):
                out.append(5)
                out.append(littleEndian: written.time)
                out.append(replica: written.replica)
            case .expireFields(let time):
                out.append(6)
                out.append(littleEndian: time)
            }
        }
        if let owner { out.append(text: owner.name) }
    }

    /// Decodes a list of changes to one document without applying it. The writer that is charged for the memory is not
    /// returned.
    ///
    /// - Throws: ``DecodeError`` if the name or a change is malformed.
    public static func decode(_ put: RawSpan) throws(DecodeError) -> (document: String, changes: [Change]) {
        var cursor = ByteCursor(put)
        let document = try cursor.text(put, limit: maximumNameBytes)
        var changes: [Change] = []
        for _ in 0..<(try cursor.count(put, limit: maximumChanges)) {
            func text(_ range: Range<Int>) -> String {
                put.extracting(range).withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
            }
            switch try RawChange(&cursor, put) {
            case .create: changes.append(.create)
            case .remove: changes.append(.remove)
            case .set(let field, let value):
                let bytes = put.extracting(value).withUnsafeBytes { Array($0) }
                changes.append(.set(field: text(field), value: bytes))
            case .unset(let field): changes.append(.unset(field: text(field)))
            case .expire(let field, let written): changes.append(.expire(field: text(field), written: written))
            case .expireDocument(let written): changes.append(.expireDocument(written: written))
            case .expireFields(let time): changes.append(.expireFields(before: time))
            }
        }
        return (document, changes)
    }

    /// The writer that is charged for the memory of a put; nil if it names none or is malformed.
    package static func owner(ofPut put: RawSpan) -> Owner? {
        var cursor = ByteCursor(put)
        do throws(DecodeError) {
            _ = try name(&cursor, put)
            for _ in 0..<(try cursor.count(put, limit: maximumChanges)) { _ = try RawChange(&cursor, put) }
            return Owner(name: try cursor.text(put, limit: maximumNameBytes))
        } catch { return nil }
    }

    /// Applies a put: an atomic list of changes to one document, as encoded by ``encode(_:_:by:into:)``.
    ///
    /// Puts commute and are idempotent, so they can be delivered in any order and more than once. Each put needs a
    /// unique stamp, which must be the same on every replica.
    ///
    /// - Throws: ``DecodeError`` if the put is malformed. The map is then unchanged.
    public mutating func apply(_ put: RawSpan, at stamp: HybridTimestamp) throws(DecodeError) {
        var cursor = ByteCursor(put)
        let name = try Self.name(&cursor, put)
        let count = try cursor.count(put, limit: Self.maximumChanges)
        let start = cursor
        var change = RawChange.create
        for _ in 0..<count { change = try RawChange(&cursor, put) }
        let ownerName = cursor.remaining > 0 ? try Self.name(&cursor, put) : nil
        guard cursor.remaining == 0, ownerName?.isEmpty != true else { throw .badValue(field: "end of the put") }
        guard count > 0, .never < stamp else { return }
        let owner = usage.open(put.extracting(ownerName ?? 0..<0))
        let hash = XXH64.hash(put.extracting(name))
        let slot = slot(ofDocument: put.extracting(name), hash)
        guard count > 1 else { return apply(change, put, to: slot, hash, at: stamp, by: owner) }
        cursor = start
        for _ in 0..<count { apply(try RawChange(&cursor, put), put, to: slot, hash, at: stamp, by: owner) }
    }

    private mutating func apply(
        _ change: RawChange, _ put: RawSpan, to slot: UInt32, _ hash: UInt64, at stamp: HybridTimestamp,
        by owner: UInt32
    ) {
        switch change {
        case .create: _ = create(slot, at: stamp, by: owner)
        case .remove: _ = remove(slot, at: stamp, by: owner)
        case .set(let field, let value):
            _ = write(slot, hash, put.extracting(field), put.extracting(value), at: stamp, by: owner)
        case .unset(let field): _ = write(slot, hash, put.extracting(field), nil, at: stamp, by: owner)
        case .expire(let field, let written):
            _ = write(slot, hash, put.extracting(field), nil, at: Self.expiry(of: written, by: stamp), by: owner)
        case .expireDocument(let written): _ = remove(slot, at: Self.expiry(of: written, by: stamp), by: owner)
        case .expireFields(let time): _ = raiseFloor(slot, to: min(time, stamp.time))
        }
    }

    /// The stamp of an expiry's tombstone: right after the expired write, but not after the put that expires it.
    private static func expiry(of written: HybridTimestamp, by put: HybridTimestamp) -> HybridTimestamp {
        let next = HybridTimestamp(time: written.time, replica: ReplicaID(written.replica.rawValue &+ 1))
        return min(max(next, written), put)
    }

    /// A `Change` that refers to ranges of the encoded put instead of copying them.
    private enum RawChange {
        case create, remove
        case set(field: Range<Int>, value: Range<Int>)
        case unset(field: Range<Int>)
        case expire(field: Range<Int>, written: HybridTimestamp)
        case expireDocument(written: HybridTimestamp)
        case expireFields(before: UInt64)

        @inline(__always) init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
            switch try cursor.u8(bytes) {
            case 0: self = .create
            case 1: self = .remove
            case 2:
                let field = try DocumentMap.name(&cursor, bytes)
                self = .set(field: field, value: try cursor.block(bytes, limit: maximumValueBytes))
            case 3: self = .unset(field: try DocumentMap.name(&cursor, bytes))
            case 4:
                let field = try DocumentMap.name(&cursor, bytes)
                self = .expire(field: field, written: try DocumentMap.expiredStamp(&cursor, bytes))
            case 5: self = .expireDocument(written: try DocumentMap.expiredStamp(&cursor, bytes))
            case 6: self = .expireFields(before: try DocumentMap.floor(&cursor, bytes))
            default: throw .badValue(field: "change")
            }
        }
    }

    /// Reads the stamp of the write that an expiry names.
    private static func expiredStamp(
        _ cursor: inout ByteCursor, _ bytes: RawSpan
    ) throws(DecodeError) -> HybridTimestamp {
        let written = HybridTimestamp(time: try cursor.u64(bytes), replica: try cursor.replica(bytes))
        guard written > .never else { throw .badValue(field: "stamp") }
        return written
    }

    /// Reads the time before which a document's fields have expired.
    static func floor(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> UInt64 {
        let time = try cursor.u64(bytes)
        guard time > 0 else { throw .badValue(field: "time") }
        return time
    }

    /// Reads a name and returns its range. Throws if it is too long or not valid UTF-8.
    @inline(__always)
    static func name(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> Range<Int> {
        let range = try cursor.block(bytes, limit: maximumNameBytes)
        guard isText(bytes.extracting(range)) else { throw .badValue(field: "name") }
        return range
    }

    /// Validates UTF-8, with a fast path that checks eight ASCII bytes at a time.
    @inline(__always) private static func isText(_ bytes: RawSpan) -> Bool {
        bytes.withUnsafeBytes { bytes in
            var seen: UInt64 = 0
            var at = 0
            while at <= bytes.count - 8 {
                seen |= bytes.loadUnaligned(fromByteOffset: at, as: UInt64.self)
                at += 8
            }
            while at < bytes.count {
                seen |= UInt64(bytes[at])
                at += 1
            }
            return seen & 0x8080_8080_8080_8080 == 0 || String(validating: bytes, as: UTF8.self) != nil
        }
    }
}
