/// Removes tombstones that no node needs any more.
extension DocumentMap {
    /// Removes the tombstones of fields and documents stamped at or before `time`, a packed time, the oldest first.
    /// Looks at no more than `most`. Returns the number removed.
    ///
    /// Every write stamped up to `time` must have been read here. Nothing that can be read changes, nor does the hash.
    /// Costs nothing while nothing is due.
    @discardableResult public mutating func collect(through time: UInt64, atMost limit: Int) -> Int {
        var forgotten = 0
        for _ in 0..<max(0, limit) {
            guard let entry = tombstones.first, entry.time <= time else { break }
            tombstones.removeFirst()
            if entry.isDocument ? collectDocument(entry.slot, time) : collectField(entry.slot, time) { forgotten += 1 }
        }
        return forgotten
    }

    /// Whether `collect` has any tombstone to look at.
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
        // The writes that the tombstone hid are gone already. Later ones stay, because a creation that is still to
        // arrive may show them.
        documents[slot].removed = .never
        tombstoneCount -= 1
        freeIfUnknown(slot)
        return true
    }

    /// Frees the slot of a document without any data.
    mutating func freeIfUnknown(_ slot: UInt32) {
        let document = documents[slot]
        guard document.first == noSlot, document.created == .never, document.removed == .never else { return }
        assign(document: slot, to: 0)
        texts.remove(document.text)
        documents[slot].text = noSlot
        documents.remove(slot)
    }
}
