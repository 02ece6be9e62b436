import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Runs the handlers of routes and commands, and keeps the requests that have no response yet.
///
///                      ┌──── a key changes, or the time is up ─────┐
///                      ▼                                           │
///     start ──► has a coordinator? ── no ──► handler ── wait ──► parked
///                      │ yes                    │ ▲                ▲
///                      ▼                response│ │ at that node   │ wait
///                  forwarded ◄──────────────────┼─┘                │
///                      │ decision               ▼                  │
///                      └───► confirm ───────► client      confirm ─┘
///
/// It alone handles client disconnects, node shutdown and the limits on waiting requests. A request whose caller's
/// rights change is dismissed by the service `Access`, and reaches the dispatcher as abandoned.
struct Dispatcher: Sendable {
    let services: ServiceDirectory
    let router: Router
    var parked = ParkedRequests()
    var forwarded = ForwardedRequests()
    /// The decisions that this node has made for its peers.
    var decisions = RememberedDecisions()
    var counters = Counters()
    /// When this node last decided a request from its own forwarding queue. It schedules an immediate wake-up to send
    /// the response, because a decision that writes nothing would trigger none.
    var decidedAt: Instant?
    /// The last event loop iteration in which a parked request ran. Each iteration runs at least one, and defers the
    /// rest once the meter is exhausted, because one change can wake thousands of requests.
    private var lastTurn: Instant?
    private var resumeAt: Instant?
    /// Set while the core has queued client inputs that it has not handled yet. No waiting request is resumed
    /// meanwhile, because one of those inputs may report that its client has disconnected.
    var isPaused = false

    /// The minimum cost of running a parked request again, in `Meter` steps.
    private static let stepsPerRun = 200

    struct Counters: Sendable {
        var waits = 0, waitTimeouts = 0, waitsRefused = 0
        var forwards = 0, forwardTimeouts = 0, forwardsRefused = 0
        var decided = 0, turnedAway = 0, badFrames = 0
    }

    init(_ services: ServiceDirectory, _ router: Router) { (self.services, self.router) = (services, router) }

    var wake: Instant? {
        Instant.earliest(parked.wake, decidedAt ?? forwarded.wake).map { max($0, resumeAt ?? $0) }
    }

    /// The kinds of event that can end the wait of a request. While a forwarded request has its decision and waits for
    /// this node to apply the coordinator's last log entry, that is every kind, since the entry may be any event.
    var followedEvents: EventKinds {
        !forwarded.answered.isEmpty ? .all : parked.awaitsEvents ? .bus : EventKinds(rawValue: 0)
    }

    // MARK: - Running

    /// Handles a new request from the current caller. The response is sent now or later.
    mutating func start(_ job: Job, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction)
        throws(NodeError)
    {
        var job = job
        job.owner = engine.kernel.currentRequest.caller.owner
        guard let outcome = try run(&job, body, &engine, &reaction),
            var decision = try settle(outcome, job, body, &engine, &reaction)
        else { return }
        send(&decision, for: job, &engine, &reaction)
    }

