/// Garbage collection of tombstones.
extension DocumentMap {
    /// Deletes the tombstones of fields and documents up to the packed time `time`, oldest first, and returns their
    /// number.
    ///
    /// `time` must be causally stable: this replica must have applied every write stamped up to it. Collection then
    /// changes neither the readable state nor ``hash``. Afterwards, merge other replicas with a ``Join`` that has
    /// causal contexts, because ``merge(_:)`` can bring deleted data back.
    ///
    /// - Parameters:
    ///   - time: The latest packed time to collect.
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

    /// Returns whether ``collect(through:atMost:)`` has tombstones to examine up to the packed time `time`.
    public func isCollectionDue(through time: UInt64) -> Bool { tombstones.first.map { $0.time <= time } ?? false }

    private mutating func collectField(_ at: UInt32, _ time: UInt64) -> Bool {
        let register = registers[at]
        registers[at].isQueued = false
        // Since the tombstone was queued, the slot may have been freed, reused, written or removed again.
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
        guard document.text != noSlot, document.removed != .never else { return false }
        guard document.removed.time <= time else {
            documents[slot].isQueued = true
            tombstones.insert(TombstoneQueue.Entry(time: document.removed.time, slot: slot, isDocument: true))
            return false
        }
        // The writes that the tombstone covered are already deleted. Keep any later fields, because the write that
        // re-creates the document may still arrive.
        documents[slot].removed = .never
        tombstoneCount -= 1
        freeIfUnknown(slot)
        return true
    }

    /// Frees a document's slot if it has no fields, no creation and no tombstone.
    mutating func freeIfUnknown(_ slot: UInt32) {
        let document = documents[slot]
        guard document.first == noSlot, document.created == .never, document.removed == .never else { return }
        assign(document: slot, to: 0)
        texts.remove(document.text)
        documents[slot].text = noSlot
        documents.remove(slot)
    }
}
