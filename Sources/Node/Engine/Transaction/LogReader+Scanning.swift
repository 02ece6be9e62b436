import CRDT
import Gossip
import JSON

extension LogReader {
    /// The newest SEMP events that the caller may see.
    package func newestPage(before: HybridTimestamp?, most: Int) -> EventPage {
        var found = EventPage()
        let slice = engine.meter.slice(steps: EventPage.searchSteps)
        engine.index.descending(before: before, log: engine.cluster.log) { position in
            guard found.positions.count < most else { return false }
            if isReadable(position, for: engine.caller) { found.positions.append(position) }
            if engine.meter.isOver(slice) { found.next = stamp(at: position) }
            return found.next == nil
        }
        return found
    }

    /// Appends a signal as the API shows it. Its pattern and scope are canonical text.
    package func append(
        signal pattern: [UInt8], in scope: [UInt8], _ reading: Signal.Reading, atMs: UInt64, into out: inout [UInt8]
    ) { engine.append(signal: pattern, in: scope, reading, atMs: atMs, into: &out) }

    /// The position of an event in a log; nil if it has not been read yet, or is no longer held.
    package func eventPosition(log: ReplicaID, sequence: UInt64) -> Int? {
        guard let slot = engine.cluster.log.knownSlot(of: log),
            let position = engine.cluster.log.position(slot: slot, sequence: sequence), position < engine.index.end,
            holds(position), engine.index.jsonOffset(at: position) != nil
        else { return nil }
        return position
    }

    /// The first sequence number of a log that is held; nil if the log is unknown or forgotten.
    package func firstHeldSequence(of log: ReplicaID) -> UInt64? {
        engine.cluster.log.knownSlot(of: log).map { engine.cluster.log.floor(of: $0) }
    }

    /// The position of an entry of any kind.
    package func entryPosition(log: ReplicaID, sequence: UInt64) -> Int? {
        engine.cluster.log.knownSlot(of: log).flatMap { engine.cluster.log.position(slot: $0, sequence: sequence) }
    }

    /// Whether the name and stamp of an entry are still known. They outlast its content.
    package func remembersEntry(at position: Int) -> Bool { position >= engine.cluster.log.remembered }

    /// The logs of which this node has read an entry.
    package var nonEmptyLogs: [ReplicaID] {
        (0..<engine.cluster.log.slotCount).filter { engine.cluster.log.head(of: $0) > 0 }
            .map { engine.cluster.log.replica(in: $0) }
    }

    /// The encoded size of the write to a document that has just been made, in bytes.
    package var lastPutBytes: Int { engine.scratch.count }

    /// Increases when logs begin or end.
    package var logChangeCount: Int { engine.cluster.log.logChanges }

    /// `vector`, and also the logs that have ended but are not forgotten.
    package var vectorWithEndedLogs: VersionVector {
        var read = vector
        for entry in engine.cluster.log.everKnown.entries where engine.cluster.log.knownSlot(of: entry.replica) != nil {
            read.advance(entry.replica, to: entry.sequence)
        }
        return read
    }
}
