import CRDT

/// A ``SWIM`` node that also replicates a CRDT to all members, as a value that performs no I/O.
///
/// Drive it like ``SWIM``, and read and write ``state`` at any time. Once writes stop, all nodes that can reach each
/// other converge to the same state, including nodes that join later or return from a partition.
///
/// Replication is pull-based anti-entropy (Demers et al., "Epidemic Algorithms for Replicated Database Maintenance",
/// PODC 1987). In every gossip interval, the node sends the digest of its state to one random member. A member whose
/// digest differs responds with its own state, or with a random sample of 32 fragments (about 44 KB) if it has more.
/// This suits small states such as configuration or service discovery. Larger ones converge slowly.
///
/// Replication shares the socket with SWIM. Its datagrams have this layout, little-endian:
///
/// | bytes | field |
/// |---|---|
/// | 4 | checksum: the low half of XXH64 over the rest |
/// | 2 | "Hd" for a digest or "Hs" for state, where a SWIM datagram has "Hy" |
/// | 8 | XXH64 of the cluster's name |
/// | the rest | the state's digest (8 bytes), or one fragment |
public struct GossipNode<State: GossipState> {
    /// An action for the caller to perform, or a change for it to observe.
    public typealias Effect = SWIM.Effect

    private enum Kind: UInt16 {
        case digest = 0x6448
        case fragment = 0x7348
    }

    private static var headerBytes: Int { 14 }
    /// Limits one response, so that it fits into the default receive buffer of a UDP socket.
    private static var fragmentsPerResponse: Int { 32 }

    /// The local replica. Modify it in place; other nodes fetch the change in their next rounds.
    public var state: State

    private var swim: SWIM
    private var rng: SeededRandom
    private var nextRound: Instant

    /// Creates a node that knows only itself. Its first tick contacts the seeds.
    ///
    /// - Parameters:
    ///   - configuration: The node's identity, seeds and timing.
    ///   - state: The initial state, usually empty.
    ///   - randomSeed: Determines all random choices. Use a new random value in production, and a constant in tests.
    ///   - now: The current monotonic time.
    public init(_ configuration: SWIM.Configuration, state: State, randomSeed: UInt64, now: Instant) {
        self.state = state
        rng = SeededRandom(seed: randomSeed)
        swim = SWIM(configuration, randomSeed: rng.next(), now: now)
        nextRound = now
    }

    /// All known members including this node, ordered by id.
    public var members: [SWIM.Member] { swim.members }

    /// The time at which ``tick(now:)`` must next be called; nil after the node has left. Read it after every call.
    public var nextTick: Instant? { swim.nextTick.map { min($0, nextRound) } }

    /// Runs the timers that are due, for both membership and anti-entropy. Calling it early is harmless.
    public mutating func tick(now: Instant) -> [Effect] {
        var effects = swim.tick(now: now)
        guard now >= nextRound, swim.nextTick != nil else { return effects }
        nextRound = now.advanced(milliseconds: swim.membership.profile.gossipIntervalMs)
        let records = swim.membership.records
        for index in records.draw(1, &rng, where: { records[$0].member.isPresent }) {
            var digest: [UInt8] = []
            digest.append(littleEndian: state.digest)
            effects.append(.send(datagram(.digest, digest), to: records[index].member.gossip))
        }
        return effects
    }

    /// Processes one UDP datagram. Malformed datagrams and those of other clusters are dropped, and so are replication
    /// datagrams from an address that does not belong to an alive or suspect member.
    public mutating func receive(_ datagram: RawSpan, from sender: Address, now: Instant) -> [Effect] {
        var cursor = ByteCursor(datagram)
        guard let checksum = try? cursor.u32(datagram), let kind = try? Kind(rawValue: cursor.u16(datagram)) else {
            return swim.receive(datagram, from: sender, now: now)
        }
        guard swim.nextTick != nil, swim.membership.isPresent(at: sender),
            checksum == Datagram.checksum(datagram, 0..<datagram.byteCount),
            (try? cursor.u64(datagram)) == swim.membership.clusterHash
        else { return [] }
        switch kind {
        case .digest:
            guard let digest = try? cursor.u64(datagram), digest != state.digest else { return [] }
            var fragments = state.fragments(maxBytes: Datagram.sizeLimit - Self.headerBytes)
            fragments.shuffle(using: &rng)
            return fragments.prefix(Self.fragmentsPerResponse).map { .send(self.datagram(.fragment, $0), to: sender) }
        case .fragment:
            try? state.merge(fragment: datagram.extracting(cursor.offset..<cursor.end))
            return []
        }
    }

    /// Starts a graceful departure, as ``SWIM/leave(now:)`` does. Writes that no other node has fetched are lost.
    public mutating func leave(now: Instant) -> [Effect] { swim.leave(now: now) }

    private func datagram(_ kind: Kind, _ payload: [UInt8]) -> [UInt8] {
        var bytes: [UInt8] = []
        bytes.append(littleEndian: UInt32(0))
        bytes.append(littleEndian: kind.rawValue)
        bytes.append(littleEndian: swim.membership.clusterHash)
        bytes += payload
        Datagram.seal(from: 0, &bytes)
        return bytes
    }
}

extension GossipNode: Sendable where State: Sendable {}
