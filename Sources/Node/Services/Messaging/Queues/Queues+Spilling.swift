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
    /// Declares a group's entries up to a vector as spilled. It skips a log for which this node lacks some of them, because it
    /// could not read them back.
    package mutating func spill(_ name: String, through last: VersionVector, _ tx: inout Transaction) {
        guard let decider = table.groups[name]?.decider else { return }
        for entry in last.entries where entry.sequence > decider.spilled[entry.replica] {
            let log = entry.replica
            let ranges = decider.unreached(of: log, after: decider.spilled[log], through: entry.sequence)
            guard tx.retention.hasAll(EntrySet(ranges.map { (log, $0.lowerBound, $0.upperBound) })) else { continue }
            let field = DocumentMap.Change.set(field: "\(GroupTable.spilledPrefix)\(log)/\(entry.sequence)", value: [])
            do throws(NodeError) {
                try tx.put(GroupTable.document(name), GroupTable.removingMarks(of: log, in: name, tx) + [field])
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
}
