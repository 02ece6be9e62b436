import CRDT

@testable import Gossip

/// `Membership` values on a virtual network and clock. Runs with the same seed are identical.
struct MembershipWorld {
    struct Node {
        var membership: Membership
        let address: Address
        var isUp = true
        var wakeAt: UInt64 = 0
        /// The node's event loop is stalled until this time, and incoming datagrams are queued.
        var stalledUntil: UInt64 = 0
        var hasLeft = false
        var forgotten: [ReplicaID] = []
        var clones = 0
        var lines: [String] = []
        /// The protocol versions of the datagrams sent to each node, without consecutive repeats.
        var spoken: [Int: [UInt8]] = [:]
    }

    /// A change in one node's view of another.
    struct Change {
        let ms: UInt64
        let observer: Int
        let subject: ReplicaID
        let was: MemberState?
        let now: MemberState
    }

    private struct Packet {
        let at: UInt64
        let order: UInt64
        let from: Address
        let to: Int
        let bytes: [UInt8]
        /// If set, this is a frame over that peer's link instead of a datagram.
        var linkedPeer: Member?
    }

    var nodes: [Node] = []
    var changes: [Change] = []
    /// Share of datagrams that are lost.
    var lossRate = 0.0
    /// (from, to) pairs between which no datagram passes.
    var cutDatagrams: Set<[Int]> = []
    /// Pairs of nodes whose link is cut.
    var cutLinks: Set<[Int]> = []
    /// Whether the nodes have TCP links, so that `pingOverLink` gets a response.
    var hasLinks = false
    private(set) var nowUs: UInt64 = 1_000_000
    private var packets: [Packet] = []  // a heap, earliest first
    private var nextOrder: UInt64 = 0
    private var rng: SeededRandom
    private var effects = Membership.Effects()
    let profile: Profile

    init(seed: UInt64 = 1, profile: Profile = .lan) {
        rng = SeededRandom(seed: seed)
        self.profile = profile
    }

    /// Starts `size` nodes that join through the first one, and runs them for `settleMs`.
    init(size: Int, seed: UInt64 = 1, profile: Profile = .lan, settleMs: UInt64 = 5_000) {
        self.init(seed: seed, profile: profile)
        for _ in 0..<size { add(seeds: nodes.isEmpty ? [] : [nodes[0].address]) }
        run(milliseconds: settleMs)
    }

    var now: Instant { Instant(microseconds: nowUs) }
    var nowMs: UInt64 { nowUs / 1_000 }

    static func address(_ i: Int) -> Address { Address(ipv4: 0x0a00_0001 + UInt32(i), port: 7946) }

    /// Starts a node. Its id is random by default, so that ids and indices are ordered differently.
    @discardableResult
    mutating func add(
        seeds: [Address], at address: Address? = nil, advertise: Address? = nil, durable: Bool = false,
        replica: ReplicaID? = nil, epoch: UInt64 = 1, limits: Membership.Limits = .init(),
        protocols: Versions = Frame.protocols
    ) -> ReplicaID {
        let address = address ?? Self.address(nodes.count)
        let id = replica ?? ReplicaID(rng.next() | 1)
        let me = Member(
            replica: id, name: "n\(nodes.count)", gossip: advertise ?? address, http: "10.0.0.1:5000",
            incarnation: Incarnation(epoch: epoch), isDurable: durable, protocols: protocols)
        let membership = Membership(
            me: me, seeds: seeds, cluster: "test", profile: profile, limits: limits,
            rng: SeededRandom(seed: rng.next()),
            now: now)
        nodes.append(Node(membership: membership, address: address, wakeAt: nowUs))
        return id
    }

    func id(_ i: Int) -> ReplicaID { nodes[i].membership.me.replica }
    func state(of subject: Int, at observer: Int) -> MemberState? {
        nodes[observer].membership.member(id(subject))?.state
    }

    /// Whether every running node regards exactly the running nodes as alive.
    var isUnanimous: Bool {
        let up = nodes.indices.filter { nodes[$0].isUp && !nodes[$0].hasLeft }
        return up.allSatisfy { i in
            let alive = nodes[i].membership.members.filter { $0.state == .alive }.map(\.replica)
            return alive == up.map { id($0) }.sorted()
        }
    }

    /// Runs until `condition` holds, and returns the milliseconds that took; nil if it does not hold within `limitMs`.
    mutating func run(until limitMs: UInt64, _ condition: (Self) -> Bool) -> UInt64? {
        let start = nowMs
        while nowMs - start <= limitMs {
            if condition(self) { return nowMs - start }
            run(milliseconds: 10)
        }
        return nil
    }

