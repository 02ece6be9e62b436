import Engine
import Gossip
import NodeCore
import Transport

/// Routes peer traffic to the core that it is addressed to.
extension Shell: LinksHandler, DatagramHandler {
    func linkOpened(_ link: TransportLinkID, dialled: SocketAddress?, key: LinkKey?) {
        let tenant = key.flatMap { tenants.instances[$0.realm] }
        // The tenant may have stopped during the handshake. Close the link, or it would be treated as a link of the
        // node's own core.
        guard tenant != nil || (key?.realm ?? "").isEmpty else { return links.hangUp(link, flush: false) }
        if let tenant { tenants[link] = tenant }
        if let (local, remote) = links.addresses(of: link) {
            feed(.reached(at: Address(local), from: Address(remote)), to: tenant)
        }
        let id = key.flatMap(Self.clusterKeyID)
        feed(.linkOpened(LinkID(link.rawValue), dialled: dialled.map { Address($0) }, key: id), to: tenant)
    }

    func dialFailed(_ address: SocketAddress, realm: String, isRefused: Bool) {
        // The tenant may be gone meanwhile.
        guard realm.isEmpty || tenants.instances[realm] != nil else { return }
        feed(.dialFailed(Address(address), isRefused: isRefused), to: tenants.instances[realm])
    }

    func handshakeFailed(_ remote: SocketAddress, reason: String) {
        // Rate-limit the warning by host, because any remote host can trigger it.
        let host = SocketAddress(high: remote.high, low: remote.low, port: 0)
        let isNews = loop.now >= strangers[host, default: 0] && strangers.count < 1_024
        if isNews { strangers[host] = loop.now + 600_000_000 }
        let remedy =
            own.core.engine.kernel.cluster.id == nil
            ? "if this node should join that one, restart it with the key that `hypha key show` prints there (HYPHA_KEY)"
            : "to let it join, give it the key that `hypha key show` prints here"
        log(
            isNews ? .warning : .debug,
            "\(remote) connected to the gossip port without a key of this cluster (\(reason)); \(remedy)")
        if strangers.count >= 1_024 { strangers = strangers.filter { $0.value > loop.now } }
    }

    func linkFrame(_ link: TransportLinkID, _ body: RawSpan) {
        feed(.linkFrame(LinkID(link.rawValue)), body, to: tenants[link])
    }

    func linkDrained(_ link: TransportLinkID) { feed(.linkDrained(LinkID(link.rawValue)), to: tenants[link]) }

    func linkClosed(_ link: TransportLinkID) {
        feed(.linkClosed(LinkID(link.rawValue)), to: tenants[link])
        if !tenants.isEmpty { tenants[link] = nil }
    }

    func datagram(_ bytes: RawSpan, from sender: SocketAddress) {
        guard let tenant = tenants.receiver(of: bytes) else { return feed(.datagram(from: Address(sender)), bytes) }
        let rest = bytes.extracting(Instance.markBytes..<bytes.byteCount)
        feed(.datagram(from: Address(sender)), rest, to: tenant)
    }
}
