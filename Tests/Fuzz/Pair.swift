import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Two cores and the link between them. It checks every effect against the invariants that clients rely on.
struct Pair: ~Copyable {
    final class Node {
        var core: NodeCore
        var wake: Instant?
        /// The requests that have received a response.
        var answered: Set<RequestID> = []
        var blobs: [BlobDigest: (info: BlobInfo, bytes: [UInt8])] = [:]

        init(_ number: Int, now: Instant) {
            let settings = NodeSettings(
                name: "n\(number)", replica: ReplicaID(0xa1 + UInt64(number)), advertise: Pair.address(number),
                profile: .fast)
            core = NodeCore(
                settings, wallMilliseconds: 1_800_000_000_000, now: now, rng: SeededRandom(seed: UInt64(number) + 1))
        }
    }

    struct Record {
        /// The frames and datagrams that node 1 has sent to node 0.
        var traffic: [(isDatagram: Bool, bytes: [UInt8])] = []
        /// The errors that clients got.
        var errors: [[UInt8]] = []
    }

    private(set) var now = Instant(milliseconds: 1_000)
    private let nodes: [Node]
    /// The current link; nil in a partition.
    private(set) var link: LinkID?
    private var links: UInt64 = 0
    private(set) var record = Record()
    /// Node 1 gets no input, so that the fuzzer can speak in its place.
    var isAlone = false

    static func address(_ number: Int) -> Address { Address(ipv4: 0x7f00_0001 + UInt32(number), port: 7_946) }

    init() { nodes = (0..<2).map { Node($0, now: Instant(milliseconds: 1_000)) } }

    mutating func connect() {
        guard link == nil else { return }
        links += 1
        let id = LinkID(.init(links))
        link = id
        run([(0, .linkOpened(id, dialled: Self.address(1)), []), (1, .linkOpened(id, dialled: nil), [])])
    }

    mutating func disconnect() {
        guard let id = link.take() else { return }
        run([(0, .linkClosed(id), []), (1, .linkClosed(id), [])])
    }

    /// Moves the clock, and wakes the nodes up to eight times on the way.
    mutating func pass(milliseconds: UInt64) {
        for _ in 0..<8 {
            now = now.advanced(milliseconds: milliseconds / 8 + 1)
            run((0..<2).filter { nodes[$0].wake.map { $0 <= now } ?? true }.map { ($0, .tick, []) })
        }
    }

    mutating func feed(_ input: NodeCore.Input, _ bytes: [UInt8] = [], to node: Int) { run([(node, input, bytes)]) }

    /// Runs a blob job in memory. An upload consists of zeros.
    private func perform(_ job: BlobJob, at number: Int) -> BlobResult {
        let node = nodes[number]
        switch job {
        case .list: return .listed([], isLast: true)
        case .commit(let staged):
            node.blobs[staged.info.digest] = (staged.info, [UInt8](repeating: 0, count: staged.info.size))
            return .committed(staged, nil)
        case .write(let bytes, let owner, let ticket):
            var digest: [UInt8] = []
            for seed in 0..<UInt64(4) { digest.append(littleEndian: XXH64.hash(bytes.span.bytes, seed: seed)) }
            let info = BlobInfo(digest: BlobDigest(bytes: digest), size: bytes.count, owner: owner)
            node.blobs[info.digest] = (info, bytes)
            return .written(ticket, .success(info))
        case .read(let digest): return node.blobs[digest].map { .read(digest, $0.bytes) } ?? .damaged(digest)
        case .verify(let digest): return node.blobs[digest] == nil ? .damaged(digest) : .verified(digest)
        case .fetch(let digest, _, _):
            guard link != nil else { return .fetched(digest, .failure(.unreachable)) }
            guard let file = nodes[1 - number].blobs[digest] else { return .fetched(digest, .failure(.notFound)) }
            node.blobs[digest] = file
            return .fetched(digest, .success(file.info))
        case .remove(let digest):
            node.blobs[digest] = nil
            return .removed(digest)
        }
    }

    /// Handles inputs, and those that follow from their effects.
    private mutating func run(_ first: [(node: Int, input: NodeCore.Input, bytes: [UInt8])]) {
        var (inputs, next) = (first, 0)
        while next < inputs.count {
            precondition(next < 100_000, "the nodes never stop sending to each other")
            let (number, input, bytes) = inputs[next]
            next += 1
            if isAlone, number == 1 { continue }
            var effects = Effects()
            let (node, before) = (nodes[number], nodes[number].core.engine.kernel.meter.total)
            if input.joinsBatch {
                node.core.add(input, bytes.span.bytes, now: now, into: &effects)
                inputs.append((number, .backgroundWork, []))
            } else {
                node.core.handle(input, bytes.span.bytes, now: now, into: &effects)
            }
            precondition(
                node.core.engine.kernel.meter.total - before <= Meter.stepsPerInput, "one input took too many steps")
            precondition(
                node.core.engine.kernel.currentRequest.caller == .nobody, "a caller's rights outlast its input")
            for effect in effects.list {
                switch effect {
                case .reply(let id, let reply, let body):
                    if reply.status >= 400 { record.errors.append(Array(effects.bytes[body])) }
                    precondition(node.answered.insert(id).inserted, "a request got two responses")
                    precondition(
                        body.isEmpty || reply.content != .json || (try? JSONValue(Array(effects.bytes[body]))) != nil,
                        "a response is not JSON")
                case .write(let id, let range) where id == link:
                    if number == 1 { record.traffic.append((false, Array(effects.bytes[range]))) }
                    inputs += [
                        (1 - number, .linkFrame(id), Array(effects.bytes[range])), (number, .linkDrained(id), []),
                    ]
                case .datagram(Self.address(1 - number), let range) where link != nil:
                    if number == 1 { record.traffic.append((true, Array(effects.bytes[range]))) }
                    inputs.append((1 - number, .datagram(from: Self.address(number)), Array(effects.bytes[range])))
                case .hangUp(let id, _) where id == link:
                    link = nil
                    inputs.append((1 - number, .linkClosed(id), []))
                case .send(_, let range), .message(_, _, let range), .broadcast(_, let range, _):
                    precondition(range.upperBound <= effects.bytes.count, "an effect points beyond its bytes")
                    if effects.bytes[range].starts(with: #"{"type":"error""#.utf8) {
                        record.errors.append(Array(effects.bytes[range]))
                    }
                case .notify(let session): inputs.append((number, .sessionEmptied(session), []))
                case .blob(let job): inputs.append((number, .blob(perform(job, at: number)), []))
                case .wake(let at): node.wake = at
                default: break
                }
            }
        }
    }
}
