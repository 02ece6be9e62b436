import CRDT

/// Cluster membership and failure detection over UDP, as a value that performs no I/O.
///
/// You own the socket and the clock. Pass each incoming datagram to ``receive(_:from:now:)``, call ``tick(now:)`` when
/// ``nextTick`` is reached, and carry out the returned effects in order. The same seed and inputs give the same
/// effects, so a whole cluster can run in a unit test.
///
/// Datagrams have at most 1,400 bytes. They carry a checksum but are neither encrypted nor authenticated, so use a
/// trusted network or encrypt them yourself.
///
/// Implements "SWIM" (Das, Gupta and Motivala, DSN 2002) with the extensions of "Lifeguard" (Dadgar, Phillips and
/// Currey, 2018). In addition, a node keeps contacting its seeds and dead members, so partitions heal automatically.
public struct SWIM: Sendable {
    /// The identity of a node, and how it finds its cluster.
    public struct Configuration: Sendable {
        /// The node's id. Choose a new random, nonzero id at every start.
        public var id: ReplicaID
        /// A name for logs and displays. It is truncated to 64 bytes of UTF-8.
        public var name: String
        /// The UDP address at which other nodes reach this one.
        public var address: Address
        /// Addresses of nodes to join through. The list may be empty, or include this node's own address.
        public var seeds: [Address]
        /// The cluster's name. Datagrams from a cluster with another name are ignored.
        public var cluster: String
        /// The protocol's intervals and timeouts. Use the same profile on all nodes.
        public var profile: Profile

        /// Creates a configuration. Each parameter sets the property of the same name.
        public init(
            id: ReplicaID, name: String, address: Address, seeds: [Address], cluster: String, profile: Profile = .lan
        ) {
            (self.id, self.name, self.address) = (id, name, address)
            (self.seeds, self.cluster, self.profile) = (seeds, cluster, profile)
        }
    }

    /// A member of the cluster, as the local node currently sees it.
    public struct Member: Equatable, Sendable {
        /// The id from the member's configuration.
        public let id: ReplicaID
        /// The name from the member's configuration. Names need not be unique.
        public let name: String
        /// The member's UDP address.
        public let address: Address
        /// The failure detector's view of the member.
        public let state: MemberState

        fileprivate init(_ member: Gossip.Member) {
            (id, name, address, state) = (member.replica, member.name, member.gossip, member.state)
        }
    }

    /// An action for the caller to perform, or a change for it to observe.
    public enum Effect: Equatable, Sendable {
        /// Send these bytes as one UDP datagram. The protocol tolerates loss, so send errors can be ignored.
        case send([UInt8], to: Address)
        /// Another member was discovered (`previous` is nil) or changed its state.
        case memberChanged(Member, previous: MemberState?)
        /// A diagnostic message for operators. Its wording is not stable.
        case log(Severity, String)
        /// The node has finished leaving. It ignores all further input, and you can close the socket.
        case left
    }

    /// The protocol state. It runs without TCP links, so it has no address verification and trusts every well-formed
    /// datagram.
    private(set) var membership: Membership

    /// The time at which ``tick(now:)`` must next be called; nil after the node has left. Read it after every call.
    public private(set) var nextTick: Instant?

    /// Creates a node that knows only itself. Its first tick contacts the seeds.
    ///
    /// - Parameters:
    ///   - configuration: The node's identity, seeds and timing.
    ///   - randomSeed: Determines all random choices. Use a new random value in production, and a constant in tests.
    ///   - now: The current monotonic time.
    public init(_ configuration: Configuration, randomSeed: UInt64, now: Instant) {
        let me = Gossip.Member(
            replica: configuration.id, name: configuration.name, gossip: configuration.address,
            incarnation: Incarnation(epoch: 1))
        membership = Membership(
            me: me, seeds: configuration.seeds, cluster: configuration.cluster, profile: configuration.profile,
            rng: SeededRandom(seed: randomSeed), now: now)
        nextTick = now
    }

    /// All known members including this node, ordered by id.
    ///
    /// With ``Profile/lan``, a dead member stays listed for five minutes, and one that has left for one minute.
    public var members: [Member] { membership.members.map(Member.init) }

    /// Runs the timers that are due: probes, suspicions and gossip. Calling it early is harmless.
    public mutating func tick(now: Instant) -> [Effect] { handle(.tick, RawSpan(), now: now) }

    /// Processes one UDP datagram. Malformed datagrams and those of other clusters are dropped.
    public mutating func receive(_ datagram: RawSpan, from sender: Address, now: Instant) -> [Effect] {
        handle(.datagram(from: sender), datagram, now: now)
    }

    /// Starts a graceful departure, so that other members see this node as left instead of dead.
    ///
    /// Keep calling ``tick(now:)`` until ``Effect/left`` is returned, which takes at most two gossip intervals.
    public mutating func leave(now: Instant) -> [Effect] { handle(.leave, RawSpan(), now: now) }

    private mutating func handle(_ input: Membership.Input, _ bytes: RawSpan, now: Instant) -> [Effect] {
        var output = Membership.Effects()
        membership.handle(input, bytes, summary: .init(), now: now, into: &output)
        var effects: [Effect] = []
        for effect in output.list {
            switch effect {
            case .datagram(let address, let range): effects.append(.send(Array(output.bytes[range]), to: address))
            case .changed(let member, let previous):
                guard member.replica != membership.me.replica, member.state != previous else { break }
                effects.append(.memberChanged(Member(member), previous: previous))
            case .wake(let time): nextTick = time
            case .log(let severity, let text): effects.append(.log(severity, text))
            case .cloned(_, _, let address):
                effects.append(
                    .log(.error, "the node at \(address) uses this node's id; choose a new id at every start"))
            case .left:
                nextTick = nil
                effects.append(.left)
            // `SWIM` ignores these effects. They concern TCP links, voting and log replication, which only `Cluster`
            // has.
            case .pingOverLink, .forgotten, .rosterChanged, .verified, .resolveSeeds, .visit, .meet, .summary:
                break
            }
        }
        return effects
    }
}
