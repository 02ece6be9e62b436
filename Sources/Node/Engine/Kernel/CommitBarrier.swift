/// Holds back effects until the writes that caused them are on the disk. `docs/internals/store.md` explains the rule.
///
/// Effects are held in order, in two batches: one for the commit in flight and one for the next commit. Effects that
/// reveal no state pass immediately.
struct CommitBarrier: Sendable {
    /// Held until the commit in flight completes.
    private(set) var inFlight = Effects()
    /// Held until the next commit completes.
    var waiting = Effects()

    /// The number of a commit, from 1 at each start of the node.
    typealias Commit = Int
    private var launched: Commit = 0
    private var completed: Commit = 0

    private var requests = (inFlight: HeldRequests(), waiting: HeldRequests())

    /// The ids of the requests whose replies a batch holds. The set is built on demand, because it is consulted only
    /// when an error response could bypass the barrier.
    private struct HeldRequests: Sendable {
        private var ids: Set<RequestID> = []
        private var seen = 0

        /// Whether `effects` has a reply to this request. Only new effects are scanned, so the list must be append-only
        /// between calls.
        mutating func contains(_ id: RequestID, in effects: ArraySlice<Effect>) -> Bool {
            for case .reply(let held, _, _) in effects[seen...] { ids.insert(held) }
            seen = effects.count
            return ids.contains(id)
        }
    }

    var count: Int { inFlight.list.count + waiting.list.count }
    /// The bytes that the held effects refer to.
    var byteCount: Int { inFlight.bytes.count + waiting.bytes.count }

    /// The commit that includes all writes so far. It is never launched if nothing is left to write.
    var nextCommit: Commit { launched + 1 }

    func hasCompleted(_ commit: Commit) -> Bool { commit <= completed }

    /// Assigns the waiting effects to the commit that was just submitted.
    mutating func launch() {
        precondition(inFlight.list.isEmpty, "only one commit may be in flight")
        launched += 1
        swap(&inFlight, &waiting)
        requests = (requests.waiting, HeldRequests())
    }

    /// Releases the effects of the commit that has just completed.
    mutating func release(_ reaction: inout Reaction) {
        completed = launched
        Self.move(&inFlight, &reaction)
        requests.inFlight = HeldRequests()
    }

    /// Releases both batches. Call it only when no record is unsynced.
    mutating func releaseAll(_ reaction: inout Reaction) {
        completed = launched
        Self.move(&inFlight, &reaction)
        Self.move(&waiting, &reaction)
        requests = (HeldRequests(), HeldRequests())
    }

    /// Releases the waiting effects from index `start` on for which `mayPass` is true, without reordering a request's
    /// replies.
    mutating func pass(from start: Int, _ mayPass: (Effect) -> Bool, _ reaction: inout Reaction) {
        var kept = start
        for at in start..<waiting.list.count {
            let effect = waiting.list[at]
            if mayPass(effect), !wouldOvertake(effect, waitingBefore: kept) {
                reaction.append(effect, waiting.bytes)
            } else {
                if kept < at { waiting.list[kept] = effect }
                kept += 1
            }
        }
        waiting.list.removeLast(waiting.list.count - kept)
        if waiting.list.isEmpty { waiting.removeAll() }
    }

    /// Whether releasing this effect would overtake a held reply with the same id. Pipelined requests share an id, so
    /// their client can match replies only by order.
    private mutating func wouldOvertake(_ effect: Effect, waitingBefore end: Int) -> Bool {
        guard case .reply(let id, _, _) = effect else { return false }
        return requests.inFlight.contains(id, in: inFlight.list[...])
            || requests.waiting.contains(id, in: waiting.list[..<end])
    }

    /// Drops the held effects of a session that has fallen behind. The caller passes in the waiting batch, because that
    /// is moved out of the barrier while an input is processed.
    mutating func cutOff(_ session: SessionID, _ waiting: inout Effects) {
        func isForIt(_ effect: Effect) -> Bool {
            switch effect {
            case .send(session, _), .setChannel(session, _), .notify(session): true
            default: false
            }
        }
        inFlight.list.removeAll(where: isForIt)
        waiting.list.removeAll(where: isForIt)
        requests = (HeldRequests(), HeldRequests())
    }

    private static func move(_ from: inout Effects, _ reaction: inout Reaction) {
        if reaction.effects.isEmpty, reaction.bytes.isEmpty {
            swap(&from.list, &reaction.effects)
            swap(&from.bytes, &reaction.bytes)
        } else {
            for effect in from.list { reaction.append(effect, from.bytes) }
        }
        from.removeAll()
    }
}

extension Reaction {
    /// Appends an effect whose bytes are in another buffer.
    mutating func append(_ effect: Effect, _ bytes: [UInt8]) {
        func moved(_ range: Range<Int>) -> Range<Int> {
            let start = self.bytes.count
            self.bytes += bytes[range]
            return start..<self.bytes.count
        }
        switch effect {
        case .reply(let id, var reply, let body):
            reply.tokens.move(to: moved(reply.tokens.range).lowerBound)
            effects.append(.reply(id, reply, body: moved(body)))
        case .send(let session, let range): effects.append(.send(session, moved(range)))
        case .message(let session, let number, let range):
            effects.append(.message(session, subscription: number, moved(range)))
        case .broadcast(let channel, let range, let mark): effects.append(.broadcast(channel, moved(range), mark: mark))
        case .datagram(let to, let range): effects.append(.datagram(to: to, moved(range)))
        case .write(let link, let range): effects.append(.write(link, moved(range)))
        case .stream, .relay, .notify, .close, .setChannel, .closeChannel, .dial, .resolveSeeds, .hangUp, .wake, .keys,
            .requireVersion, .tenants, .removed,
            .log, .spans, .disk, .archive, .blob, .leaving, .left:
            effects.append(effect)
        }
    }
}

extension Effect {
    /// Whether the effect reveals no unsynced state. Datagrams carry only liveness and a hash of the logs.
    var passesBarrier: Bool {
        switch self {
        case .datagram, .dial, .resolveSeeds, .wake, .log, .disk, .requireVersion: true
        case .relay(let relayed): !relayed.waitsForDisk
        case .blob(let job): !job.waitsForDisk
        // These error responses reveal no state, so they need not wait for the disk. A 504 (too few acknowledgements)
        // must wait, because it tells the client that its write was made.
        case .reply(_, let reply, _): reply.isSynced || [400, 413, 422, 503, 507].contains(reply.status)
        case .stream, .send, .message, .notify, .close, .setChannel, .broadcast, .closeChannel, .write, .hangUp, .keys,
            .tenants, .removed, .spans, .archive, .leaving, .left:
            false
        }
    }
}