    /// Like `runOrForward`, but a stale node catches up before it tells a writer that its subject is unknown. The subject
    /// may have been created while the node was away, and a worker drops its result after a 404. A request that
    /// needs a blob waits for it.
    private mutating func run(
        _ job: inout Job, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> Outcome? {
        let before = engine.kernel.lastOwnEntry
        do throws(NodeError) { return try runOrForward(&job, body, &engine, &reaction) } catch {
            if error == .blobIsSlow, let digest = engine.blobs.awaited, engine.kernel.lastOwnEntry == before {
                return .awaiting(digest, now: reaction.now)
            }
            guard error.code == .notFound, engine.kernel.mode == .stale else { throw error }
            let isWrite = job.traits.needsWritable || job.invocation.isCoordinated
            guard isWrite, !job.hasWritten, engine.kernel.lastOwnEntry == before else { throw error }
            let hasTime = reaction.now.milliseconds(since: job.call.startedAt) < engine.kernel.settings.ackTimeoutMs
            guard hasTime, job.call.client != .none, parked.pool.refusal(of: job, bytes: body.byteCount) == nil else {
                throw .catchingUp
            }
            return .restart
        }
    }

    /// Runs the handler here, or forwards the request and returns nil.
    private mutating func runOrForward(
        _ job: inout Job, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> Outcome? {
        if job.traits.needsWritable { try engine.kernel.checkWritable() }
        job.call.canWait = job.hasWaited || parked.pool.refusal(of: job) == nil
        job.call.canBuildInSlices = job.call.client != .none && parked.hasRoomForSlicedPage
        var coordinator: Coordinator?
        if job.invocation.isCoordinated {
            coordinator = try locate(job, &engine, &reaction)
            job.call.attachment = coordinator?.attachment
        }
        if let coordinator {
            try engine.kernel.checkWritable()
            // Run the handler at once only if this node is the coordinator, is up to date, and needs no majority.
            // Otherwise put the request into the forwarding queue, where it waits until the coordinator, even if that
            // is this node, is ready.
            guard coordinator.node == engine.kernel.replica, engine.kernel.allows(.coordinate), !coordinator.needsLease
            else {
                try forward(job, body, to: coordinator, &engine, &reaction)
                return nil
            }
        }
        let before = engine.kernel.lastOwnEntry
        let outcome = try invoke(job, body, &engine, &reaction)
        if engine.kernel.lastOwnEntry != before { job.hasWritten = true }
        guard let coordinator, case .proposed = outcome else { return outcome }
        try forward(job, body, to: coordinator, decided: Decision(outcome), &engine, &reaction)
        return nil
    }

    func locate(_ job: Job, _ engine: inout Engine, _ reaction: inout Reaction) throws(NodeError) -> Coordinator? {
        try engine.withTransaction(services, call: job.call, &reaction, job.invocation.coordinator)
    }

    func invoke(_ job: Job, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction) throws(NodeError)
        -> Outcome
    {
        do {
            return try engine.withTransaction(services, call: job.call, &reaction) { (tx) throws(NodeError) in
                try job.invocation.run(body, &tx)
            }
        } catch {
            if engine.history.takeWait() { return .awaitingArchive }
            if job.traits.frees { engine.blobs.noteRefusal(error, ofResult: body, engine.kernel) }
            throw error
        }
    }

    /// Returns the response for an outcome, or nil if the request was parked or has responded itself.
    mutating func settle(
        _ outcome: Outcome, _ job: Job, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> Decision? {
        switch outcome {
        case .reply(let head, let body): return Decision(head, body: body)
        case .sent: return nil
        case .proposed: throw NodeError(.internalError, "a route without a coordinator has made a proposal")
        case .restart:
            // Pause before the restart, so that two nodes that disagree do not retry in a busy loop.
            let due = reaction.now.advanced(milliseconds: 20)
            parked.add(ParkedRequests.Entry(job: job, body: body.array, keys: [], isLongPoll: false, due: due))
            return nil
        case .wait(let wait):
            var job = job
            let deadline = job.call.startedAt.advanced(milliseconds: UInt64(max(wait.ms, 0)))
            guard reaction.now < deadline, !(job.call.isClosing && wait.isLongPoll), job.call.client != .none else {
                if wait.ms > 0 { counters.waitTimeouts += 1 }
                let last: Outcome
                do { last = try wait.timeout() } catch { throw NodeError(error) }
                return try settle(last, job, body, &engine, &reaction)
            }
            let kept = wait.next == nil ? body.array : []
            if wait.pool == .slices { job.hasSlices = true }
            let pool = job.hasSlices ? .slices : wait.pool
            let refusal: String? =
                switch pool {
                // A request that has waited before keeps its place, even if its owner's share has shrunk since.
                case .general: job.hasWaited ? nil : parked.pool.refusal(of: job, bytes: kept.count)
                case .peers: parked.peerPool.refusal(of: job, bytes: kept.count)
                case .slices: nil
                }
            if let refusal {
                counters.waitsRefused += 1
                throw .poolIsFull("too many requests are waiting at this node", refusal)
            }
            if pool == .general { job.hasWaited = true }
            if job.call.startedAt == reaction.now { counters.waits += 1 }
            if let next = wait.next { job.resume(with: next) }
            job.stopped = wait.stopped
            let retryAt = wait.retryAt.map { max($0, reaction.now.advanced(milliseconds: 1)) }
            parked.add(
                ParkedRequests.Entry(
                    job: job, body: kept, keys: wait.keys, isLongPoll: wait.isLongPoll,
                    due: min(retryAt ?? deadline, deadline), pool: pool))
            return nil
        }
    }

    /// Continues a waiting request, with its caller's current rights. `step` returns the response, or nil to keep
    /// waiting. `head` is the log entry that the response's `Hypha-Clock` must cover; if `step` writes an entry, that
    /// one is used instead.
    mutating func resume(
        _ job: Job, head: EntryName? = nil, _ engine: inout Engine, _ reaction: inout Reaction,
        _ step: (inout Dispatcher, inout Engine, inout Reaction) throws(NodeError) -> Decision?
    ) {
        let before = engine.kernel.lastOwnEntry
        var result: Decision?
        engine.work(for: engine.responses.caller(of: job.call.client, engine.sessions), &reaction) { engine, reaction in
            do throws(NodeError) { result = try step(&self, &engine, &reaction) } catch {
                engine.kernel.counters.noteIfUnreadable(error)
                result = Decision(error, job.dialect)
            }
        }
        if let id = job.call.request { engine.responses.noteBlobs(of: id, engine.kernel) }
        guard let decision = result.take() else { return }
        // Counting the values of a longer body would itself take milliseconds.
        let counted = min(decision.body.count, 1 << 20)
        engine.kernel.meter.charge(
            steps: Meter.steps(toParse: decision.body.span.bytes.extracting(first: counted)),
            bytes: decision.body.count - counted)
        let entry = engine.kernel.lastOwnEntry == before ? head : engine.kernel.lastOwnEntry
        finish(job, consume decision, head: entry, &engine, &reaction)
    }

    // MARK: - Responding

    /// Responds to a request that has waited.
    func finish(
        _ job: Job, _ decision: consuming Decision, head: EntryName?, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        send(&decision, for: job, &engine, &reaction)
        guard let id = job.call.request else { return }
        guard decision.head.status < 300 else { return engine.responses.completeRefusal(id, &reaction) }
        engine.responses.complete(
            id, at: head.map { ($0.log, $0.sequence) }, &engine.acks, &engine.reading, &engine.blobs, &engine.kernel,
            &reaction)
    }

    /// May take the decision's body.
    private func send(_ decision: inout Decision, for job: Job, _ engine: inout Engine, _ reaction: inout Reaction) {
        let isError = decision.head.status >= 400
        if isError { engine.kernel.counters.refused += 1 }
        guard case .command(let session, let ref) = job.call.client, case .command(let command) = job.source else {
            var head = decision.head
            if case .route(let endpoint, let parameters) = job.source { endpoint.linkNextPage(&head, of: parameters) }
            return reaction.reply(job.call.request ?? RequestID(.max), head, taking: &decision.body)
        }
        guard engine.sessions[session] != nil else { return }
        guard !isError else { return engine.sessions.send(error: decision.body, to: session, ref: ref, &reaction) }
        switch command.signature.reply {
        case .acknowledgement(let type):
            guard ref != nil else { return }
            engine.sessions.send(type, to: session, ref: ref, &reaction)
            guard command.signature.traits.needsWritable else { return }
            engine.acks.holdConfirmation(
                to: session, of: nil, else: .error(ref: ref), &engine.blobs, &engine.kernel, &reaction)
        case .data(let type):
            engine.sessions.send(type, to: session, ref: ref, &reaction) { out in
                out.append(key: "data")
                out += decision.body
            }
        case .silent: break
        }
    }

    // MARK: - Following the node

    mutating func follow(_ change: Change, _ tx: borrowing Transaction) {
        guard !parked.isEmpty else { return }
        switch change {
        case .document(let kind, let key): parked.wake(.document(kind, key))
        case .everything: parked.wakeAll()
        case .event(let event):
            guard event.kind == .bus, parked.awaitsEvents, !event.view.correlation.isEmpty else { return }
            let id = tx.events.read(at: event.position, for: .node) {
                Name(canonical: $0.extracting(event.view.correlation))
            }
            if let id { parked.wake(.correlation(id)) }
        }
    }

    mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        switch occurrence {
        case .closing(let id):
            parked.noteClosing(id)
            for number in forwarded.numbers(of: id) { forwarded[number]?.job.call.isClosing = true }
        // Drop the request of a client that has gone. If it was already forwarded, its coordinator may still carry it
        // out.
        case .abandoned(let id):
            parked.remove(id)
            for number in forwarded.numbers(of: id) { withdraw(number, &engine, &reaction) }
        case .closed(let session, _):
            parked.remove(session)
            for number in forwarded.numbers(of: session) { withdraw(number, &engine, &reaction) }
        case .linked(let peer, _): forwarded.noteNewLink(to: peer)
        case .caughtUp: parked.wakeAll()
        case .frame(.forward, let peer, let bytes): receive(bytes, from: peer, &engine, &reaction)
        case .stopping(let reason):
            for job in parked.removeAll() {
                let error = job.interruption(because: reason)
                let own = job.stopped.map { Decision(Reply(status: 503), body: $0(reason)) }
                finish(job, own ?? Decision(error, job.dialect), head: nil, &engine, &reaction)
            }
            stopForwarding(because: reason, &engine, &reaction)
        default: break
        }
    }

    /// Wakes the waiting requests whose keys (`WaitKey`) services have reported as changed.
    mutating func takeWakeups(_ engine: inout Engine) {
        guard !engine.kernel.notifications.wakeups.isEmpty else { return }
        for key in engine.kernel.notifications.wakeups where !parked.isEmpty { parked.wake(key) }
        engine.kernel.notifications.wakeups.removeAll(keepingCapacity: true)
    }

    /// Continues the requests that are due. Call it after the services have updated their indexes.
    mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        // Resume no request during a snapshot merge, because the state is inconsistent until it ends. Check again in 1
        // ms.
        guard !isPaused, !engine.transfers.postponesClients(engine.kernel) else {
            return resumeAt = reaction.now.advanced(milliseconds: 1)
        }
        resumeAt = nil
        advanceForwarded(&engine, &reaction)
        takeWakeups(&engine)
        while parked.wake.map({ $0 <= reaction.now }) == true {
            guard lastTurn != reaction.now || !engine.kernel.meter.isExhausted else {
                return resumeAt = reaction.now.advanced(milliseconds: 1)
            }
            guard var entry = parked.popDue(reaction.now) else { return }
            lastTurn = reaction.now
            engine.kernel.meter.charge(steps: Self.stepsPerRun)
            resume(entry.job, &engine, &reaction) { (dispatcher, engine, reaction) throws(NodeError) in
                let body = entry.body
                do throws(NodeError) {
                    try engine.kernel.check(entry.job.needs)
                    guard let outcome = try dispatcher.run(&entry.job, body.span.bytes, &engine, &reaction) else {
                        return nil
                    }
                    return try dispatcher.settle(outcome, entry.job, body.span.bytes, &engine, &reaction)
                } catch {
                    // A full disk, for example, stops the handler from running. Its service must still end the wait.
                    if let id = entry.job.call.request { engine.kernel.note(.abandoned(id)) }
                    throw error
                }
            }
            // If the handler wrote something, stop here. Services must update their indexes before the next handler
            // reads them.
            if !engine.kernel.notifications.isEmpty { return }
        }
    }

    func measure(into out: inout MetricsWriter) {
        out.family("requests_waiting", .gauge, "Requests waiting for a change, by group of routes.")
        for label in Set(router.endpoints.map(\.operation.tag.label)).sorted() {
            out.sample(["route": label], parked.pool.count(of: label))
        }
        out.counter("waits_total", "Requests that have waited for a change.", counters.waits)
        out.counter("wait_timeouts_total", "Waiting requests that timed out.", counters.waitTimeouts)
        out.counter("waits_refused_total", "Requests refused because too many were waiting.", counters.waitsRefused)
        out.gauge("forwards_waiting", "Forwarded requests waiting for their coordinator.", forwarded.count)
        out.counter("forwards_total", "Requests forwarded to a coordinator.", counters.forwards)
        out.counter(
            "forward_timeouts_total", "Forwarded requests that timed out.", counters.forwardTimeouts)
        out.counter(
            "forward_refused_total", "Requests refused because too many were forwarded.", counters.forwardsRefused)
        out.counter(
            "forward_decided_total", "Forwarded requests that this node decided as coordinator.", counters.decided)
        out.counter(
            "forward_turned_away_total", "Forwarded requests that this node declined to decide.", counters.turnedAway)
        out.gauge(
            "forward_decisions_remembered", "Decisions cached in case a peer repeats its request.", decisions.count)
        out.counter("forward_frames_bad_total", "Malformed frames about forwarded requests.", counters.badFrames)
    }

    func checkInvariants() {
        parked.checkInvariants()
        forwarded.checkInvariants()
    }
}

extension Decision {
    /// Converts a handler's outcome at the coordinator. Throws if the handler tried to wait, which is not possible
    /// there.
    init(_ outcome: Outcome) throws(NodeError) {
        switch outcome {
        case .reply(let head, let body): self.init(head, body: body)
        case .proposed(let proposal, let stamp):
            self.init(Reply(status: 202, stamp: stamp), body: proposal.encoded(), isProposal: true)
        case .wait, .sent, .restart:
            throw NodeError(.internalError, "a handler at a coordinator must respond or make a proposal")
        }
    }
}
