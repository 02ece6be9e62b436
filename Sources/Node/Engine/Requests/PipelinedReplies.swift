/// Keeps the replies to pipelined requests in request order while some of the requests wait for their ack level.
///
/// The requests of one connection share a `RequestID`, so the client can match replies only by order. But a reply can be
/// ready before an earlier one: its write was refused, or repeats an event that the peers already have. Each waiting
/// write therefore reserves a numbered place in its connection's queue. Any other reply takes the next place when it
/// appears, because no request follows one that is still unanswered. A reply is stored here until all earlier places
/// have been sent.
///
/// The server limits the number of pipelined requests per connection, so the numbers can wrap around. Stored replies
/// count towards `AckWaits.maximumBytes`, so at that limit only short refusals are added.
struct PipelinedReplies: Sendable {
    private struct Stored: Sendable {
        let reply: Reply
        let tokens: [UInt8]
        let body: [UInt8]

        var byteCount: Int { tokens.count + body.count }
    }

    private struct Queue: Sendable {
        let owner: Owner
        var reserved: UInt16 = 0
        var sent: UInt16 = 0
        /// The replies that are ready early, by place.
        var stored: [UInt16: Stored] = [:]
    }

    /// Has a queue only for connections with an unsent reply.
    private var queues: [RequestID: Queue] = [:]

    var isEmpty: Bool { queues.isEmpty }

    func count(of id: RequestID) -> Int { isEmpty ? 0 : queues[id].map { Int($0.reserved &- $0.sent) } ?? 0 }

    /// Returns the next place in a connection's queue. A reply with that place must follow, unless the queue is removed.
    mutating func reserve(_ id: RequestID, for owner: Owner) -> UInt16 {
        let place = queues[id]?.reserved ?? 0
        queues[id, default: Queue(owner: owner)].reserved = place &+ 1
        return place
    }

    /// Puts the replies among the effects from `start` on in order.
    mutating func order(from start: Int, _ pool: inout RequestPool, _ reaction: inout Reaction) {
        guard let first = reaction.effects[start...].firstIndex(where: { if case .reply = $0 { true } else { false } })
        else { return }
        let effects = Array(reaction.effects[first...])
        reaction.effects.removeSubrange(first...)
        for effect in effects {
            reaction.effects.append(effect)
            guard case .reply(let id, let reply, _) = effect, queues[id] != nil else { continue }
            // The queue exists, and keeps its owner.
            complete(reply.place ?? reserve(id, for: .anonymous), &pool, &reaction)
        }
    }

    /// Assigns the last effect, which must be a reply, to its place. If it is next in order, the stored replies that
    /// waited for it are appended. Otherwise it is removed from the effects and stored.
    private mutating func complete(_ place: UInt16, _ pool: inout RequestPool, _ reaction: inout Reaction) {
        guard case .reply(let id, let reply, let body)? = reaction.effects.last,
            var queue = queues.removeValue(forKey: id)
        else { return assertionFailure("a place is completed without a reply or without a queue") }
        if place == queue.sent {
            queue.sent &+= 1
            while let next = queue.stored.removeValue(forKey: queue.sent) {
                queue.sent &+= 1
                pool.add(0, bytes: -next.byteCount, to: queue.owner)
                Engine.give(id, next.reply, tokens: next.tokens, &reaction) { $0 += next.body }
            }
        } else {
            reaction.effects.removeLast()
            let early = Stored(
                reply: reply, tokens: Array(reaction.bytes[reply.tokens.range]), body: Array(reaction.bytes[body]))
            pool.add(0, bytes: early.byteCount, to: queue.owner)
            queue.stored[place] = early
        }
        if queue.sent != queue.reserved { queues[id] = queue }
    }

    /// Drops the queue of a client that is gone.
    mutating func remove(_ id: RequestID, _ pool: inout RequestPool) {
        guard let queue = queues.removeValue(forKey: id) else { return }
        for early in queue.stored.values { pool.add(0, bytes: -early.byteCount, to: queue.owner) }
    }
}
