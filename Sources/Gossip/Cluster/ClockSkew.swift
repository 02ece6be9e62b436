import CRDT

/// Two clocks that differ by more than the cluster allows.
package struct ClockSkew: Sendable, CustomStringConvertible {
    /// The linked peer whose clock differs from that of this node.
    package let peer: ReplicaID
    package let name: String
    /// How far the peer's clock is ahead of this node's; negative if it is behind.
    package let aheadMs: Int64
    /// The permitted skew (`Replication.Settings.maxSkewMs`).
    let allowedMs: UInt64

    /// A message for operators, with the consequences and the fix.
    package var description: String {
        let (ahead, behind) =
            aheadMs > 0 ? ("\(name)'s clock", "this machine's") : ("this machine's clock", "\(name)'s")
        return
            "\(ahead) is \(Self.text(aheadMs)) ahead of \(behind), and --max-skew is \(allowedMs) ms: dates, leases "
            + "and expiry differ between the two; correct the wrong clock (for example with NTP), then restart its "
            + "node"
    }

    /// Formats the magnitude of a duration in seconds or minutes.
    static func text(_ milliseconds: Int64) -> String {
        let ms = milliseconds.magnitude
        return ms < 120_000 ? "\(ms / 1_000).\(ms / 100 % 10) s" : "\((ms + 30_000) / 60_000) minutes"
    }
}

extension Cluster {
    /// The linked peers whose clocks differ too much from that of this node.
    package var skews: [ClockSkew] {
        clock.skewedPeers.map { peer, aheadMs in
            ClockSkew(
                peer: peer, name: membership.member(peer)?.name ?? "\(peer)", aheadMs: aheadMs, allowedMs: maxSkewMs)
        }
    }
}