    mutating func run(milliseconds: UInt64) {
        let end = nowUs + milliseconds * 1_000
        while true {
            var wake: (UInt64, Int)?
            // Through a pointer, because a debug build copies the whole node to read one field from an array.
            nodes.withUnsafeMutableBufferPointer { nodes in
                var i = 0
                while i < nodes.count {
                    let node = nodes.baseAddress! + i
                    let at = max(node.pointee.wakeAt, node.pointee.stalledUntil)
                    if node.pointee.isUp, !node.pointee.hasLeft, at < wake?.0 ?? .max { wake = (at, i) }
                    i += 1
                }
            }
            let packetAt = packets.first?.at ?? .max
            guard min(wake?.0 ?? .max, packetAt) <= end else { break }
            if let wake, wake.0 <= packetAt {
                nowUs = max(nowUs, wake.0)
                give(.tick, [], to: wake.1)
            } else {
                let packet = popPacket()
                nowUs = max(nowUs, packet.at)
                let node = nodes[packet.to]
                guard node.isUp else { continue }
                if node.stalledUntil > nowUs {
                    pushPacket(
                        Packet(
                            at: node.stalledUntil, order: packet.order, from: packet.from, to: packet.to,
                            bytes: packet.bytes, linkedPeer: packet.linkedPeer))
                } else if let peer = packet.linkedPeer {
                    give(.frame(from: peer.replica, nonce: peer.nonce), [], to: packet.to)
                } else {
                    give(.datagram(from: packet.from), packet.bytes, to: packet.to)
                }
            }
        }
        nowUs = end
    }

    /// Passes one input to a node, and performs its effects.
    mutating func give(_ input: Membership.Input, _ bytes: [UInt8], to i: Int) {
        effects.removeAll()
        let own = Membership.Summary(digest: UInt64(i), clockMs: nowMs)
        nodes[i].membership.handle(input, bytes.span.bytes, summary: own, now: now, into: &effects)
        nodes[i].membership.checkInvariants()
        for effect in effects.list {
            switch effect {
            case .datagram(let to, let range): post(Array(effects.bytes[range]), from: i, to: to)
            case .pingOverLink(let peer): ask(peer, from: i)
            case .changed(let member, let was):
                guard member.replica != id(i) else { continue }
                changes.append(
                    Change(ms: nowMs, observer: i, subject: member.replica, was: was, now: member.state))
            case .forgotten(let member): nodes[i].forgotten.append(member.replica)
            case .cloned: nodes[i].clones += 1
            case .wake(let at): nodes[i].wakeAt = at.microseconds
            case .left: nodes[i].hasLeft = true
            case .log(_, let text): nodes[i].lines.append(text)
            case .summary, .verified, .resolveSeeds, .visit, .meet, .rosterChanged: break
            }
        }
    }

    private mutating func post(_ bytes: [UInt8], from: Int, to: Address) {
        precondition(bytes.count <= 1_400, "a datagram of \(bytes.count) bytes")
        if let target = nodes.lastIndex(where: { $0.address == to }), nodes[from].spoken[target]?.last != bytes[6] {
            nodes[from].spoken[target, default: []].append(bytes[6])
        }
        guard let target = nodes.lastIndex(where: { $0.address == to && $0.isUp }),
            !cutDatagrams.contains([from, target])
        else { return }
        guard Double(rng.below(1_000_000)) >= lossRate * 1_000_000 else { return }
        let latencyUs = 200 + rng.below(1_800)
        nextOrder += 1
        pushPacket(
            Packet(at: nowUs + latencyUs, order: nextOrder, from: nodes[from].address, to: target, bytes: bytes))
    }

    private mutating func ask(_ peer: ReplicaID, from: Int) {
        guard hasLinks, let target = nodes.indices.last(where: { id($0) == peer && nodes[$0].isUp }),
            !cutLinks.contains([from, target]), !cutLinks.contains([target, from])
        else { return }
        nextOrder += 1
        pushPacket(
            Packet(
                at: nowUs + 2_000, order: nextOrder, from: nodes[target].address, to: from, bytes: [],
                linkedPeer: nodes[target].membership.me))
    }

    /// Cuts everything between the two sides, both ways.
    mutating func partition(_ side: Set<Int>) {
        for a in nodes.indices {
            for b in nodes.indices where side.contains(a) != side.contains(b) {
                cutDatagrams.insert([a, b])
                cutLinks.insert([a, b])
            }
        }
    }

    mutating func heal() {
        cutDatagrams = []
        cutLinks = []
    }

    private mutating func pushPacket(_ packet: Packet) {
        packets.append(packet)
        var child = packets.count - 1
        while child > 0, isEarlier(child, (child - 1) / 2) {
            packets.swapAt(child, (child - 1) / 2)
            child = (child - 1) / 2
        }
    }

    private mutating func popPacket() -> Packet {
        packets.swapAt(0, packets.count - 1)
        let first = packets.removeLast()
        var parent = 0
        while true {
            var least = parent
            for child in [2 * parent + 1, 2 * parent + 2] where child < packets.count && isEarlier(child, least) {
                least = child
            }
            guard least != parent else { return first }
            packets.swapAt(least, parent)
            parent = least
        }
    }

    private func isEarlier(_ a: Int, _ b: Int) -> Bool {
        (packets[a].at, packets[a].order) < (packets[b].at, packets[b].order)
    }
}
