/// Garbage collection of tombstones.
extension DocumentMap {
    /// Deletes the tombstones of fields and documents up to the hybrid clock time `time`, oldest first, and returns
    /// their number.
    ///
    /// `time` must be causally stable: this replica must have applied every write stamped up to it. Collection then
    /// changes neither the readable state nor ``hash``. Afterwards, merge other replicas with a ``Join`` that has
    /// causal contexts, because ``merge(_:)`` can bring deleted data back.
    ///
    /// - Parameters:
    ///   - time: The latest hybrid clock time to collect.
    ///   - limit: The maximum number of tombstones to examine in this call.
    @discardableResult public mutating func collect(through time: UInt64, atMost limit: Int) -> Int {
        var forgotten = 0
        for _ in 0..<max(0, limit) {
            guard let entry = tombstones.first, entry.time <= time else { break }
            tombstones.removeFirst()
            if entry.isDocument ? collectDocument(entry.slot, time) : collectField(entry.slot, time) { forgotten += 1 }
        }
        return forgotten
    }

    /// Returns whether ``collect(through:atMost:)`` has tombstones to examine up to the hybrid clock time `time`.
    public func isCollectionDue(through time: UInt64) -> Bool { tombstones.first.map { $0.time <= time } ?? false }

    /// Returns up to `limit` documents that do not exist but have fields, all written up to the hybrid clock time `time`.
    /// Such fields come from writes that were concurrent with a removal. This scans all documents.
    ///
    /// They cannot be collected like tombstones, because a new creation would show them at some replicas only.
    package func orphans(through time: UInt64, atMost limit: Int) -> [(name: String, lastWrite: HybridTimestamp)] {
        var found: [(name: String, lastWrite: HybridTimestamp)] = []
        for slot in 0..<UInt32(documents.end) where found.count < limit {
            let document = documents[slot]
            guard document.text != noSlot, document.fieldCount > 0, !document.exists else { continue }
            var (at, last) = (document.first, HybridTimestamp.never)
            while at != noSlot { (at, last) = (registers[at].following, max(last, registers[at].stamp)) }
            if last.time <= time { found.append((String(decoding: bytes(of: document.text), as: UTF8.self), last)) }
        }
        return found
    }

    private mutating func collectField(_ at: UInt32, _ time: UInt64) -> Bool {
        let register = registers[at]
        registers[at].isQueued = false
        // The queue entry may be stale, so check that this record is still a tombstone and is old enough. Since it was
        // queued, the record may have been freed, reused, overwritten or removed again.
        guard !register.isFree, register.isRemoved else { return false }
        guard register.stamp.time <= time else {
            registers[at].isQueued = true
            tombstones.insert(TombstoneQueue.Entry(time: register.stamp.time, slot: at, isDocument: false))
            return false
        }
        forget(at)
        freeIfUnknown(register.document)
        return true
    }

    private mutating func collectDocument(_ slot: UInt32, _ time: UInt64) -> Bool {
        let document = documents[slot]
        documents[slot].isQueued = false
        guard document.text != noSlot, document.hasTombstone else { return false }
        let latest = max(document.removed.time, document.floor)
        guard latest <= time else {
            documents[slot].isQueued = true
            tombstones.insert(TombstoneQueue.Entry(time: latest, slot: slot, isDocument: true))
            return false
        }
        // Clear only the document's tombstone. The fields written before the removal are already deleted. Fields
        // written after it must stay, because a write that re-creates the document may still arrive.
        documents[slot].removed = .never
        documents[slot].floor = 0
        tombstoneCount -= 1
        freeIfUnknown(slot)
        return true
    }

    /// Frees a document's record if nothing is left in it: no fields, no tombstone, and no creation that keeps it in
    /// existence.
    mutating func freeIfUnknown(_ slot: UInt32) {
        let document = documents[slot]
        guard document.first == noSlot, document.created == .never || document.isContainer, !document.hasTombstone
        else { return }
        charge(document, sign: -1)
        texts.remove(document.text)
        documents[slot].text = noSlot
        documents.remove(slot)
    }
}
