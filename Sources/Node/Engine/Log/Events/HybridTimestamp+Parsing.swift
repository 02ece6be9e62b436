import CRDT
import Gossip
import JSON

extension HybridTimestamp {
    /// Parses a stamp or an ISO 8601 time. A time yields the first stamp of that millisecond.
    package init?(stampOrTime text: String, _ leads: Leads) {
        if let stamp = HybridTimestamp(text: text) {
            self = stamp
        } else if let milliseconds = ISOTime.milliseconds(text) {
            self.init(milliseconds: leads.stampMs(atWallMs: milliseconds), replica: ReplicaID(0))
        } else {
            return nil
        }
    }
}
