import Engine
import Gossip
import NodeCore
import Transport

/// Collects the server's measurements for `/health` and `/metrics`. Durations are measured continuously; counts are
/// read from the sockets for each response.
final class Meters {
    private let loop: EventLoop
    private let links: Links
    private var turns = Histogram(.seconds)

    /// Measures from now on. `turnEnded` is called after each turn with the microseconds that it took.
    init(_ loop: EventLoop, _ links: Links, turnEnded: @escaping (UInt64) -> Void) {
        self.loop = loop
        self.links = links
        loop.onTurnMeasured = { [unowned self] took in
            turns.observe(took)
            turnEnded(took)
        }
    }

    /// All measurements up to now.
    func read(_ clients: ClientMetrics, _ datagrams: DatagramSocket, disk: DiskHealth?) -> ShellMetrics {
        var all = ShellMetrics()
        all.loop.turns = turns
        all.loop.longestMicroseconds = loop.longestTurn()
        all.loop.processorMicroseconds = ProcessorClock.now()
        all.clients = clients
        all.links = peers
        all.datagrams.dropped = datagrams.counters.dropped
        all.datagrams.errors = datagrams.counters.errors
        all.disk = disk
        return all
    }

    private var peers: LinkMetrics {
        let seen = links.counters
        var all = LinkMetrics()
        all.open = seen.open
        all.dialsFailed = seen.dialsFailed
        all.refused = seen.refused
        all.framesIn = seen.framesIn
        all.framesOut = seen.framesOut
        all.bytesIn = seen.bytesIn
        all.bytesOut = seen.bytesOut
        all.oversized = seen.oversized
        all.overflowed = seen.overflowed
        all.errors = seen.errors
        all.strangers = seen.strangers
        all.links = links.traffic.map { link in
            LinkMetrics.Link(
                id: LinkID(link.id.rawValue), bytesIn: link.bytesIn, bytesOut: link.bytesOut, framesIn: link.framesIn,
                framesOut: link.framesOut, unsentBytes: link.unsentBytes)
        }
        return all
    }
}
