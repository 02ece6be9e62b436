import CRDT
import Engine
import Gossip
import JSON

/// Holds back the writes of clients while this node fetches the blobs that they refer to.
///
/// The gate comes before all routes and commands, so no service has to know of it. It only delays: a released input is
/// handled like any other, and refused if its blobs are still missing. Later inputs of the same connection queue behind
/// a held one.
struct BlobGate: Sendable {
    typealias Connection = NodeCore.Input.Connection

    private static let timeoutMs: UInt64 = 30_000
    /// A held input is checked after each transfer, and otherwise this often.
    private static let pollMs: UInt64 = 100

    struct Held: Sendable {
        let input: NodeCore.Input
        let bytes: [UInt8]
        let since: Instant
        var missing: [BlobDigest]
    }

    private struct Queue: Sendable {
        let connection: Connection
        let owner: Owner
        var inputs: [Held]
    }

    private var queues: [Queue] = []
    private var pool = RequestPool(count: 4_096, bytes: 32 << 20)
    /// When to call `release`; nil exactly if nothing is held.
    private(set) var wake: Instant?

    func holds(_ connection: Connection) -> Bool { queues.contains { $0.connection == connection } }

    /// Holds an input. If the owner has too many, this returns all inputs of the connection instead, to be handled now.
    mutating func hold(_ held: Held, of connection: Connection, for owner: Owner) -> [Held] {
        let at = queues.firstIndex { $0.connection == connection } ?? queues.count
        if at == queues.count { queues.append(Queue(connection: connection, owner: owner, inputs: [])) }
        let isFull = pool.refusal(bytes: held.bytes.count, to: queues[at].owner) != nil
        queues[at].inputs.append(held)
        pool.add(1, bytes: held.bytes.count, to: queues[at].owner)
        let released = isFull ? removeFirst(queues[at].inputs.count, at: at) : []
        schedule(wake ?? held.since.advanced(milliseconds: Self.pollMs))
        return released
    }

    mutating func noteProgress(now: Instant) { schedule(now) }

    /// Returns the inputs whose wait is over, in order.
    mutating func release(_ engine: inout Engine, now: Instant) -> [Held] {
        var released: [Held] = []
        for at in queues.indices {
            var count = 0
            for held in queues[at].inputs {
                if !engine.kernel.isLeaving, now.milliseconds(since: held.since) < Self.timeoutMs {
                    queues[at].inputs[count].missing = engine.blobs.fetch(held.missing, since: held.since)
                    guard queues[at].inputs[count].missing.isEmpty else { break }
                }
                count += 1
            }
            released += removeFirst(count, at: at)
        }
        schedule(now.advanced(milliseconds: Self.pollMs))
        return released
    }

    private mutating func removeFirst(_ count: Int, at: Int) -> [Held] {
        let removed = Array(queues[at].inputs.prefix(count))
        queues[at].inputs.removeFirst(count)
        for held in removed { pool.add(-1, bytes: -held.bytes.count, to: queues[at].owner) }
        return removed
    }

    private mutating func schedule(_ time: Instant) {
        queues.removeAll { $0.inputs.isEmpty }
        wake = queues.isEmpty ? nil : time
    }
}

extension NodeCore {
    /// Handles an input, unless it has to wait at the `BlobGate`.
    @inline(__always) mutating func accept(_ input: Input, _ bytes: RawSpan, _ reaction: inout Reaction) {
        let mayRefer = input.hasClientJSON && ReferenceScan.mayFind(in: bytes)
        if mayRefer || gate.wake != nil, holdForBlobs(input, bytes, &reaction) { return }
        dispatch(input, bytes, mayRefer: mayRefer, &reaction)
    }

    /// Returns false if the caller has to dispatch the input.
    @inline(never) private mutating func holdForBlobs(
        _ input: Input, _ bytes: RawSpan, _ reaction: inout Reaction
    ) -> Bool {
        guard let connection = input.connection else { return false }
        let now = reaction.now
        let digests = input.hasClientJSON ? BlobDigest.references(in: bytes) : []
        // A stranger must not make this node search its peers.
        let owner = digests.isEmpty ? nil : sender(of: input, now: now)
        let missing = owner == nil ? [] : engine.blobs.fetch(digests, since: now)
        guard !missing.isEmpty || gate.holds(connection) else { return false }
        let held = BlobGate.Held(input: input, bytes: bytes.array, since: now, missing: missing)
        resume(gate.hold(held, of: connection, for: owner ?? .anonymous), &reaction)
        return true
    }

    @inline(never) mutating func openGate(_ reaction: inout Reaction) {
        guard !engine.transfers.postponesClients(engine.kernel) else {
            return gate.noteProgress(now: reaction.now.advanced(milliseconds: 1))
        }
        resume(gate.release(&engine, now: reaction.now), &reaction)
    }

    private mutating func resume(_ inputs: [BlobGate.Held], _ reaction: inout Reaction) {
        for held in inputs {
            let bytes = held.bytes
            engine.kernel.currentRequest.heldSince = held.since
            resume(held.input, bytes.span.bytes, &reaction)
        }
        engine.kernel.currentRequest.heldSince = nil
    }

    @inline(never) private mutating func resume(_ input: Input, _ bytes: RawSpan, _ reaction: inout Reaction) {
        dispatch(input, bytes, mayRefer: true, &reaction)
        follow(&reaction)
    }
}
