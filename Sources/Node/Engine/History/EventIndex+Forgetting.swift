import CRDT
import Gossip
import JSON

extension EventIndex {
    /// Frees an id whose earlier copies were purged or erased, so that it can be used again. This covers copies of
    /// which only the id is remembered, and which a purge therefore could not find by their topic.
    mutating func forgetCopies(of key: EventKey, through time: UInt64, log: borrowing ReplicatedLog) {
        for position in time == 0 ? [] : positions(of: key) where log.record(at: position).time <= time {
            delete(position, freesID: true)
        }
    }
}
