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

        mutating func reserve() -> UInt16 { exchange(&reserved, with: reserved &+ 1) }
    }

    /// Has a queue only for connections with an unsent reply.
    private var queues: [RequestID: Queue] = [:]

    var isEmpty: Bool { queues.isEmpty }

    func count(of id: RequestID) -> Int { isEmpty ? 0 : queues[id].map { Int($0.reserved &- $0.sent) } ?? 0 }

    /// Returns the next place in a connection's queue. A reply with that place must follow, unless the queue is removed.
    mutating func reserve(_ id: RequestID, for owner: Owner) -> UInt16 {
        queues[id, default: Queue(owner: owner)].reserve()
    }

    /// Puts the replies among the effects from `start` on in order. One that is early is removed from the effects and
    /// stored, and returns directly after its predecessor.
    mutating func order(from start: Int, _ pool: inout RequestPool, _ reaction: inout Reaction) {
        var at = start
        while at < reaction.effects.count {
            guard case .reply(let id, let reply, let body) = reaction.effects[at], let queue = queues.index(forKey: id)
            else {
                at += 1
                continue
            }
            let place = reply.place ?? queues.values[queue].reserve()
            guard place == queues.values[queue].sent else {
                reaction.effects.remove(at: at)
                let early = Stored(
                    reply: reply, tokens: Array(reaction.bytes[reply.tokens.range]), body: Array(reaction.bytes[body]))
                pool.add(0, bytes: early.byteCount, to: queues.values[queue].owner)
                queues.values[queue].stored[place] = early
                continue
            }
            at += 1
            queues.values[queue].sent &+= 1
            if !queues.values[queue].stored.isEmpty {
                let next = Self.takeNext(of: id, from: &queues.values[queue], &pool, &reaction)
                reaction.effects.insert(contentsOf: next, at: at)
                at += next.count
            }
            if queues.values[queue].sent == queues.values[queue].reserved { queues.remove(at: queue) }
        }
    }

    /// Removes and returns the stored replies whose turn has come. Their bytes are appended to the reaction.
    private static func takeNext(
        of id: RequestID, from queue: inout Queue, _ pool: inout RequestPool, _ reaction: inout Reaction
    ) -> [Effect] {
        var replies: [Effect] = []
        while let next = queue.stored.removeValue(forKey: queue.sent) {
            queue.sent &+= 1
            pool.add(0, bytes: -next.byteCount, to: queue.owner)
            reaction.reply(id, next.reply, tokens: next.tokens) { $0 += next.body }
            replies.append(reaction.effects.removeLast())
        }
        return replies
    }

    /// Drops the queue of a client that is gone.
    mutating func remove(_ id: RequestID, _ pool: inout RequestPool) {
        guard let queue = queues.removeValue(forKey: id) else { return }
        for early in queue.stored.values { pool.add(0, bytes: -early.byteCount, to: queue.owner) }
    }
}
