// A last-writer-wins map, replicated over UDP. Type "KEY VALUE" to write, and press Ctrl-D to leave.
import CRDT
import Glibc
import Gossip
import Transport

final class Node: DatagramHandler, EventHandler {
    let id = ReplicaID(Entropy.next())
    let loop: EventLoop
    var socket: DatagramSocket?
    var gossip: GossipNode<DocumentMap>
    var clock = HybridClock()
    var input: [UInt8] = []
    var printedDigest = DocumentMap().digest
    var now: Instant { Instant(microseconds: loop.now) }

    init(name: String, address: SocketAddress, seeds: [SocketAddress]) throws {
        loop = try EventLoop()
        let configuration = SWIM.Configuration(
            id: id, name: name, address: Address(address), seeds: seeds.map(Address.init), cluster: "example")
        gossip = GossipNode(
            configuration, state: DocumentMap(), randomSeed: Entropy.next(), now: Instant(microseconds: loop.now))
        socket = try DatagramSocket(loop, on: address, handler: self)
        try loop.register(STDIN_FILENO, for: .read, handler: self)
        loop.onDeadline = { [unowned self] _ in perform(gossip.tick(now: now)) }
        perform(gossip.tick(now: now))
    }

    func datagram(_ bytes: RawSpan, from sender: SocketAddress) {
        perform(gossip.receive(bytes, from: Address(sender), now: now))
    }

    /// Reads one byte of standard input, and writes to the map at the end of each line.
    func ready(_ token: UInt32, _ readiness: Readiness) {
        var byte: UInt8 = 0
        guard read(STDIN_FILENO, &byte, 1) == 1 else {
            loop.deregister(STDIN_FILENO)
            return perform(gossip.leave(now: now))
        }
        guard byte == UInt8(ascii: "\n") else { return input.append(byte) }
        let words = String(decoding: exchange(&input, with: []), as: UTF8.self).split(separator: " ", maxSplits: 1)
        guard words.count == 2 else { return }
        // The new stamp must exceed that of the value it replaces, even if that writer's clock is ahead.
        clock.observe(gossip.state.field(String(words[0]), of: "map")?.stamp.time ?? 0)
        let stamp = HybridTimestamp(time: clock.next(physicalMilliseconds: WallClock.milliseconds()), replica: id)
        var put: [UInt8] = []
        DocumentMap.encode("map", [.create, .set(field: String(words[0]), value: Array(words[1].utf8))], into: &put)
        do { try gossip.state.apply(put.span.bytes, at: stamp) } catch { print("cannot write: \(error)") }
        perform([])
    }

    func perform(_ effects: [SWIM.Effect]) {
        for effect in effects {
            switch effect {
            case .send(let bytes, let to):
                socket?.send(bytes.span.bytes, to: SocketAddress(high: to.high, low: to.low, port: to.port))
            case .memberChanged(let member, _): print("\(member.name): \(member.state)")
            case .log: break
            case .left: loop.stop()
            }
        }
        if gossip.state.digest != printedDigest {
            printedDigest = gossip.state.digest
            print(gossip.state.fields(of: "map").map { "\($0.name)=\(String(decoding: $0.value, as: UTF8.self))" })
        }
        fflush(nil)
        loop.deadline = gossip.nextTick?.microseconds ?? .max
    }
}

extension Address {
    init(_ address: SocketAddress) { self.init(high: address.high, low: address.low, port: address.port) }
}

guard CommandLine.arguments.count >= 3 else { fatalError("usage: replicated-map NAME ADDRESS [SEED...]") }
let addresses = try CommandLine.arguments.dropFirst(2).map { try SocketAddress(parsing: $0) }
let node = try Node(name: CommandLine.arguments[1], address: addresses[0], seeds: Array(addresses.dropFirst()))
node.loop.run()
