import CRDT
import Gossip
import JSON

/// One input while it is processed: the moment at which it came, and what the node does about it.
package struct Reaction: ~Copyable, Sendable {
    /// The monotonic clock when the input came.
    package let now: Instant
    /// What the shell has to do, in order. Ranges point into `bytes`.
    package var effects: [Effect]
    /// The bytes that the effects point into.
    package var bytes: [UInt8]

    /// Takes over the caller's buffers, so that nothing is allocated for an input; `finish` gives them back.
    package init(now: Instant, taking buffers: inout Effects) {
        self.now = now
        effects = exchange(&buffers.list, with: [])
        bytes = exchange(&buffers.bytes, with: [])
    }

    /// Gives the buffers back, with what was added to them.
    package consuming func finish(into buffers: inout Effects) {
        swap(&buffers.list, &effects)
        swap(&buffers.bytes, &bytes)
    }

    // MARK: - Replies

    // Writing to the log appends frames for subscribers and peers to `bytes`. So services never compute the range of a body
    // themselves. The closures below have exclusive access to the buffer, and nothing else can append while they run.

    /// Responds with the event that `Engine.postEvent` or `Engine.post` has just returned.
    @inline(__always) package mutating func reply(_ id: RequestID, posted: (status: UInt16, body: Range<Int>)) {
        effects.append(.reply(id, Reply(status: posted.status), body: posted.body))
    }

    /// Answers a request with a JSON value.
    package mutating func reply(_ id: RequestID, _ reply: Reply, _ body: JSONValue) {
        self.reply(id, reply) { $0 += body.encoded() }
    }

    /// Answers a request with the bytes that `body` appends.
    package mutating func reply(
        _ id: RequestID, _ reply: Reply = Reply(status: 200), _ body: (inout [UInt8]) -> Void
    ) {
        let start = bytes.count
        body(&bytes)
        effects.append(.reply(id, reply, body: start..<bytes.count))
    }

    // MARK: - Log

    /// Writes one line to the log.
    package mutating func log(_ level: LogLevel, _ text: String) { effects.append(.log(level, text)) }
}

/// How much a log line matters: the gossip layer's scale serves the whole node.
package typealias LogLevel = Severity

extension Instant {
    /// The earlier of two moments at which something is due, if anything is.
    package static func earliest(_ a: Instant?, _ b: Instant?) -> Instant? {
        guard let a, let b else { return a ?? b }
        return min(a, b)
    }
}
