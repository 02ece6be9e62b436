import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Simulates cluster keys, and an attacker who records datagrams and later replays them, intact or corrupted.
extension Cluster {
    /// The number of datagrams that the attacker keeps.
    private static let maxRecorded = 256

    /// The key that the operator initially gives to every machine; nil if the run has no encryption.
    func firstKey() -> ClusterKey? {
        guard options.isSealed else { return nil }
        var rng = SeededRandom(seed: (seed, 0x6b_6579, 0, 0))
        return ClusterKey(random: (0..<36).map { _ in UInt8(truncatingIfNeeded: rng.next()) }, createdMs: 0)
    }

    /// The keys with which a node starts: those on its disk, or otherwise the initial key.
    func secrets(of node: Node) -> Gossip.Cluster.Secrets? {
        guard let key = firstKey() else { return nil }
        let cipher = ToyCipher(SeededRandom(seed: (seed, 0x73_616c74, UInt64(node.index), UInt64(node.life))))
        var known = node.disk == nil ? nil : node.secrets
        // A node without stored keys gets the cluster's current keys if a rotation has dropped the initial key, as it
        // would from an operator.
        known = known ?? nodes.lazy.compactMap(\.secrets).first { $0.ring[key.id]?.isDropped == true }
        return Gossip.Cluster.Secrets(
            known?.ring ?? KeyRing([key]), sealing: known?.sealing ?? key.id, cipher: cipher)
    }

    /// The first key of the dialling node that the other node accepts.
    func commonKey(_ dialler: Node, _ other: Node) -> ClusterKey.ID? {
        guard let mine = dialler.secrets, let theirs = other.secrets else { return nil }
        let accepted = theirs.ring.live.map(\.id)
        return ([mine.sealing] + mine.ring.live.map(\.id)).first { accepted.contains($0) }
    }

    /// Requests a key rotation at a node, as an operator would.
    func rotate(_ node: Node, evicting name: String? = nil) {
        guard options.isSealed, node.isRunning, !node.isPaused, node.secrets.map({ $0.ring.live.count < 6 }) ?? false
        else {
            return
        }
        statistics.add(.rotations)
        let random = (0..<36).map { _ in UInt8(truncatingIfNeeded: faults.next()) }
        feed(
            node,
            .request(
                RequestID(1 << 42), .post("/api/cluster/keys", query: ["evict": name]).attaching(KeyMaterial(random)),
                by: node.operatorCredential)
        )
    }

    /// Saves the core's keys, as the server's `KeyBarrier` does before each job. A core encrypts with a new key at once.
    func saveKeys(of node: Node) {
        if let secrets = node.core?.engine.kernel.cluster.secrets, secrets.trial == nil { node.savedSecrets = secrets }
    }

    /// Records a node's new keys, and closes its connections that use a dropped key.
    func use(_ secrets: Gossip.Cluster.Secrets, _ node: Node) {
        node.secrets = secrets
        saveKeys(of: node)
        let live = secrets.ring.live.map(\.id)
        for wire in wires.indices {
            guard let key = wires[wire].key, !live.contains(key) else { continue }
            for side in 0...1
            where wires[wire].ends[side].node == node.index && wires[wire].ends[side].life == node.life {
                hangUp(LinkID(UInt64(wire) << 1 | UInt64(side)), node, flush: true)
            }
        }
    }

    /// Records a datagram. With a probability of 1/32, also schedules the replay of a recorded one.
    func eavesdrop(from: Int, to: Int, _ bytes: [UInt8]) {
        guard options.isSealed else { return }
        if recorded.count < Self.maxRecorded {
            recorded.append((from, to, bytes))
        } else {
            recorded[Int(network.roll(below: UInt64(Self.maxRecorded)))] = (from, to, bytes)
        }
        guard network.roll(below: 32) == 0 else { return }
        let (source, receiver, bytes) = recorded[Int(network.roll(below: UInt64(recorded.count)))]
        var (target, again) = (receiver, bytes)
        if network.roll(below: 2) == 0 {
            again[Int(network.roll(below: UInt64(again.count)))] ^= 1 << UInt8(network.roll(below: 8))
        }
        if network.roll(below: 4) == 0 { target = Int(network.roll(below: UInt64(nodes.count))) }
        statistics.add(.replays)
        eventQueue.add(.datagram(from: source, to: target, bytes: again), at: now + 1 + network.roll(below: 20_000_000))
    }

