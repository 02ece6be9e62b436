import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A whole node as a deterministic state machine: the engine, and the services that follow its log.
///
/// The server and the simulator both pass inputs and the current time to `handle`, and execute the effects in order.
/// Time, randomness, sockets and name resolution come from outside.
///
/// Each input is first dispatched to the engine or to a route's handler. The services then apply the resulting changes
/// to their indexes and run their due work, so they are up to date for the next input. Finally the core requests one
/// wake-up for the earliest deadline. On a durable node, effects that reveal a write are held back until it is on the
/// disk.
///
/// The requests and messages of clients that arrive together form a *batch* (`add`). Each does only its own work, and
/// they share the rest.
///
/// A *turn* is one iteration of the server's event loop. Its inputs share the same `now`, one budget for background
/// work, and one commit to the disk.
package struct NodeCore: ~Copyable, Sendable {
    package var engine: Engine
    var services: ServiceSet
    /// Requests that wait until this node has applied the writes named in their `Hypha-Clock` header, or until their
    /// service has indexed earlier writes (`earlyLists`).
    private var waiting: [RequestID: Waiting] = [:]
    /// Streams that start once this node has found its cluster, in request order.
    private var earlyStreams: [RequestID] = []
    /// List requests that wait until their service has indexed all earlier writes. `round` is the value of
    /// `Reconciler.backlog` when the request arrived.
    private var earlyLists: [(id: RequestID, round: Int, owner: Owner)] = []
    private var postponed = PostponedInputs()
    var gate = BlobGate()
    private var batch = InputBatch()
    /// The changes that services apply next. The buffer is reused to avoid an allocation per input.
    private var changes: [Change] = []
    private var occurrences: [Occurrence] = []

    /// The steps of background work in the current turn. All inputs with the same `now` belong to one turn.
    private var background = (turn: Instant(microseconds: 0), steps: 0)

    /// The limit for each of `earlyStreams` and `earlyLists`.
    private static let maximumEarly = 4_096

    private struct Waiting: Sendable {
        let request: Request
        let credential: Credential
        let ack: AckLevel
        let body: [UInt8]
        var unmet = UnmetToken()
    }

    private init(_ engine: consuming Engine, _ router: Router) {
        services = ServiceSet(router)
        self.engine = engine
    }

    /// Starts an in-memory node. `rng` must be seeded with 256 random bits, because event ids come from it.
    package init(
        _ settings: NodeSettings, wallMilliseconds: UInt64, now: Instant, rng: SeededRandom, router: Router = .standard
    ) {
        self.init(
            Engine(settings, router.declarations, wallMilliseconds: wallMilliseconds, now: now, rng: rng), router)
    }

    /// Opens a durable node from its data directory (`Engine.open`).
    package static func open(
        _ settings: NodeSettings, _ directory: inout some DataDirectory, _ opening: DataOpening,
        wallMilliseconds: @autoclosure () -> UInt64, now: @autoclosure () -> Instant, rng: SeededRandom,
        progress: (_ done: UInt64, _ of: UInt64) -> Void
    ) throws(StoreError) -> NodeCore {
        NodeCore(
            try Engine.open(
                settings, Router.standard.declarations, &directory, opening, wallMilliseconds: wallMilliseconds(),
                now: now(), rng: rng, progress: progress), .standard)
    }

    /// Traps if an invariant is violated. The simulator calls it after every input.
    package mutating func checkInvariants() {
        engine.checkInvariants()
        var effects = Effects()
        var reaction = Reaction(now: background.turn, taking: &effects)
        services.checkInvariants(&engine, &reaction)
    }

    /// Reads a service.
    package subscript<Owner: Service & ~Copyable>(type: Owner.Type) -> Owner {
        _read {
            let entry = services.directory[type]
            yield entry.service
        }
    }

    /// Calls `work` with a transaction, as if it were a service. For tests and the simulator.
    package mutating func withTransaction<Result>(
        _ reaction: inout Reaction, _ work: (inout Transaction) throws -> Result
    ) throws -> Result {
        try engine.withTransaction(services.directory, &reaction, work)
    }

    package var prices: ClusterPrices { services.directory[Spending.self].service.clusterPrices }
    package var pricesVersion: Int { prices.version }

    /// The NATS client addresses of the cluster's nodes, this one first.
    package var natsAddresses: [String] {
        let own = engine.kernel.pubSubAddress
        func isLocal(_ address: String) -> Bool { address.hasPrefix("127.") || address.hasPrefix("[::1]") }
        // Omit other nodes' loopback addresses, unless this node listens on loopback too.
        let others = self[Subjects.self].addresses.values.filter { !$0.isEmpty && (isLocal(own) || !isLocal($0)) }
        return [own] + others.sorted()
    }

    // MARK: - Entry point

    /// The core's entry point. `bytes` belong to the input and are borrowed; effects are appended to `effects`.
    package mutating func handle(_ input: Input, _ bytes: RawSpan, now: Instant, into effects: inout Effects) {
        if case .processorTime(let owner, let microseconds) = input {
            return services.rates.charge(
                microseconds: microseconds, to: owner, inTenant: engine.kernel.settings.tenant != nil, now: now)
        }
        var reaction = Reaction(now: now, taking: &effects)
        if case .backgroundWork = input {} else if hasOpenBatch { endBatch(&reaction) }
        process(input, bytes, inBatch: false, &reaction)
        reaction.finish(into: &effects)
    }

    /// Like `handle` for an input that `joinsBatch`, but does only the input's own work.
    ///
    /// The rest is done once for the whole batch: due work, sessions, sending entries to the peers, and the wake-up. Any
    /// call of `handle` ends the batch, and the server must make one before it sleeps (`Input.backgroundWork`).
    @discardableResult
    package mutating func add(_ input: Input, _ bytes: RawSpan, now: Instant, into effects: inout Effects) -> Progress {
        assert(input.joinsBatch, "only the inputs of clients share a batch")
        var reaction = Reaction(now: now, taking: &effects)
        if !batch.hasRoom(forBytes: bytes.byteCount) { endBatch(&reaction) }
        let progress = process(input, bytes, inBatch: true, &reaction)
        reaction.finish(into: &effects)
        return progress
    }

    package var hasOpenBatch: Bool { !batch.isEmpty }

    /// Whether the open batch has left work to the services. The server charges that to the client who has caused it.
    package mutating func hasDueWork(now: Instant) -> Bool {
        guard hasOpenBatch else { return false }
        guard engine.kernel.notifications.isEmpty else { return true }
        services.updatePlans(&engine)
        return services.wake.map { $0 <= now } ?? false
    }

    @inline(never) private mutating func endBatch(_ reaction: inout Reaction) {
        process(.backgroundWork, RawSpan(), inBatch: false, &reaction)
    }

    @discardableResult @inline(__always)
    private mutating func process(_ input: Input, _ bytes: RawSpan, inBatch: Bool, _ reaction: inout Reaction)
        -> Progress
    {
        engine.kernel.isDurable
            ? reactDurably(input, bytes, inBatch: inBatch, &reaction) : react(input, bytes, inBatch: inBatch, &reaction)
    }

    /// A durable node holds back an input's effects until its writes are on disk.
    private mutating func reactDurably(_ input: Input, _ bytes: RawSpan, inBatch: Bool, _ reaction: inout Reaction)
        -> Progress
    {
        var progress = Progress.unanswered
        switch input {
        case .turnEnded: engine.store.endTurn(engine.learning, &engine.kernel, &reaction)
        case .disk(let result):
            engine.store.receive(disk: result, engine.learning, engine.history, &engine.kernel, &reaction)
            services.updatePlans(&engine)
            engine.finish(.earliest(services.wake, gate.wake), &reaction)
        case .request(let id, let request, let credential, _, _) where request.isAboutNode:
            // Respond to a status request at once: it does not depend on unsynced writes, and must work while the disk
            // is stuck. Do no other work here, because its effects would overtake those that still wait for the disk.
            respond(id, request, request.traits, credential, .local, UnmetToken(), .new, bytes, &reaction)
        default:
            var cutOff: SessionID?
            if case .sessionOverran(let session, _) = input { cutOff = session }
            var held = engine.store.takeHeldEffects(cutOff: cutOff, &engine.kernel)
            let start = held.list.count
            var inner = Reaction(now: reaction.now, taking: &held)
            progress = react(input, bytes, inBatch: inBatch, &inner)
            inner.finish(into: &held)
            engine.store.holdOrRelease(&held, from: start, &engine.kernel, &reaction)
        }
        engine.store.checkReading(&engine.kernel)
        return progress
    }

    /// Whether client inputs are postponed: during a snapshot merge, and afterwards until the queue has drained.
    package var postponesClients: Bool { engine.transfers.postponesClients(engine.kernel) || !postponed.isEmpty }

    /// Hands an input to the engine or to a service. `mayRefer` is false if its bytes have no reference to a blob.
    @inline(__always)
    mutating func dispatch(_ input: Input, _ bytes: RawSpan, mayRefer: Bool, _ reaction: inout Reaction) {
        switch input {
        case .request(let id, let request, let credential, let token, let ack):
            admit(id, request, credential, after: token, ack, mayRefer ? .new : .plain, bytes, &reaction)
        case .requestAbandoned(let id):
            waiting[id] = nil
            earlyStreams.removeAll { $0 == id }
            earlyLists.removeAll { $0.id == id }
            engine.abandoned(id, &reaction)
        case .requestClosing(let id): engine.kernel.note(.closing(id))
        case .sessionOpened(let session, let credential): open(session, credential, &reaction)
        case .sessionAuthenticated(let session, let identity, let ref):
            authenticate(session, identity, ref, &reaction)
        case .sessionText(let session, let command): perform(command, session, bytes, mayRefer: mayRefer, &reaction)
        case .sessionBinary(let session): services.take(binary: bytes, from: session, &engine, &reaction)
        case .subjects(let input): services.take(input, bytes, &engine, &reaction)
        case .sessionClosed(let session): engine.closed(session, &reaction)
        case .sessionEmptied(let session): engine.emptied(session, &reaction)
        case .sessionOverran(let session, let mark): engine.overran(session, mark: mark, &reaction)
        case .tick: engine.tick(&reaction)
        case .datagram(let from): engine.receive(.datagram(from: from), bytes, &reaction)
        case .reached(let address, let peer): engine.receive(.reached(at: address, from: peer), bytes, &reaction)
        case .networkChanged(let lost): engine.receive(.networkChanged(lost: lost), bytes, &reaction)
        case .systemTime(let wallMs): engine.systemTime.set(wallMs: wallMs, &engine.kernel, &reaction)
        case .linkOpened(let link, let dialled, let key):
            engine.receive(.linkOpened(link, dialled: dialled, key: key), bytes, &reaction)
        case .dialFailed(let address, let isRefused):
            engine.receive(.dialFailed(address, isRefused: isRefused), bytes, &reaction)
        case .linkFrame(let link): engine.receive(.linkFrame(link), bytes, &reaction)
        case .linkDrained(let link): engine.receive(.linkDrained(link), bytes, &reaction)
        case .linkClosed(let link): engine.receive(.linkClosed(link), bytes, &reaction)
        case .leave: engine.requestLeave(&reaction)
        case .removed(let node): engine.removeMembers(of: node, &reaction)
        case .hosts(let roster):
            engine.follow(roster)
            engine.kernel.adopt(version: ClusterVersion(active: roster.clusterVersion), &reaction)
        case .prices(let prices): services.directory[Spending.self].service.clusterPrices = prices
        case .neighbours(let bytes, let blobBytes): engine.quotas.setNeighbourBytes(bytes, ofBlobs: blobBytes)
        case .keys(let ring): KeyCommands.follow(ring: ring, &engine.kernel, &reaction)
        case .seeds(let addresses):
            engine.kernel.settings.seeds = addresses
            engine.receive(.seeds(addresses), bytes, &reaction)
        case .settings(let clusterSize, let clockWaitMs, let ackTimeoutMs, let isKeyOptional):
            KeyCommands.setKeyOptional(isKeyOptional, &engine.kernel, &reaction)
            engine.kernel.settings.clusterSize = clusterSize
            (engine.kernel.settings.clockWaitMs, engine.kernel.settings.ackTimeoutMs) = (clockWaitMs, ackTimeoutMs)
        case .signers(let source, let signers): services.trust(signers, from: source, &engine, &reaction)
        case .authenticationFailed(let host, let reason):
            services.noteFailedAuthentication(from: host, reason, reaction.now)
        case .archive(let result): engine.receive(archive: result, &reaction)
        case .blob(let result):
            engine.blobs.receive(
                blob: result, knowsArchive: engine.history.knowsArchivedReferences(engine.kernel), &engine.kernel,
                &reaction)
            gate.noteProgress(now: reaction.now)
        // Only a durable node has a disk.
        case .turnEnded, .disk: break
        case .processorTime, .backgroundWork: break
        }
    }

    /// Queues the input of a client. Returns false for an input that must be handled at once.
    @inline(never) private mutating func postpone(_ input: Input, _ bytes: RawSpan, now: Instant) -> Bool {
        let owner = sender(of: input, now: now)
        return postponed.keep(input, bytes, of: owner)
    }

    /// The owner to charge for a client's input; nil if it has no valid credential.
    mutating func sender(of input: Input, now: Instant) -> Owner? {
        switch input {
        case .request(_, _, let credential, _, _), .sessionOpened(_, let credential):
            owner(of: credential.identity, now: now)
        case .subjects(.opened(_, _, let identity)): owner(of: identity, now: now)
        case .subjects(let input): self[Subjects.self].caller(of: input.session)?.owner
        case .sessionText(let session, _), .sessionBinary(let session): engine.sessions.caller(of: session)?.owner
        default: nil
        }
    }

    /// Handles client inputs that were queued during a snapshot merge. While the merge lasts, it handles only those
    /// that exceed the queue's limit; afterwards, as many as the work budget allows.
    private mutating func resumeClients(_ reaction: inout Reaction) {
        let slice = engine.kernel.meter.slice()
        while postponed.isOverfull
            || !postponed.isEmpty && !engine.transfers.postponesClients(engine.kernel)
                && !engine.kernel.meter.isOver(slice)
        {
            let (input, bytes) =
                engine.transfers.postponesClients(engine.kernel) ? postponed.evict() : postponed.removeFirst()
            accept(input, bytes.span.bytes, &reaction)
            follow(&reaction)
        }
    }

    /// Computes the effects of an input. The caller decides when to release them.
    @inline(__always)
    private mutating func react(_ input: Input, _ bytes: RawSpan, inBatch: Bool, _ reaction: inout Reaction) -> Progress
    {
        let start = reaction.effects.count
        defer { engine.acks.orderReplies(from: start, &reaction) }
        if inBatch { return reactInBatch(input, bytes, &reaction) }
        reactInFull(input, bytes, &reaction)
        return .unanswered
    }

    /// Runs the first two phases of `reactInFull`. Direct handlers read no index, so the services follow a run of them
    /// only once.
    private mutating func reactInBatch(_ input: Input, _ bytes: RawSpan, _ reaction: inout Reaction) -> Progress {
        let isDirect = input.isDirect
        if !isDirect || !batch.isBurst { followInBatch(&reaction) }
        if batch.inputs == 1 { engine.kernel.beginBurst() }
        batch.add(bytes: bytes.byteCount)
        var id: RequestID?
        if case .request(let request, _, _, _, _) = input { id = request }
        let (start, heldBefore) = (reaction.effects.count, id.map { engine.acks.heldReplies(to: $0) })
        let waitingBefore = engine.acks.count
        acceptOrPostpone(input, bytes, &reaction)
        if !isDirect { followInBatch(&reaction) }
        engine.finishInBatch(&reaction)
        guard let id else {
            return engine.acks.count > max(waitingBefore, AckWaits.congestedCount) ? .congested : .unanswered
        }
        if let bytes = reaction.bodyBytes(ofReplyTo: id, from: start) { return .answered(bytes: bytes) }
        return engine.acks.heldReplies(to: id) != heldBefore ? .answered(bytes: 0) : .unanswered
    }

    @inline(__always) private mutating func followInBatch(_ reaction: inout Reaction) {
        guard !engine.kernel.notifications.isEmpty else { return }
        let stepsBefore = beginBackgroundWork(now: reaction.now)
        follow(&reaction)
        background.steps += engine.kernel.meter.total - stepsBefore
    }

    /// Handles an input, and does all the work that follows it.
    ///
    /// The order of the phases matters:
    ///
    /// 1. The input has a work limit of its own. All later phases share the turn's limit for background work.
    /// 2. Services `follow` the input's writes before any other handler reads their indexes.
    /// 3. Requests that wait for a clock, the cluster or a blob continue before the due work, which then includes the
    ///    consequences of their writes.
    /// 4. Postponed inputs and lists come after the due work, because that builds the indexes that they read.
    /// 5. The node leaves after these requests, because it refuses writes from then on.
    /// 6. Sessions advance once all applied events have been delivered. Otherwise a heartbeat could move a client's
    ///    cursor past an event that it has not received.
    /// 7. A handover comes after the last decision, because the response must cover all decisions of this node.
    /// 8. The wake-up comes last, because every phase can set a deadline.
    private mutating func reactInFull(_ input: Input, _ bytes: RawSpan, _ reaction: inout Reaction) {
        if case .turnEnded = input { return }
        if exchange(&batch, with: InputBatch()).isBurst { engine.endBurst(&reaction) }
        acceptOrPostpone(input, bytes, &reaction)

        let stepsBefore = beginBackgroundWork(now: reaction.now)
        follow(&reaction)
        resumeWaitingRequests(&reaction)
        runDueWork(&reaction)
        resumeInputsAndLists(&reaction)
        if let due = engine.kernel.leaveDue, due <= reaction.now, !engine.kernel.isLeaving { leave(&reaction) }
        advanceSessions(&reaction)
        if engine.owesHandover { services.handOver(&engine, &reaction) }
        requestWakeUp(&reaction)
        background.steps += engine.kernel.meter.total - stepsBefore
    }

    private mutating func acceptOrPostpone(_ input: Input, _ bytes: RawSpan, _ reaction: inout Reaction) {
        // After a stall, peers may have taken over this node's work. It must know that before it handles a request.
        engine.staleness.noteStall(now: reaction.now, &engine.kernel)
        engine.kernel.meter.begin(allowing: Meter.stepsPerUnit)
        if !postponesClients || !postpone(input, bytes, now: reaction.now) { accept(input, bytes, &reaction) }
        services.dispatcher.isPaused = !postponed.isEmpty
    }

    /// Limits the meter to the steps of background work that remain in this turn. Returns the meter's total so far.
    private mutating func beginBackgroundWork(now: Instant) -> Int {
        if background.turn != now { background = (now, 0) }
        let total = engine.kernel.meter.total
        engine.kernel.meter.begin(allowing: Meter.backgroundStepsPerTurn - background.steps)
        return total
    }

    /// Continues the requests that have waited for their `Hypha-Clock`, for this node to find its cluster, or for
    /// blobs.
    private mutating func resumeWaitingRequests(_ reaction: inout Reaction) {
        if !engine.transfers.postponesClients(engine.kernel) { respondToWaiters(&reaction) }
        if !earlyStreams.isEmpty, reaction.now >= engine.kernel.settledAt { openEarlyStreams(&reaction) }
        if let due = gate.wake, due <= reaction.now { openGate(&reaction) }
    }

    /// The engine goes first, because it can change the node's mode, which determines the work that services may do.
    private mutating func runDueWork(_ reaction: inout Reaction) {
        engine.advance(&reaction)
        services.updatePlans(&engine)
        if let wake = services.wake, wake <= reaction.now { services.advance(&engine, &reaction) }
        follow(&reaction)
    }

    /// Continues the inputs that a snapshot merge has postponed, and the lists that wait for an index.
    private mutating func resumeInputsAndLists(_ reaction: inout Reaction) {
        if !postponed.isEmpty {
            resumeClients(&reaction)
            services.dispatcher.isPaused = !postponed.isEmpty
        }
        if !earlyLists.isEmpty, !engine.transfers.postponesClients(engine.kernel) { respondToEarlyLists(&reaction) }
    }

    private mutating func advanceSessions(_ reaction: inout Reaction) {
        engine.advanceSessions(&reaction)
        follow(&reaction)
    }

    /// Requests one wake-up for the earliest deadline. Inputs and lists that still wait are checked again in 1 ms.
    private mutating func requestWakeUp(_ reaction: inout Reaction) {
        services.updatePlans(&engine)
        var wake = Instant.earliest(services.wake, earlyStreams.isEmpty ? nil : engine.kernel.settledAt)
        if !earlyLists.isEmpty || !postponed.isEmpty {
            wake = .earliest(wake, reaction.now.advanced(milliseconds: 1))
        }
        engine.finish(.earliest(wake, gate.wake), &reaction)
    }

    private mutating func openEarlyStreams(_ reaction: inout Reaction) {
        for id in exchange(&earlyStreams, with: []) {
            guard let kept = waiting.removeValue(forKey: id) else { continue }
            respond(kept, id, UnmetToken(), &reaction)
            follow(&reaction)
        }
    }

    private mutating func addEarlyList(_ id: RequestID, round: Int) throws(NodeError) {
        let (owner, quota) = (engine.kernel.currentRequest.caller.owner, Quota(Self.maximumEarly))
        if let refusal = quota.refusal(to: owner, held: earlyLists.count { $0.owner == owner }, total: earlyLists.count)
        {
            throw .poolIsFull(
                "too many lists are waiting for an index", quota.describe(refusal, to: owner, unit: "requests"))
        }
        earlyLists.append((id, round, owner))
    }

    /// Responds to list requests whose index now includes all earlier writes, until the meter is exhausted.
    private mutating func respondToEarlyLists(_ reaction: inout Reaction) {
        while let at = earlyLists.firstIndex(where: { id, round, _ in
            waiting[id].flatMap { services.backlog(for: $0.request) }.map { $0 >= round + 2 } ?? true
        }) {
            let id = earlyLists.remove(at: at).id
            guard let kept = waiting.removeValue(forKey: id) else { continue }
            respond(
                id, kept.request, kept.request.traits, kept.credential, kept.ack, kept.unmet, .afterBacklog, RawSpan(),
                &reaction)
            if engine.kernel.meter.isExhausted { return }
        }
    }

    /// Passes applied changes, occurrences and private events to the services, in log order. This includes writes that
    /// the services make meanwhile.
    ///
    /// Services could react to their own writes forever. Once the meter is exhausted, they therefore only update their
    /// indexes, and their background work waits for the next event loop iteration.
    mutating func follow(_ reaction: inout Reaction) {
        var hasAdvanced = false
        while !engine.kernel.notifications.isEmpty {
            services.updatePlans(&engine)
            engine.kernel.notifications.take(&changes, &occurrences)
            var concernsServices = !occurrences.isEmpty
            for change in changes {
                if services.follow(change, &engine, &reaction) { concernsServices = true }
                if case .event(let event) = change, event.isLive, event.kind.isPrivate {
                    services.deliver(event, &engine, &reaction)
                }
            }
            for occurrence in occurrences { services.notice(occurrence, &engine, &reaction) }
            guard concernsServices else { continue }
            engine.kernel.meter.charge(steps: 8 * (changes.count + occurrences.count))
            if hasAdvanced, engine.kernel.meter.isExhausted {
                services.checkConnections(&engine, &reaction)
                services.postpone(from: reaction.now)
            } else {
                services.advance(&engine, &reaction)
                hasAdvanced = true
            }
        }
    }

    /// Discards the services' derived state and rebuilds it from the log. For checkers and tests.
    package mutating func rebuild(now: Instant, into effects: inout Effects) {
        var reaction = Reaction(now: now, taking: &effects)
        engine.noteEverything()
        engine.kernel.meter.begin(allowing: .max / 2)
        follow(&reaction)
        reaction.finish(into: &effects)
    }

    private mutating func leave(_ reaction: inout Reaction) {
        services.notice(.stopping(why: "this node is leaving the cluster"), &engine, &reaction)
        services.advance(&engine, &reaction)
        engine.leave(&reaction)
        openGate(&reaction)
        follow(&reaction)
        respondToWaiters(&reaction)
    }

    // MARK: - Requests

    private mutating func admit(
        _ id: RequestID, _ request: Request, _ credential: Credential, after token: CompactVector?, _ ack: AckLevel,
        _ stage: Stage, _ bytes: RawSpan, _ reaction: inout Reaction
    ) {
        let traits = request.traits
        let ack = traits.level(for: ack)
        guard let token, !engine.kernel.hasApplied(token) else {
            return respond(id, request, traits, credential, ack, UnmetToken(), stage, bytes, &reaction)
        }
        // Only an authorised request may wait. It is checked again afterwards.
        defer { engine.kernel.currentRequest.caller = .nobody }
        do throws(NodeError) {
            try services.admit(credential, request, bodyBytes: bytes.byteCount, &engine, reaction)
        } catch {
            return refuse(id, request, error, &reaction)
        }
        switch engine.clockWaits.admit(
            id, traits, after: token, ack, bodyBytes: bytes.byteCount, &engine.acks, &engine.reading, &engine.kernel,
            &reaction)
        {
        case .respond(let unmet): respond(id, request, traits, credential, ack, unmet, .afterClock, bytes, &reaction)
        case .wait: waiting[id] = Waiting(request: request, credential: credential, ack: ack, body: bytes.array)
        case .refused: return
        }
    }

    /// Responds to the requests whose wait for their `Hypha-Clock` is over.
    private mutating func respondToWaiters(_ reaction: inout Reaction) {
        while let (id, unmet) = engine.clockWaits.nextWaiter(&engine.reading, &engine.kernel, &reaction) {
            guard let kept = waiting.removeValue(forKey: id) else { continue }
            respond(kept, id, unmet, &reaction)
            follow(&reaction)
        }
    }

    private mutating func respond(
        _ kept: Waiting, _ id: RequestID, _ unmet: UnmetToken, _ reaction: inout Reaction
    ) {
        respond(
            id, kept.request, kept.request.traits, kept.credential, kept.ack, unmet, .afterClock, kept.body.span.bytes,
            &reaction)
    }

    /// Which waits a request has already been through: the one for its `Hypha-Clock`, and the one for its service's
    /// index. This keeps a resumed request from being charged to its caller's rate limits again, or from waiting twice.
    private enum Stage {
        /// A new request whose body is known to have no reference to a blob.
        case plain
        case new, afterClock, afterBacklog

        var hasWaited: Bool { self == .afterClock || self == .afterBacklog }
    }

    private mutating func respond(
        _ id: RequestID, _ request: Request, _ traits: RequestTraits, _ credential: Credential, _ ack: AckLevel,
        _ unmet: UnmetToken, _ stage: Stage, _ bytes: RawSpan, _ reaction: inout Reaction
    ) {
        let (before, firstEffect) = (engine.kernel.ownHead, reaction.effects.count)
        var goal: AckWaits.Goal?
        let isWrite = traits.isWrite
        if isWrite { engine.kernel.beginRequest() }
        let work = engine.kernel.meter.beginRequest()
        defer { services.endRequest(work, &engine) }
        do throws(NodeError) {
            try services.admit(
                credential, request, bodyBytes: stage.hasWaited ? nil : bytes.byteCount, &engine, reaction)
            goal = try engine.acks.goal(of: ack, &engine.kernel)
            engine.kernel.currentRequest.ackLevel = ack
            if traits.needsState, !isWrite || !engine.kernel.allows(.read) { try engine.kernel.checkReadable() }
            if traits.isList, stage != .afterBacklog, let round = services.backlog(for: request) {
                try addEarlyList(id, round: round)
                waiting[id] = Waiting(request: request, credential: credential, ack: ack, body: [], unmet: unmet)
                return
            }
            engine.kernel.currentRequest.isHandlingClient = !traits.frees
            defer { engine.kernel.currentRequest.isHandlingClient = false }
            do throws(NodeError) {
                engine.kernel.currentRequest.beginWrite()
                if stage != .plain, isWrite {
                    try BlobReferences.admit(
                        in: bytes, now: reaction.now, &engine.quotas, &engine.blobs, &engine.kernel)
                }
                if let handler = request.directHandler {
                    try services.run(direct: handler, request.parameters, bytes, for: .request(id), &engine, &reaction)
                } else {
                    try run(request, for: .request(id), bytes, &reaction)
                }
            } catch {
                throw services.denied(error, engine, reaction)
            }
            if let error = engine.kernel.currentRequest.partialDenial.take() {
                _ = services.denied(error, engine, reaction)
            }
        } catch {
            if traits.kind == .stream, error.category == .notReady, request.dialect.streamsToBrowsers {
                if reaction.now < engine.kernel.settledAt, !engine.kernel.isLeaving,
                    earlyStreams.count < Self.maximumEarly
                {
                    earlyStreams.append(id)
                    waiting[id] = Waiting(request: request, credential: credential, ack: ack, body: bytes.array)
                } else {
                    engine.responses.postpone(id, error, &engine.kernel, &reaction)
                }
            } else {
                refuse(id, request, error, &reaction)
            }
        }
        engine.responses.complete(
            id, traits, goal, unmet, after: before, firstEffect: firstEffect, &engine.acks, &engine.reading,
            &engine.blobs, &engine.kernel, &reaction)
        if isWrite { engine.kernel.endRequest(&reaction) }
    }

    /// Runs the handler of a request's route.
    @inline(never) private mutating func run(
        _ request: Request, for client: Call.Client, _ body: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) {
        var call = Call(client: client, startedAt: reaction.now)
        if request.hasAttachment { call.attachment = request.attachment }
        switch request.route {
        case .failure(let refusal): throw refusal.error
        case .success(let endpoint):
            switch endpoint.target {
            case .service(let handler, _):
                var parameters = request.parameters
                var changed: [UInt8]?
                if let key = parameters.headers.removeValue(forKey: IdempotencyKey.header) {
                    let caller = engine.kernel.currentRequest.caller
                    changed = try IdempotencyKey.body(body, withIDFrom: key, endpoint, parameters, caller)
                    call.hasIdempotencyKey = true
                }
                let (source, bytes) = (Job.Source.route(endpoint, parameters), changed ?? [])
                try services.run(
                    handler, parameters, source, call, changed == nil ? body : bytes.span.bytes, &engine, &reaction)
            case .node(let handler):
                var decision = try Decision(handler(&self, request, body, &reaction))
                endpoint.linkNextPage(&decision.head, of: request.parameters)
                reaction.reply(call.request ?? RequestID(.max), decision.head) { $0 += decision.body }
            case .exchange, .server:
                throw NodeError(.notImplemented, "\(request.description.shown) is available only over HTTP")
            }
        }
    }

    private mutating func refuse(_ id: RequestID, _ request: Request, _ error: NodeError, _ reaction: inout Reaction) {
        let (head, body) = request.dialect.response(to: error)
        engine.kernel.counters.refused += 1
        engine.kernel.counters.noteIfUnreadable(error)
        reaction.reply(id, head) { $0 += body }
    }

    /// Gives a session on `/ws` the rights of its new credential.
    private mutating func authenticate(
        _ session: SessionID, _ identity: Credential.Identity, _ ref: [UInt8]?, _ reaction: inout Reaction
    ) {
        guard let old = engine.sessions[session]?.caller else { return }
        defer { engine.kernel.currentRequest.caller = .nobody }
        do throws(NodeError) {
            try services.admit(Credential(old.agent, identity), &engine, reaction)
            let new = engine.kernel.currentRequest.caller
            guard engine.change(session, to: new, &reaction) else { return }
            let name = new.rights.subject
            engine.sessions.send("authenticated", to: session, ref: ref, &reaction) { out in
                out.append(constant: ",\"subject\":")
                out.append(json: name)
            }
        } catch {
            engine.kernel.counters.refused += 1
            engine.sessions.send("error", to: session, ref: ref, &reaction) { error.appendFields(to: &$0) }
        }
    }

    /// Authenticates a client that has connected to `/ws`, and opens or refuses its session.
    private mutating func open(_ session: SessionID, _ credential: Credential, _ reaction: inout Reaction) {
        defer { engine.kernel.currentRequest.caller = .nobody }
        do throws(NodeError) {
            try services.admit(credential, &engine, reaction)
            engine.opened(session, .webSocket, agent: credential.agent, &reaction)
        } catch {
            engine.kernel.counters.refused += 1
            // 1008 tells a client that its token is invalid, and 1013 that it should try again.
            let code: UInt16 = error.category == .notReady ? 1_013 : 1_008
            reaction.effects.append(.close(session, code: code, reason: String(error.message.prefix(120))))
        }
    }

    /// Runs a read immediately and without side effects, including writes that are not on disk yet. For checkers and
    /// tests. `blobs` returns the contents of a blob that the request needs.
    package mutating func look(
        _ request: Request, now: Instant, blobs: (BlobDigest) -> [UInt8]? = { _ in nil }
    ) -> (status: UInt16, body: [UInt8]) {
        let store = engine.blobs
        defer { engine.blobs = store }
        var response = lookOnce(request, now: now)
        while response.status == 503, engine.blobs.loadAwaited(from: blobs, now: now) {
            response = lookOnce(request, now: now)
        }
        return response
    }

    private mutating func lookOnce(_ request: Request, now: Instant) -> (status: UInt16, body: [UInt8]) {
        guard !request.traits.isWrite, !request.traits.needsState || engine.kernel.allows(.read) else {
            return (503, [])
        }
        var effects = Effects()
        var reaction = Reaction(now: now, taking: &effects)
        engine.kernel.currentRequest.caller = .node
        let work = engine.kernel.meter.beginRequest()
        defer { services.endRequest(work, &engine) }
        do throws(NodeError) {
            try run(request, for: .none, RawSpan(), &reaction)
        } catch {
            return (error.status, [])
        }
        for case .reply(_, let reply, let body) in reaction.effects {
            return (reply.status, Array(reaction.bytes[body]))
        }
        return (503, [])
    }

    /// Handles a command on `/ws`.
    private mutating func perform(
        _ known: Router.CommandEntry?, _ session: SessionID, _ bytes: RawSpan, mayRefer: Bool,
        _ reaction: inout Reaction
    ) {
        // A client can send frames before the server has closed a session that the core refused or ended.
        guard engine.sessions.adoptCaller(of: session, &engine.kernel) else { return }
        let work = engine.kernel.meter.beginRequest()
        defer {
            engine.kernel.currentRequest.isHandlingClient = false
            services.endRequest(work, &engine)
        }
        engine.kernel.beginRequest()
        do throws(NodeError) {
            try services.checkKeptCaller(&engine, reaction)
            try services.charge(bytes: bytes.byteCount, engine, reaction)
            let command = if let known { known } else { try services.dispatcher.router.requireCommand(for: bytes) }
            // Extract the command's `ref`, which the reply repeats. Handlers on the hot path (`.direct`) skip this,
            // because they find it while they scan the message.
            var ref: [UInt8]?
            if !command.isDirect {
                ref = try CommandEnvelope.ref(CommandEnvelope.field("ref", in: bytes), in: bytes)
            }
            try engine.kernel.check(command.signature.needs)
            engine.kernel.currentRequest.beginWrite()
            engine.kernel.currentRequest.isHandlingClient = !command.signature.traits.frees
            if mayRefer {
                try BlobReferences.admit(in: bytes, now: reaction.now, &engine.quotas, &engine.blobs, &engine.kernel)
            }
            let call = Call(client: .command(session, ref: ref), startedAt: reaction.now)
            try services.run(command.handler, RequestParameters(), .command(command), call, bytes, &engine, &reaction)
        } catch {
            engine.kernel.counters.refused += 1
            engine.kernel.counters.noteIfUnreadable(error)
            let ref = try? CommandEnvelope.ref(CommandEnvelope.field("ref", in: bytes), in: bytes)
            engine.sessions.send(
                error: services.denied(error, engine, reaction).json.encoded(), to: session, ref: ref, &reaction)
        }
        engine.kernel.endRequest(&reaction)
    }
}
