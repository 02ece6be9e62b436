import CRDT
import Gossip
import JSON

/// The context for processing one input: its arrival time and the effects that it produces.
package struct Reaction: ~Copyable, Sendable {
    /// The monotonic time at which the input arrived.
    package let now: Instant
    /// The actions for the server, in order. Ranges point into `bytes`.
    package var effects: [Effect]
    package var bytes: [UInt8]

    /// Takes over the caller's buffers, so that nothing is allocated for an input; `finish` gives them back.
    package init(now: Instant, taking buffers: inout Effects) {
        self.now = now
        effects = exchange(&buffers.list, with: [])
        bytes = exchange(&buffers.bytes, with: [])
    }

    /// Returns the buffers, including the new effects.
    package consuming func finish(into buffers: inout Effects) {
        swap(&buffers.list, &effects)
        swap(&buffers.bytes, &bytes)
    }

    // MARK: - Replies

    // Writing to the log appends frames for subscribers and peers to `bytes`. So services never compute the range of a
    // body themselves. The closures below have exclusive access to the buffer, and nothing else can append while they
    // run.

    /// Responds with a JSON value.
    package mutating func reply(_ id: RequestID, _ reply: Reply, _ body: JSONValue) {
        self.reply(id, reply) { $0 += body.encoded() }
    }

    /// Responds with the bytes that `body` appends.
    @inline(__always) package mutating func reply(
        _ id: RequestID, _ reply: Reply = Reply(status: 200), _ body: (inout [UInt8]) -> Void
    ) {
        let start = bytes.count
        body(&bytes)
        effects.append(.reply(id, reply, body: start..<bytes.count))
    }

    /// Responds with a finished body. A long one becomes the buffer, because a copy into new pages would stall the event loop.
    package mutating func reply(_ id: RequestID, _ reply: Reply, taking body: inout [UInt8]) {
        guard body.count > max(bytes.count, 1 << 20) else { return self.reply(id, reply) { $0 += body } }
        let start = bytes.count
        body.insert(contentsOf: bytes, at: 0)
        bytes = exchange(&body, with: [])
        effects.append(.reply(id, reply, body: start..<bytes.count))
    }

    /// The size of the body of the last reply to a request among the effects from `start` on; nil if there is none.
    package func bodyBytes(ofReplyTo id: RequestID, from start: Int) -> Int? {
        for at in (start..<effects.count).reversed() {
            if case .reply(id, _, let body) = effects[at] { return body.count }
        }
        return nil
    }

    // MARK: - Log

    package mutating func log(_ level: LogLevel, _ text: String) { effects.append(.log(level, text)) }

    /// Appends a reply whose causal tokens were copied out of an earlier
    mutating func reply(
        _ id: RequestID, _ reply: Reply, tokens: [UInt8], _ body: (inout [UInt8]) -> Void
    ) {
        var reply = reply
        let start = bytes.count
        bytes += tokens
        reply.tokens.move(to: start)
        body(&bytes)
        effects.append(.reply(id, reply, body: start + tokens.count..<bytes.count))
    }

    /// Modifies the most recent reply.
    mutating func updateReply(
        to id: RequestID, _ change: (inout Reply, inout [UInt8]) -> Void
    ) {
        let last = effects.count - 1
        guard case .reply(id, var reply, let body)? = effects.last else {
            return assertionFailure("an effect follows the reply to its request")
        }
        change(&reply, &bytes)
        effects[last] = .reply(id, reply, body: body)
    }
}

extension Instant {
    /// The earlier of two optional deadlines.
    package static func earliest(_ a: Instant?, _ b: Instant?) -> Instant? {
        guard let a, let b else { return a ?? b }
        return min(a, b)
    }
}
