import Gossip

extension Cluster {
    /// Sends a datagram, which the network may drop, delay or duplicate.
    func sendDatagram(from node: Node, to address: Address, _ bytes: [UInt8]) {
        if bytes.count > 1_400 {
            return fail("a datagram has at most 1,400 bytes", "node \(node.index) sent one of \(bytes.count)")
        }
        statistics.add(.datagramsSent)
        wiretap?(bytes, true)
        if let to = machine(at: address) { eavesdrop(from: node.index, to: to, bytes) }
        traffic.datagramBytes += bytes.count
        guard let to = machine(at: address) else { return statistics.add(.datagramsLost) }
        if network.isCut(node.index, to) { return statistics.add(.datagramsCut) }
        if network.happens(network.currentLoss) { return statistics.add(.datagramsLost) }
        var delay = network.delay(node.index, to)
        if let detour = network.detour() {
            statistics.add(.datagramsLate)
            delay += detour
        }
        eventQueue.add(.datagram(from: node.index, to: to, bytes: bytes), at: now + delay)
        if network.happens(network.currentDuplicates) {
            statistics.add(.datagramsTwice)
            let again = now + delay + network.delay(node.index, to)
            eventQueue.add(.datagram(from: node.index, to: to, bytes: bytes), at: again)
        }
    }
}
