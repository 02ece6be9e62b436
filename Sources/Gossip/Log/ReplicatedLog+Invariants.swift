import CRDT

extension ReplicatedLog {
    /// Traps if the slots, the records, the vector and the digest contradict each other (`Cluster.checkInvariants`).
    func checkInvariants() {
        precondition(remembered <= start && start <= end, "remembered \(remembered), start \(start), end \(end)")
        precondition(
            heldEntries >= 0 && heldEntries <= end - start && (heldEntries == 0) == (heldBytes == 0),
            "\(heldEntries) entries with \(heldBytes) bytes are held at positions \(start)..<\(end)")
        precondition(logs[mine].replica == me, "slot \(mine) holds \(logs[mine].replica), not the own log \(me)")
        precondition(!isChanged[mine], "the own log \(me) depends on itself")
        var (used, named, flagged, recordCount, shares) = (0, 0, 0, 0, UInt64(0))
        for slot in logs.indices {
            recordCount += logs[slot].records
            shares &+= logs[slot].share
            if isChanged[slot] { flagged += 1 }
            // Skip unused elements of `logs`. They have the id 0, but so may a log from a hostile peer, so check
            // `slots` too.
            guard logs[slot].replica.rawValue != 0 || slots[logs[slot].replica] == slot else { continue }
            used += 1
            if vector[logs[slot].replica] > 0 { named += 1 }
            checkInvariants(of: slot)
        }
        precondition(
            used == slots.count && used + freeSlots.count == logs.count,
            "\(used) of \(logs.count) slots are used, \(slots.count) are indexed, \(freeSlots.count) are free")
        precondition(
            named == vector.entries.count, "the vector names \(vector.entries.count) logs, \(named) with a slot")
        precondition(flagged == changed.count, "\(flagged) logs are flagged as changed, \(changed.count) are listed")
        precondition(
            recordCount == records.count + keptCount,
            "the logs count \(recordCount) of \(records.count) records and \(keptCount) kept entries")
        precondition(shares == digest, "the digest is \(digest), the shares add up to \(shares)")
        for replica in covered.keys { precondition(slots[replica] != nil, "\(replica) has history, but no slot") }
    }

    private func checkInvariants(of slot: Int) {
        let (replica, floor, head) = (logs[slot].replica, floor(of: slot), logs[slot].head)
        precondition(slots[replica] == slot, "\(replica) is in slot \(slot), but indexed at \(slots[replica] ?? -1)")
        precondition(ended[replica] == nil, "\(replica) is in slot \(slot) and among the logs without a slot")
        precondition(floor >= 1 && floor <= head + 1, "\(replica) has floor \(floor) and head \(head)")
        precondition(
            logs[slot].marks.end == Int(head / Self.markEvery) + 1,
            "the hash marks of \(replica) end at \(logs[slot].marks.end), its head is \(head)")
        let lastHole = logs[slot].holes.last?.upperBound ?? 0
        precondition(lastHole <= head, "\(replica) has a hole at \(lastHole), after its head \(head)")
        // An ended log that was removed from `logs` and added again may be missing from the vector until its next entry
        // arrives.
        let listed = vector[replica]
        precondition(
            listed == (logs[slot].isNamed ? head : 0) || listed == 0 && floor > head,
            "the vector has \(listed) for \(replica), with head \(head), retired at \(logs[slot].retiredAt)")
        guard floor <= head else { return }
        checkPosition(of: floor, in: slot)
        checkPosition(of: head, in: slot)
    }

    private func checkPosition(of sequence: UInt64, in slot: Int) {
        let position = logs[slot].positions[Int(sequence)]
        precondition(
            position >= start && position < end,
            "entry \(sequence) of slot \(slot) is at position \(position), outside \(start)..<\(end)")
        let record = records[position]
        precondition(
            Int(record.slot) == slot && record.sequence == sequence && record.length > 0,
            "position \(position) should hold entry \(sequence) of slot \(slot), but has \(record)")
    }
}
