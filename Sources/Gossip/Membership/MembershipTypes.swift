import CRDT

/// Orders the claims about one member: `epoch` counts the starts of its log, `counter` its refutations since then.
///
/// Only the member itself raises them, so a claim with a higher incarnation is newer. This is the incarnation number of
/// SWIM (Das et al., DSN 2002, section 4.2). The epoch comes first, so that a restarted process need not remember what
/// it refuted before.
package struct Incarnation: Hashable, Comparable, Sendable, CustomStringConvertible {
    /// The number of starts of the member's log.
    package var epoch: UInt64
    /// The number of refutations and changed attributes since that start.
    package var counter: UInt32

    /// An incarnation from its parts.
    package init(epoch: UInt64, counter: UInt32 = 0) {
        self.epoch = epoch
        self.counter = counter
    }

    /// By epoch, then by counter.
    package static func < (a: Self, b: Self) -> Bool { (a.epoch, a.counter) < (b.epoch, b.counter) }

    /// `epoch.counter`, for logs.
    package var description: String { "\(epoch).\(counter)" }
}

/// The state of a member as this node knows it. Within one incarnation, a later case overrides an earlier one.
public enum MemberState: UInt8, Comparable, Sendable, CaseIterable {
    /// The member answers, or nobody has accused it.
    case alive
    /// The member did not answer a probe. It can refute until its suspicion ends.
    case suspect
    /// The member did not refute in time, or another replica took its address.
    case dead
    /// The member said goodbye.
    case left
    /// An operator removed the dead member, or another process answers at its address. It is on no list any more, and
    /// known only so that nobody learns of it again.
    case removed

    /// By the order in which one overrides the other.
    public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// A node of the cluster, as this node knows it.
package struct Member: Equatable, Sendable {
    /// The most bytes of a name.
    package static let nameLimit = 64
    /// The most bytes of an HTTP address.
    package static let httpLimit = 128
    /// The most bytes of attributes that only newer nodes understand.
    package static let extraLimit = 128

    /// The id of the node. It lasts as long as its data directory.
    package var replica: ReplicaID
    /// A name for people. Several members may have the same.
    package var name: String
    /// The address for datagrams and links.
    package var gossip: Address
    /// The address for clients, as text.
    package var http: String
    /// The incarnation that the other attributes belong to.
    package var incarnation: Incarnation
    /// The state of the member.
    package var state: MemberState
    /// Whether the member's log is on a disk.
    package var isDurable: Bool
    /// Whether the member is new, and does not vote yet (`Roster`).
    package var isPending = false
    /// Whether the member cannot write or is far behind. It then coordinates nothing.
    package var isImpaired = false
    /// A random number for each start. Two nonces in one incarnation mean a copied data directory.
    package var nonce: UInt64
    /// When this node learned of `state`, on this node's own monotonic clock.
    package var since: Instant
    /// The protocol versions that the member speaks.
    package var protocols: Versions
    /// Attributes from a newer node, kept and forwarded unchanged.
    package var extra: [UInt8]

    /// A member from its parts. Texts above their limits are cut at a character.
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
        self.extra = extra.count > Self.extraLimit ? Array(extra.prefix(Self.extraLimit)) : extra
    }

    /// Whether this claim about a member overrides another one.
    ///
    /// SWIM section 4.2 as one total order, so that every order of arrival ends in the same state: alive(i) <
    /// suspect(i) < dead(i) < left(i) < alive(i + 1).
    package func supersedes(_ other: Member) -> Bool {
        (other.incarnation, other.state) < (incarnation, state)
    }

    /// Where clients on other machines reach the member; nil if they cannot.
    ///
    /// A node that listens on every address is reached at the host of its gossip address. One that serves clients on
    /// loopback only is reached from its own machine, so it has a URL only if its peers are there, too.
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

    /// Whether the member is alive or suspect.
    package var isPresent: Bool { state <= .suspect }

    private static func cut(_ text: String, to limit: Int) -> String {
        guard text.utf8.count > limit else { return text }
        var kept = text
        while kept.utf8.count > limit { kept.removeLast() }
        return kept
    }
}

/// The severity of a log line. The shell maps it to its own scale.
public enum Severity: Int, Comparable, Sendable, CaseIterable {
    /// Details for debugging Hypha itself.
    case debug
    /// A normal event.
    case info
    /// Something is wrong, but the node goes on.
    case warning
    /// Something is wrong, and a person must act.
    case error

    /// By severity.
    public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}
