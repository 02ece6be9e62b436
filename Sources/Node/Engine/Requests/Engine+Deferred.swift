import CRDT
import JSON
import Gossip

/// Deferred responses, for requests that another node decides or that wait for an event.
extension Engine {
    /// The state needed to complete a deferred response.
    struct Deferral: Sendable {
        /// The ack level that the write must reach before the response is sent.
        let goal: AckWaits.Goal?
        /// The parts of the request's causal token that were missing here.
        let unmet: UnmetToken
        /// The entries that the request had written when its wait began.
        let written: VersionVector?
        /// With a goal: the events that the request had repeated, and this node's version vector, at that time.
        let repeats: [RequiredEvents.Repeat]
        let applied: VersionVector
        let caller: Caller
        var blobs: [BlobDigest]
    }

    /// Records that a service will respond later. `sequence` is the number of the last local entry before the request.
    mutating func deferReply(_ id: RequestID, _ goal: AckWaits.Goal?, _ unmet: UnmetToken, after sequence: UInt64) {
        var written: VersionVector?
        let head = cluster.log.head(of: cluster.log.mine)
        if head > sequence {
            written = VersionVector()
            written?.advance(cluster.log.me, to: head)
        }
        deferrals[id] = Deferral(
            goal: goal, unmet: unmet, written: written, repeats: goal == nil ? [] : acks.repeats,
            applied: goal == nil ? VersionVector() : cluster.log.vector, caller: currentRequest.caller,
            blobs: goal == nil ? [] : currentRequest.blobs)
    }

    /// Adds the blobs that the last unit of `work` has referred to to a waiting request.
    package mutating func noteBlobs(of id: RequestID) {
        if !currentRequest.blobs.isEmpty { deferrals[id]?.blobs += currentRequest.blobs }
    }

    /// The caller of a waiting request, or `Caller.nobody` after its response. A request is refused as soon as its
    /// caller's rights change, so these rights are current.
    package func caller(of id: RequestID) -> Caller { deferrals[id]?.caller ?? .nobody }

    /// The caller of a session with its current rights; `Caller.nobody` if the session has ended.
    package func caller(of session: SessionID) -> Caller { sessions.caller(of: session) ?? .nobody }

    /// The caller of a waiting client, with its current rights.
    package func caller(of client: Call.Client) -> Caller {
        switch client {
        case .request(let id): caller(of: id)
        case .command(let session, _): caller(of: session)
        case .none, .peer: .nobody
        }
    }

    /// Does one unit of work for a caller outside its request. Its writes reach the peers together.
    package mutating func work(
        for caller: Caller, _ reaction: inout Reaction, _ work: (inout Engine, inout Reaction) -> Void
    ) {
        let before = exchange(&currentRequest.caller, with: caller)
        meter.beginUnit()
        currentRequest.beginWrite()
        beginRequest()
        work(&self, &reaction)
        endRequest(&reaction)
        currentRequest.caller = before
    }

    /// The last entry of this node's current log; nil if it has written none.
    package var lastOwnEntry: EntryName? { ownHead == 0 ? nil : EntryName(log: cluster.log.me, sequence: ownHead) }

    /// Counts the error if it reports a stored value that cannot be decoded.
    package mutating func noteIfUnreadable(_ error: NodeError) {
        if error.code == .unreadableValue { counters.unreadableValues += 1 }
    }

    /// Sends the body of an error response to a client on `/ws`, as a message of the type `error`.
    package func send(error body: [UInt8], to session: SessionID, ref: [UInt8]?, _ reaction: inout Reaction) {
        send("error", to: session, ref: ref, &reaction) { out in
            if body.count > 2 { out += [UInt8(ascii: ",")] + body.dropFirst().dropLast() }
        }
    }

    /// Adds the common headers to the most recent reply, which ends a deferred request. `entry` is the write that the
    /// reply reports, from any node; if nil, the reply carries this node's version vector.
    package mutating func complete(
        _ id: RequestID, at entry: (log: ReplicaID, sequence: UInt64)?, _ reaction: inout Reaction
    ) {
        guard let deferral = deferrals.removeValue(forKey: id) else { return }
        let text = readingText()
        Self.update(id, &reaction) { reply, bytes in
            let start = bytes.count
            if let entry {
                CompactVector.encode(entry.log, sequence: entry.sequence, into: &bytes)
            } else {
                bytes += text
            }
            deferral.unmet.finish(&reply, from: start, &bytes)
        }
        guard let goal = deferral.goal else { return }
        var written = deferral.written ?? reading.vector
        var events = RequiredEvents(isNew: deferral.written != nil, repeats: deferral.repeats)
        if let entry {
            written = VersionVector()
            written.advance(entry.log, to: entry.sequence)
            // A coordinator names its last entry even if it has written nothing for this request.
            if cluster.log.head(of: entry.log, in: deferral.applied) < entry.sequence { events.isNew = true }
        }
        let interrupted = exchange(&currentRequest.blobs, with: deferral.blobs)
        defer { currentRequest.blobs = interrupted }
        holdReply(goal, written, events, for: deferral.caller.owner, &reaction)
    }

    /// Completes the error response to a deferred request. The request has written nothing, so the response carries no
    /// causal token (`Hypha-Clock`).
    package mutating func completeRefusal(_ id: RequestID, _ reaction: inout Reaction) {
        guard let deferral = deferrals.removeValue(forKey: id) else { return }
        Self.update(id, &reaction) { deferral.unmet.finish(&$0, from: $1.count, &$1) }
    }
}
