import CRDT

/// Conversions between log positions and the version vectors that subscribers use as cursors.
extension ReplicatedLog {
    /// This node's version vector just after it applied the entry at `position`.
    package func vector(through position: Int) -> VersionVector {
        guard position + 1 < end else { return vector }
        var vector = VersionVector()
        for slot in logs.indices where logs[slot].isNamed {
            vector.advance(logs[slot].replica, to: head(of: slot, through: position))
        }
        return vector
    }

    /// The version vector at a position, for use as a client's cursor. It also lists recently retired logs, because a
    /// node that has not applied their retirement would otherwise deliver their entries again.
    ///
    /// If a retired log's writer may still be running, the log stays listed for as long as its entries are stored. That
    /// applies if another node retired it, since the writer may be across a partition. It also applies if the log
    /// continued after its retirement, which happens when a node starts from a copy of the writer's disk.
    package func seen(through position: Int) -> VersionVector {
        var seen = vector(through: position)
        for at in retirements.all.indices.reversed() {
            let (log, by) = (retirements.all[at].log, retirements.all[at].by)
            if at < retirements.firstUnstable, head(of: by.replica, through: position) >= by.sequence {
                guard at >= retirements.all.count - Retirements.maximumUnstable else { break }
                let mayBeAlive = node(of: log) != node(of: by.replica) || retirements[log].count > 1
                guard knownSlot(of: log) != nil, mayBeAlive else { continue }
            }
            seen.advance(log, to: head(of: log, through: position))
        }
        // During a snapshot merge, the entry that retires a log can count as applied before that log's entries are
        // appended. A cursor that includes the retirement implies all of the retired log, so the client would skip
        // those entries. Move the cursor back to just before the retirement.
        for retirement in retirements.all.suffix(position + 1 < end ? Retirements.maximumUnstable : 0) {
            let (log, by) = (retirement.log, retirement.by)
            guard seen[by.replica] >= by.sequence else { continue }
            let shown = seen[log] > 0 ? seen[log] : head(of: log, through: position)
            guard shown < min(retirement.last, head(of: log)) else { continue }
            seen.advance(log, to: shown)
            seen.remove(by.replica)
            seen.advance(by.replica, to: by.sequence - 1)
        }
        return seen
    }

    /// Whether an entry has been applied, and is older than all that its log still serves.
    package func isBelowFloor(_ replica: ReplicaID, _ sequence: UInt64) -> Bool {
        knownSlot(of: replica).map { sequence < floor(of: $0) } ?? (sequence <= head(of: replica))
    }

    /// The sequence number of a log's last entry at or before a position.
    package func head(of replica: ReplicaID, through position: Int) -> UInt64 {
        knownSlot(of: replica).map { head(of: $0, through: position) } ?? head(of: replica)
    }

    /// The sequence number of a log's last entry at or before a position.
    private func head(of slot: Int, through position: Int) -> UInt64 {
        let positions = logs[slot].positions
        var (low, high) = (positions.start, positions.end)
        guard low < high, positions[high - 1] > position else { return UInt64(high - 1) }
        // Binary search. If all stored entries come after `position`, the result is the last entry that retention has
        // dropped. The cursors of live events are near the end, where few entries can come after `position`.
        low = max(low, high - (end - position))
        while low < high {
            let middle = (low + high) / 2
            if positions[middle] <= position { low = middle + 1 } else { high = middle }
        }
        return UInt64(low - 1)
    }

    /// How far this node has applied each log that ever existed.
    package var everKnown: VersionVector {
        var known = ended.mapValues(\.sequence)
        for log in logs where log.head > 0 { known[log.replica] = log.head }
        return VersionVector(known)
    }

    /// Converts a client's compact vector to a full one, including the retired logs that it implies.
    ///
    /// A compact vector names logs by id prefix. An ambiguous prefix is ignored, so its logs count as unread: the
    /// client may then get duplicates, but misses nothing.
    package func known(of seen: CompactVector) -> VersionVector {
        let known = everKnown
        var found = VersionVector()
        for entry in seen.entries {
            let logs = known.entries.filter { entry.matches($0.replica) }
            if logs.count == 1 { found.advance(logs[0].replica, to: entry.sequence) }
        }
        return expanded(found)
    }

    /// The position of the first stored entry that the version vector `covered` does not include, or `end` if there is
    /// none. `covered` must also list the ended logs that vectors normally omit (see `expanded`).
    package func firstMissing(from covered: VersionVector) -> Int {
        var first = end
        for (slot, log) in logs.enumerated() where log.replica.rawValue != 0 {
            let next = max(covered[log.replica] + 1, UInt64(log.positions.start))
            if let position = position(slot: slot, sequence: next) { first = min(first, position) }
        }
        return max(first, min(start, end))
    }

    /// A lower bound for the hybrid times of the entries that `covered` does not include; `UInt64.max` if there are none.
    /// `covered` must also list the ended logs that vectors normally omit (see `expanded`).
    package func earliestTime(after covered: VersionVector) -> UInt64 {
        guard ended.allSatisfy({ covered[$0.key] >= $0.value.sequence }) else { return 0 }
        var earliest = UInt64.max
        for (slot, log) in logs.enumerated() where covered[log.replica] < log.head {
            let stored = position(slot: slot, sequence: covered[log.replica] + 1)
            earliest = min(earliest, stored.map { records[$0].time } ?? log.timeline.time(at: covered[log.replica]))
        }
        return earliest
    }

    /// The entries that are known to be older than a hybrid time. A dropped entry is, if a later one of its log is.
    package func entries(before time: UInt64) -> VersionVector {
        var older = ended.filter { $0.value.time < time }.mapValues(\.sequence)
        for (slot, log) in logs.enumerated() where log.head > 0 {
            if log.time < time {
                older[log.replica] = log.head
            } else if case let first = first(of: log.replica, from: time), first > floor(of: slot) {
                older[log.replica] = first - 1
            }
        }
        return VersionVector(older)
    }

    /// The ranges of entries that a reader with the version vector `covered` has missed and that are no longer
    /// available, because they were dropped or lost. `covered` must also list the ended logs that vectors normally omit
    /// (see `expanded`).
    package func gaps(behind covered: VersionVector) -> [(replica: ReplicaID, from: UInt64, to: UInt64)] {
        var gaps: [(replica: ReplicaID, from: UInt64, to: UInt64)] = []
        for log in logs where log.replica.rawValue != 0 {
            let next = covered[log.replica] + 1
            let floor = UInt64(log.positions.start)
            if next < floor { gaps.append((log.replica, next, floor - 1)) }
            for hole in log.holes where hole.upperBound >= max(next, floor) {
                gaps.append((log.replica, max(hole.lowerBound, next, floor), hole.upperBound))
            }
        }
        for (replica, tip) in ended where covered[replica] < tip.sequence {
            gaps.append((replica, covered[replica] + 1, tip.sequence))
        }
        return gaps.sorted { ($0.replica, $0.from) < ($1.replica, $1.from) }
    }

    /// The last entry of each log that this node has applied and cannot send. A peer that lacks one needs a snapshot.
    /// As in a version vector, an ended log is omitted if the other entries imply it.
    var evicted: VersionVector {
        var ends: [ReplicaID: UInt64] = [:]
        for gap in gaps(behind: VersionVector()) { ends[gap.replica] = max(ends[gap.replica] ?? 0, gap.to) }
        // `shortened` would take quadratic time here, because nearly all ended logs are omitted.
        return VersionVector(
            ends.filter { replica, end in
                !retirements[replica].contains { $0.last >= end && ends[$0.by.replica] ?? 0 >= $0.by.sequence }
            })
    }
}
