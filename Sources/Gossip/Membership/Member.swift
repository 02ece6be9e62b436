import CRDT

/// The version of a member's state. `epoch` counts the member's restarts, and `counter` its refutations since the last
/// one.
///
/// Only the member itself raises them, so a report with a higher incarnation is newer. This is the incarnation number
/// of SWIM (Das et al., DSN 2002, section 4.2). The epoch comes first, so that a restarted process need not remember
/// its earlier refutations.
package struct Incarnation: Hashable, Comparable, Sendable, CustomStringConvertible {
    /// Increases with every start of the member.
    package var epoch: UInt64
    /// The number of refutations and changed attributes since that start.
    package var counter: UInt32

    package init(epoch: UInt64, counter: UInt32 = 0) {
        self.epoch = epoch
        self.counter = counter
    }

    package static func < (a: Self, b: Self) -> Bool { (a.epoch, a.counter) < (b.epoch, b.counter) }

    package var description: String { "\(epoch).\(counter)" }
}

/// The failure detector's view of a member.
///
/// The cases are ordered. Within one incarnation, a rumor of a later case overrides an earlier one. Only the member
/// itself can return to ``alive``, by raising its incarnation number (SWIM, section 4.2).
public enum MemberState: UInt8, Comparable, Sendable, CaseIterable {
    /// The member responds to probes, or has not been suspected yet.
    case alive
    /// The member failed a probe. It becomes ``dead`` unless it refutes the suspicion in time.
    case suspect
    /// The member did not refute a suspicion in time. It becomes ``alive`` again if it turns out to be running.
    case dead
    /// The member left the cluster gracefully.
    case left
    /// Another node has taken over the member's address, or an operator removed it. It no longer appears in member
    /// lists. Its record is kept for a while, so that old rumors cannot reintroduce it.
    case removed

    /// Orders states by precedence, from ``alive`` to ``removed``.
    public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// A node of the cluster, as this node knows it.
package struct Member: Equatable, Sendable {
    package static let nameLimit = 64
    package static let httpLimit = 128
    package static let releaseLimit = 32
    /// The maximum size of `extra`, in bytes.
    package static let extraLimit = 128

    /// The id of the node. It lasts as long as its data directory.
    package var replica: ReplicaID
    /// A display name, which need not be unique.
    package var name: String
    /// The address for datagrams and links.
    package var gossip: Address
    /// The address for clients, as text.
    package var http: String
    /// The incarnation that the other attributes belong to.
    package var incarnation: Incarnation
    package var state: MemberState
    /// Whether the member's log is on a disk.
    package var isDurable: Bool
    package var admission = Admission.voter
    /// Whether the member cannot write or is far behind. Healthy members are then preferred as coordinators.
    package var isImpaired = false
    /// A random number chosen at each process start. Two nonces for one incarnation indicate a copied data directory.
    package var nonce: UInt64
    /// When this node learned of `state`, on this node's own monotonic clock.
    package var since: Instant
    /// The protocol versions that the member supports.
    package var protocols: Versions
    package var version: ClusterVersion
    /// The name of the member's release, for display, in at most `releaseLimit` bytes.
    package var release = ""
    /// Attributes from a newer node, kept and forwarded unchanged.
    package var extra: [UInt8]

    /// Creates a member. Strings above their limits are truncated at a character boundary.
    package init(
        replica: ReplicaID, name: String, gossip: Address, http: String = "", incarnation: Incarnation,
        state: MemberState = .alive, isDurable: Bool = false, nonce: UInt64 = 0,
        since: Instant = Instant(microseconds: 0), protocols: Versions = Frame.protocols, extra: [UInt8] = []
    ) {
        self.replica = replica
        self.name = Self.cut(name, to: Self.nameLimit)
        self.gossip = gossip
        self.http = Self.cut(http, to: Self.httpLimit)
        self.incarnation = incarnation
        self.state = state
        self.isDurable = isDurable
        self.nonce = nonce
        self.since = since
        self.protocols = protocols
        version = ClusterVersion(active: protocols.lowerBound)
        self.extra = extra.count > Self.extraLimit ? Array(extra.prefix(Self.extraLimit)) : extra
    }

    /// Whether this report about a member overrides another one.
    ///
    /// SWIM section 4.2 as one total order, so that every order of arrival ends in the same state: alive(i) <
    /// suspect(i) < dead(i) < left(i) < alive(i + 1).
    package func supersedes(_ other: Member) -> Bool {
        (other.incarnation, other.state) < (incarnation, state)
    }

    /// The URL at which clients on other machines reach the member; nil if there is none.
    ///
    /// If the member listens on all interfaces, the URL uses the host of its gossip address. If it listens on loopback
    /// only, it has a URL only if its gossip address is loopback or unspecific too.
    package var url: String? {
        let scheme = http.hasPrefix("https://") ? "https://" : "http://"
        let place = http.hasPrefix(scheme) ? http.dropFirst(scheme.count) : http[...]
        guard let colon = place.lastIndex(of: ":") else { return http.isEmpty ? nil : http }
        switch place[..<colon] {
        case "0.0.0.0", "[::]": return gossip.isSpecific ? "\(scheme)\(gossip.host)\(place[colon...])" : nil
        case let host where host.hasPrefix("127.") || host == "[::1]":
            return gossip.isLoopback || !gossip.isSpecific ? "\(scheme)\(place)" : nil
        default: return "\(scheme)\(place)"
        }
    }

    /// Whether the member is new, and does not vote yet (`Roster`).
    package var isPending: Bool { admission != .voter }

    /// Whether the member is alive or suspect.
    package var isPresent: Bool { state <= .suspect }

    private static func cut(_ text: String, to limit: Int) -> String {
        guard text.utf8.count > limit else { return text }
        var kept = text
        while kept.utf8.count > limit { kept.removeLast() }
        return kept
    }
}

/// The severity of a diagnostic message.
public enum Severity: Int, Comparable, Sendable, CaseIterable {
    /// Detail that is only useful for debugging.
    case debug
    /// A normal event, such as a member joining.
    case info
    /// A problem that the node can work around, such as a dead member.
    case warning
    /// A problem that an operator must fix, such as a duplicate address.
    case error

    /// Orders severities from ``debug`` to ``error``.
    public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}
