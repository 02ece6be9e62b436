import Engine
import Gossip
import JSON
import ServiceKit

/// The services of one node, and the dispatcher that runs their handlers.
///
/// A change or an occurrence goes only to the services that follow it, and wakes them. So does a mutating access through
/// the directory, such as that of a handler. A *round* (`advance`) runs the background work of the services that are
/// awake. The cost of an input therefore depends on the services that it concerns, and not on how many there are.
struct ServiceSet: Sendable {
    let directory = ServiceDirectory()
    var dispatcher: Dispatcher
    /// The `Access` service, cached because every request needs it.
    let accessEntry: ServiceDirectory.Entry<Access>
    /// In the order of `Router.services`, which numbers them.
    let hosts: [any ServiceHost]
    private let followers: Followers
    private(set) var schedule: ServiceSchedule
    private var postponed: Instant?
    /// The level for which the plans in `schedule` were computed.
    private var level = BackgroundLevel.nothing
    /// Whether the services have run since their invariants were last checked.
    private var isUnchecked = false
    /// The service whose sleep `checkInvariants` has tested last.
    private var lastProbed = 0

    init(_ router: Router) {
        func host<Owner: Service & ~Copyable>(_ type: Owner.Type, _ directory: ServiceDirectory) -> any ServiceHost {
            Host(entry: directory.add(Owner()))
        }
        dispatcher = Dispatcher(directory, router)
        hosts = router.services.map { [directory] in host($0, directory) }
        followers = Followers(hosts.map(\.interests))
        schedule = ServiceSchedule(count: hosts.count)
        accessEntry = directory[Access.self]
        schedule.wake(followers.everyone)
        for type in router.services { type.configure(directory) }
        directory[Imports.self].service.rules = router.exports
    }

    /// When the next round is due; nil for never. Call `updatePlans` first.
    var wake: Instant? {
        // Connections end with their credentials in every mode.
        let others = Instant.earliest(dispatcher.wake, access.connectionsDue)
        return .earliest(.earliest(schedule.firstDeadline, postponed), others)
    }

    /// The kinds of events that a service or a waiting request may need.
    @inline(__always) private var followedEvents: EventKinds {
        directory.hasTouched || schedule.hasOutdated ? .all : schedule.events.union(dispatcher.followedEvents)
    }

    /// The progress counter (`Reconciler.backlog`) of the service whose index a list request reads, if that index is
    /// behind; nil if the request need not wait.
    func backlog(for request: Request) -> Int? {
        guard case .service(_, let owner)? = request.endpoint?.target else { return nil }
        let source = request.endpoint?.operation.listSource.map { ObjectIdentifier($0) } ?? owner
        return hosts[directory.number(of: source)].backlog
    }

    // MARK: - Requests

    /// Runs a handler for the current caller.
    mutating func run(
        _ handler: Handler, _ parameters: RequestParameters, _ source: @autoclosure () -> Job.Source, _ call: Call,
        _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        guard case .direct(let handler) = handler else {
            let source = source()
            // A node that cannot write refuses the request before it parses the body.
            if case .route(let endpoint, _) = source, endpoint.operation.traits.needsWritable {
                try engine.kernel.checkWritable()
            }
            return try dispatcher.start(Job(source, call, body: body), body, &engine, &reaction)
        }
        try run(direct: handler, parameters, body, for: call.client, &engine, &reaction)
    }

    /// Runs a handler on the hot path. Such a handler has no access to a service's state, so the cached set of event
    /// kinds that services follow stays valid, and new events of other kinds are not passed to the services.
    @inline(__always) mutating func run(
        direct handler: DirectHandler, _ parameters: RequestParameters, _ body: RawSpan, for client: Call.Client,
        _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.run(handler, parameters, body, for: client, directory, followed: followedEvents, &reaction)
    }

    // MARK: - Following the log

    /// Defers `advance` to the next event loop iteration, because this one has used its budget.
    mutating func postpone(from now: Instant) { postponed = now.advanced(milliseconds: 1) }

    /// Passes a change to its followers. Returns false for an event that nothing follows; otherwise `advance` must be
    /// called afterwards.
    mutating func follow(_ change: Change, _ engine: inout Engine, _ reaction: inout Reaction) -> Bool {
        var services: ServiceMask
        switch change {
        case .event(let event):
            services = schedule.followers(of: event.kind)
            if services.isEmpty, !dispatcher.followedEvents.contains(EventKinds(event.kind)) { return false }
        case .document(let kind, _):
            services = followers.of(kind)
            services.formUnion(schedule.followingEverything)
        case .everything: services = followers.everyone
        }
        schedule.wake(services)
        engine.withTransaction(directory, &reaction) { [hosts] tx in
            while let number = services.popFirst() { hosts[number].follow(change, tx) }
            dispatcher.follow(change, tx)
        }
        return true
    }

    /// Sends an event of a private kind to the clients that may see it. Call it after `follow`.
    func deliver(_ event: AppliedEvent, _ engine: inout Engine, _ reaction: inout Reaction) {
        var services = schedule.followers(of: event.kind)
        engine.withTransaction(directory, &reaction) { tx in
            while let number = services.popFirst() { hosts[number].deliver(event, &tx) }
        }
    }

    mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        var services = followers.of(occurrence)
        schedule.wake(services)
        engine.withTransaction(directory, &reaction) { [hosts] tx in
            while let number = services.popFirst() { hosts[number].notice(occurrence, &tx) }
        }
        dispatcher.notice(occurrence, &engine, &reaction)
    }

    /// Runs the background work of the services that are awake or due, and then continues the waiting requests.
    mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        // Check credentials first, so that no service delivers anything to a client whose access has ended.
        checkConnections(&engine, &reaction)
        // If notifications are pending, such as for sessions that the check has just closed, services must get them
        // first. `NodeCore.follow` delivers them and then calls this method again.
        guard !engine.kernel.notifications.hasOccurrences else { return }
        followLevel(of: engine)
        (postponed, isUnchecked) = (nil, true)
        schedule.wake(directory.takeTouched())
        schedule.beginRound(at: reaction.now)
        engine.withTransaction(directory, &reaction) { [directory] tx in
            var next = 0
            // A service that an earlier one wakes runs in this round. One that a later one wakes runs in the next.
            while let number = schedule.awake.first(from: next) {
                let hasWorkLeft = hosts[number].advance(at: level, &tx)
                schedule.noteRun(of: number, hasWorkLeft: hasWorkLeft)
                schedule.wake(directory.takeTouched())
                schedule.wake(directory.dependents(of: number))
                next = number + 1
            }
        }
        dispatcher.advance(&engine, &reaction)
    }

    /// Responds to the peers that take over keys from this node, unless a service still has to finish a decision.
    func handOver(_ engine: inout Engine, _ reaction: inout Reaction) {
        let isHeld = engine.withTransaction(directory, &reaction) { tx in hosts.contains { $0.delaysHandover(tx) } }
        if !isHeld { engine.handover.handOver(&engine.kernel, &reaction) }
    }

    /// Asks the services whose state may have changed for their new plans.
    mutating func updatePlans(_ engine: inout Engine) {
        followLevel(of: engine)
        dispatcher.takeWakeups(&engine)
        guard directory.hasTouched || schedule.hasOutdated else { return }
        schedule.wake(directory.takeTouched())
        while let number = schedule.popOutdated() { schedule.update(number, to: hosts[number].plan(at: level)) }
    }

    /// Wakes all services if the node's mode allows more or less work than before.
    private mutating func followLevel(of engine: borrowing Engine) {
        let before = exchange(&level, with: engine.kernel.backgroundLevel)
        guard level != before else { return }
        schedule.wake(followers.everyone)
        // The work that the earlier mode has forbidden is due at once.
        if level > before { postponed = Instant(microseconds: 0) }
    }

    // MARK: - Checks and metrics

    /// Checks the services' invariants, if they have run since the last call and their state is complete.
    mutating func checkInvariants(_ engine: inout Engine, _ reaction: inout Reaction) {
        dispatcher.checkInvariants()
        guard engine.kernel.allows(.read), engine.kernel.notifications.isEmpty, exchange(&isUnchecked, with: false)
        else { return }
        let meter = engine.kernel.meter
        meter.unmetered {
            engine.withTransaction(directory, &reaction) { [hosts] tx in for host in hosts { host.checkInvariants(tx) }
            }
            guard !directory.hasTouched, !schedule.hasOutdated, level == engine.kernel.backgroundLevel else { return }
            for number in hosts.indices { checkPlan(of: number) }
            probeNextSleeper(&engine, &reaction)
        }
    }

    private func checkPlan(of number: Int) {
        let (plan, recorded) = (hosts[number].plan(at: level), schedule.plans[number])
        precondition(plan == recorded, "\(hosts[number].name) has the plan \(plan), but the core has \(recorded)")
    }

    /// Runs the background work of one sleeping service, and traps if it had any. Such work depends on state that the
    /// service does not follow. Each call takes one service, because running them all would hide stale indexes.
    private mutating func probeNextSleeper(_ engine: inout Engine, _ reaction: inout Reaction) {
        lastProbed = (lastProbed + 1) % hosts.count
        let (host, plan) = (hosts[lastProbed], schedule.plans[lastProbed])
        let isDue = plan.deadline.map { $0 <= reaction.now } ?? false
        guard !schedule.awake.contains(lastProbed), !plan.followsEverything, !isDue else { return }
        let (head, wakeups) = (engine.kernel.lastOwnEntry, engine.kernel.notifications.wakeups.count)
        _ = engine.withTransaction(directory, &reaction) { [level] tx in host.advance(at: level, &tx) }
        let effects = reaction.effects
        precondition(engine.kernel.lastOwnEntry == head, "\(host.name) was asleep, but had something to write")
        precondition(effects.isEmpty, "\(host.name) was asleep, but had the effects \(effects)")
        precondition(
            engine.kernel.notifications.isEmpty && engine.kernel.notifications.wakeups.count == wakeups,
            "\(host.name) was asleep, but had notifications")
        checkPlan(of: lastProbed)
    }

    /// The levels of the engine's quotas, and of those that services count themselves.
    func levels(_ engine: borrowing Engine) -> [Level] {
        let settings = engine.kernel.settings
        // A service's own count replaces the number of its documents.
        let own = hosts.flatMap { $0.levels(settings) }
        return engine.quotas.levels(engine.learning, engine.blobs, engine.kernel).filter { level in
            !own.contains { $0.name == level.name }
        } + own
            + dispatcher.parked.levels
    }

    func measure(into out: inout MetricsWriter, _ engine: inout Engine, _ reaction: inout Reaction) {
        engine.withTransaction(directory, &reaction) { tx in for host in hosts { host.measure(into: &out, tx) } }
        dispatcher.measure(into: &out)
    }
}
