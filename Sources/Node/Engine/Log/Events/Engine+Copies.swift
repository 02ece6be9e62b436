import CRDT
import Gossip

extension Engine {
    /// The duplicates of an event: copies of the same id that other nodes accepted within ten minutes.
    func copies(of position: Int) -> [Int] {
        guard let id = index.id(at: position) else { return [] }
        let copies = index.positions(of: id)
        guard copies.count > 1 else { return [] }
        let time = cluster.log.stamp(at: position).milliseconds
        return copies.filter { copy in
            guard copy != position, copy >= cluster.log.remembered else { return false }
            let other = cluster.log.stamp(at: copy).milliseconds
            return max(time, other) - min(time, other) <= EventIndex.sameEventMs
        }
    }
}
