import CRDT
import Gossip
import JSON

/// Completes the response to each request: adds its causal token, and has it wait for its acknowledgement level.
///
/// The response is *deferred* if another node decides the request, or if it waits for an event.
package struct Responses: Sendable {
    /// The state needed to complete deferred responses.
    private(set) var deferrals: [RequestID: Deferral] = [:]

    /// Forgets a request whose client is gone.
    mutating func forget(_ id: RequestID) { deferrals[id] = nil }

    /// Adds the common headers to the most recent reply, and holds it back until enough nodes have the write. If there
    /// is no reply yet, the response is deferred. `before` is the value of `ownHead` before the request, and `firstEffect`
    /// the number of effects then. Earlier replies with this id belong to earlier requests of the same connection.
    package mutating func complete(
        _ id: RequestID, _ traits: RequestTraits, _ goal: AckWaits.Goal?, _ unmet: UnmetToken, after before: UInt64,
        firstEffect: Int, _ acks: inout Acknowledgements, _ reading: inout ReadPosition, _ blobs: inout BlobStore,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        let last = reaction.effects.count - 1
        // The reply is taken out and appended again, which avoids a copy.
        guard last >= firstEffect, reaction.effects[last].answers(id),
            case .reply(_, var reply, let body) = reaction.effects.removeLast()
        else {
            if traits.kind == .read || traits.kind == .write { deferReply(id, goal, unmet, after: before, kernel) }
            return
        }
        if traits.isList, reply.status == 200 { reply.reach = reach(kernel) }
        guard traits.kind == .read || traits.kind == .write else {
            return reaction.effects.append(.reply(id, reply, body: body))
        }
        let head = kernel.ownHead
        // The log entry that the response's causal token names: the one that this request wrote or, if the client has
        // repeated an event, the entry of the original.
        var written = head > before ? (log: kernel.cluster.log.me, sequence: head) : nil
        if written == nil, traits.kind == .write, reply.status == 200 {
            written = EventKey(of: reaction.bytes.span.bytes.extracting(body)).flatMap { kernel.entry(of: $0) }
        }
        if written == nil { reading.refresh(&kernel) }
        let start = reaction.bytes.count
        // Add a causal token (`Hypha-Clock`) only if the client has observed state: after a success, or after a read
        // that returns 404, which shows that something does not exist.
        if reply.status < 300 || (traits.kind == .read && reply.status == 404) {
            if let written {
                CompactVector.encode(written.log, sequence: written.sequence, into: &reaction.bytes)
            } else {
                reaction.bytes.append(contentsOf: reading.text)
            }
        }
        unmet.finish(&reply, from: start, &reaction.bytes)
        reaction.effects.append(.reply(id, reply, body: body))
        guard let goal else { return }
        // A request whose events are all live has nothing to wait for.
        if written == nil, exchange(&kernel.currentRequest.hasLiveEvent, with: false),
            kernel.currentRequest.repeats.isEmpty
        {
            return
        }
        var entries = reading.vector
        if let written {
            entries = VersionVector()
            entries.advance(written.log, to: written.sequence)
            if head <= before {
                kernel.currentRequest.noteRepeat(written.log, written.sequence, in: kernel.cluster.log)
            }
        }
        acks.holdReply(
            goal, entries, RequiredEvents(isNew: head > before, repeats: kernel.currentRequest.repeats),
            for: kernel.currentRequest.caller.owner, &blobs, &kernel, &reaction)
    }

    /// The numbers of live and known members, for the `Hypha-Reachable` header.
    private func reach(_ kernel: borrowing Kernel) -> Reply.Reach {
        Reply.Reach(
            alive: UInt16(clamping: kernel.cluster.membership.aliveCount),
            known: UInt16(clamping: kernel.cluster.roster.members.count))
    }

    /// Records that a service will respond later. `sequence` is the number of the last local entry before the request.
    mutating func deferReply(
        _ id: RequestID, _ goal: AckWaits.Goal?, _ unmet: UnmetToken, after sequence: UInt64, _ kernel: borrowing Kernel
    ) {
        var written: VersionVector?
        let head = kernel.cluster.log.head(of: kernel.cluster.log.mine)
        if head > sequence {
            written = VersionVector()
            written?.advance(kernel.cluster.log.me, to: head)
        }
        deferrals[id] = Deferral(
            goal: goal, unmet: unmet, written: written, repeats: goal == nil ? [] : kernel.currentRequest.repeats,
            applied: goal == nil ? VersionVector() : kernel.cluster.log.vector, caller: kernel.currentRequest.caller,
            blobs: goal == nil ? [] : kernel.currentRequest.blobs)
    }

    /// Adds the blobs that the last unit of `work` has referred to to a waiting request.
    package mutating func noteBlobs(of id: RequestID, _ kernel: borrowing Kernel) {
        if !kernel.currentRequest.blobs.isEmpty { deferrals[id]?.blobs += kernel.currentRequest.blobs }
    }

    /// The caller of a waiting request, or `Caller.nobody` after its response. A request is refused as soon as its
    /// caller's rights change, so these rights are current.
    package func caller(ofRequest id: RequestID) -> Caller { deferrals[id]?.caller ?? .nobody }

    /// The caller of a waiting client, with its current rights.
    package func caller(of client: Call.Client, _ sessions: Sessions) -> Caller {
        switch client {
        case .request(let id): caller(ofRequest: id)
        case .command(let session, _): sessions.currentCaller(of: session)
        case .none, .peer: .nobody
        }
    }

    /// Adds the common headers to the most recent reply, which ends a deferred request. `entry` is the write that the
    /// reply reports, from any node; if nil, the reply carries this node's version vector.
    package mutating func complete(
        _ id: RequestID, at entry: (log: ReplicaID, sequence: UInt64)?, _ acks: inout Acknowledgements,
        _ reading: inout ReadPosition, _ blobs: inout BlobStore, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard let deferral = deferrals.removeValue(forKey: id) else { return }
        let text = reading.currentText(&kernel)
        reaction.updateReply(to: id) { reply, bytes in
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
            if kernel.cluster.log.head(of: entry.log, in: deferral.applied) < entry.sequence { events.isNew = true }
        }
        let interrupted = exchange(&kernel.currentRequest.blobs, with: deferral.blobs)
        defer { kernel.currentRequest.blobs = interrupted }
        acks.holdReply(goal, written, events, for: deferral.caller.owner, &blobs, &kernel, &reaction)
    }

    /// Completes the error response to a deferred request. The request has written nothing, so the response carries no
    /// causal token (`Hypha-Clock`).
    package mutating func completeRefusal(_ id: RequestID, _ reaction: inout Reaction) {
        guard let deferral = deferrals.removeValue(forKey: id) else { return }
        reaction.updateReply(to: id) { deferral.unmet.finish(&$0, from: $1.count, &$1) }
    }

    /// Notifies the client that its stream cannot start yet, and ends the stream. A browser's `EventSource` reconnects
    /// after that, but never after a status other than 200 (HTML standard, section 9.2.3).
    package func postpone(_ id: RequestID, _ error: NodeError, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        kernel.counters.refused += 1
        let start = reaction.bytes.count
        reaction.bytes.append(constant: "retry: 1000\nevent: unavailable\ndata: ")
        reaction.bytes.append(constant: "{\"type\":\"unavailable\"")
        error.appendFields(to: &reaction.bytes)
        reaction.bytes.append(UInt8(ascii: "}"))
        EventFrame.escapeSeparators(from: start, into: &reaction.bytes)
        reaction.bytes.append(constant: "\n\n")
        let session = SessionID(id.rawValue)
        reaction.effects += [
            .stream(id), .send(session, start..<reaction.bytes.count),
            .close(session, code: 1_013, reason: "retry in a moment"),
        ]
    }
}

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
