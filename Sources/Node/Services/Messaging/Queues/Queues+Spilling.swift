import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Backlogs that do not fit in memory (docs/internals/archive.md, "Backlogs").
///
/// Before a node drops pending events from its memory, it adds the field `s/<log>/<sequence>` to the group's document. A
/// coordinator that may lack events up to that entry then reads them in pages (`BacklogPaging`).
extension Queues {
    private static let spilledPrefix = "s/"

    /// Whether a group's events may be kept in the archive alone. A group that drops could fill the disk.
    package func maySpill(_ name: String) -> Bool { groups[name]?.options.whenFull == .refuse }

    package func isSpilled(_ position: Int, in name: String, _ tx: borrowing Transaction) -> Bool {
        let key = tx.events.entryKey(at: position)
        return key.sequence <= groups[name]?.decider.spilled[key.log] ?? 0
    }

    /// Whether this node needs an event in memory, because it is being delivered.
    package func isDelivering(_ position: Int, in name: String, _ tx: borrowing Transaction) -> Bool {
        let key = tx.events.entryKey(at: position)
        return groups[name]?.decider.items[key].map { $0.wasTried && $0.position != nil } == true
            || groups[name]?.consumers.deliveries[key] != nil
    }

    /// Declares a group's entries up to a vector as spilled. It skips a log for which this node lacks some of them, because it
    /// could not read them back.
    package mutating func spill(_ name: String, through last: VersionVector, _ tx: inout Transaction) {
        guard let decider = groups[name]?.decider else { return }
        for entry in last.entries where entry.sequence > decider.spilled[entry.replica] {
            let log = entry.replica
            let ranges = decider.unreached(of: log, after: decider.spilled[log], through: entry.sequence)
            guard tx.retention.hasAll(EntrySet(ranges.map { (log, $0.lowerBound, $0.upperBound) })) else { continue }
            let field = DocumentMap.Change.set(field: "\(Self.spilledPrefix)\(log)/\(entry.sequence)", value: [])
            do throws(NodeError) {
                try tx.put(Self.document(name), Self.removingMarks(of: log, in: name, tx) + [field])
            } catch {
                tx.report(error, while: "moving the backlog of the group \(name) to the disk")
            }
        }
        readGroup(name, &tx)
    }

    /// The entry that a field of a group's document marks as spilled.
    static func spilledEntry(_ parts: [Substring]) -> EntryKey? {
        guard parts.count == 3, parts[0] == "s", let log = ReplicaID(text: parts[1]), let sequence = UInt64(parts[2]),
            VersionVector.sequences.contains(sequence)
        else { return nil }
        return EntryKey(log: log, sequence: sequence)
    }

    private static func removingMarks(of log: ReplicaID, in name: String, _ tx: borrowing Transaction) -> [DocumentMap
        .Change]
    {
        tx.documents.fields(of: document(name), prefix: "\(spilledPrefix)\(log)/").prefix(NodeFields.maximumRemoved).map
        {
            .unset(field: $0.name)
        }
    }

    /// Removes the marks of the logs whose spilled entries are finished. Call it after writing the progress.
    mutating func removeFinishedMarks(_ name: String, _ tx: inout Transaction) {
        guard let decider = groups[name]?.decider else { return }
        for log in decider.spilled.entries.map(\.replica)
        where !decider.dirty.contains(log) && decider.hasSettledSpilled(of: log) {
            _ = try? tx.put(Self.document(name), Self.removingMarks(of: log, in: name, tx))
        }
    }

    /// Tells the archive which events a group still needs.
    func renewHold(of name: String, _ tx: inout Transaction) {
        guard let group = groups[name],
            maySpill(name) && tx.retention.archivedThrough != nil || !group.decider.spilled.entries.isEmpty
        else { return tx.retention.setHold(nil, of: name) }
        var settled = EntrySet()
        for log in Set(
            tx.events.nonEmptyLogs + (group.decider.spilled.entries + group.unchecked.entries).map(\.replica))
        {
            let (progress, first) = (group.decider.joined(log), group.decider.first(of: log))
            if progress.through > 0 { settled.insert(log, 1...progress.through) }
            for range in progress.unreached.dropLast() { settled.remove(log, range) }
            for entry in progress.open { settled.remove(log, entry.sequence...entry.sequence) }
            if first > 1 { settled.insert(log, 1...first - 1) }
        }
        tx.retention.setHold(
            BacklogHold(
                group.filter, settled: settled, spilled: group.decider.spilled, whenFull: group.options.whenFull),
            of: name)
    }
}