    /// Delivers a datagram, and checks that the machine never accepts the same bytes twice, even across restarts.
    func readOnce(_ node: Node, from: Address, _ bytes: [UInt8]) {
        func count() -> Int { node.core?.engine.kernel.cluster.membership.counters.datagramsReceived ?? 0 }
        let before = count()
        feed(node, .datagram(from: from), bytes)
        // The counter does not rise for a rejected datagram, and it restarts at 0 when the node takes a new id.
        guard count() > before else { return }
        if readDatagrams.isEmpty { readDatagrams = nodes.map { _ in [] } }
        if !readDatagrams[node.index].insert(XXH64.hash(bytes.span.bytes)).inserted {
            fail("no datagram is accepted twice", "node \(node.index), \(bytes.count) bytes from \(from)")
        }
    }

    /// Waits until all nodes have the same keys and use the newest one.
    func agreeOnKeys() throws(Violation) {
        guard options.isSealed, running.count > 1 else { return }
        try eventually("all nodes have the same keys, and use the newest", withinMs: 5_000) { cluster in
            let first = cluster.running[0].secrets
            let other = cluster.running.first { node in
                node.secrets?.ring != first?.ring || node.secrets?.sealing != first?.ring.live.first?.id
            }
            return other.map { "node \($0.index) does not" }
        }
    }
}

/// A fast stand-in for the datagram cipher. It detects a wrong key or a corrupted datagram, but provides no security.
/// It needs no locking, because a run has only one thread.
final class ToyCipher: DatagramCipher, @unchecked Sendable {
    private var rng: SeededRandom

    init(_ rng: SeededRandom) { self.rng = rng }

    func random(_ count: Int) -> [UInt8] { (0..<count).map { _ in UInt8(truncatingIfNeeded: rng.next()) } }

    func senderKey(_ secret: [UInt8], salt: DatagramSalt) -> any SenderKey {
        Key(seed: XXH64.hash(secret.span.bytes, seed: salt.first ^ UInt64(salt.last)))
    }

    func mac(_ secret: [UInt8], _ message: [UInt8]) -> [UInt8] {
        let seed = XXH64.hash(secret.span.bytes)
        return Self.bytes(XXH64.hash(message.span.bytes, seed: seed)) + Self.bytes(seed ^ 1)
    }

    func authority(of key: ClusterKey) -> [UInt8] { [0, 0, 0, 0] + mac(key.secret, [0]) + mac(key.secret, [1]) }

    private static func bytes(_ number: UInt64) -> [UInt8] {
        (0..<8).map { UInt8(truncatingIfNeeded: number >> (8 * $0)) }
    }

    private struct Key: SenderKey {
        let seed: UInt64

        func seal(_ bytes: inout [UInt8], from start: Int, counter: UInt64) {
            for at in start + DatagramSeal.headBytes..<bytes.count {
                bytes[at] ^= UInt8(truncatingIfNeeded: seed ^ counter)
            }
            let tag = XXH64.hash(bytes.span.bytes.extracting(start..<bytes.count), seed: seed)
            bytes += ToyCipher.bytes(tag) + ToyCipher.bytes(~tag)
        }

        func open(_ datagram: RawSpan, counter: UInt64) -> [UInt8]? {
            let end = datagram.byteCount - 16
            let tag = XXH64.hash(datagram.extracting(0..<end), seed: seed)
            let all = datagram.withUnsafeBytes { Array($0) }
            guard Array(all[end...]) == ToyCipher.bytes(tag) + ToyCipher.bytes(~tag) else { return nil }
            return all[DatagramSeal.headBytes..<end].map { $0 ^ UInt8(truncatingIfNeeded: seed ^ counter) }
        }
    }
}

extension Node {
    /// The credential of an operator at this node: the newest cluster key, if there is one.
    var operatorCredential: Credential { secrets?.ring.live.first.map { Credential(nil, .key($0.id)) } ?? .local }
}
