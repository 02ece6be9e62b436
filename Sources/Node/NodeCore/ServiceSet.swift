import Engine
import Gossip
import JSON
import ServiceKit

/// The services of one node, and the dispatcher that runs their handlers.
struct ServiceSet: Sendable {
    let directory = ServiceDirectory()
    var dispatcher: Dispatcher
    /// The `Access` service, cached because every request needs it.
    let accessEntry: ServiceDirectory.Entry<Access>
    private let hosts: [any ServiceHost], hostsByType: [ObjectIdentifier: any ServiceHost]
    /// The earliest wake time of any service, and the event kinds that any service follows; nil if `schedule` must
    /// recompute them.
    var due: (wake: Instant?, events: EventKinds)?
    private var postponed: Instant?
    /// The level for which `due` was computed.
    private var level = BackgroundLevel.nothing
    /// Whether the services have run since their invariants were last checked.
    private var isUnchecked = false

    init(_ router: Router) {
        func host<Owner: Service>(_ type: Owner.Type, _ directory: ServiceDirectory) -> any ServiceHost {
            Host(entry: directory.add(Owner()))
        }
        dispatcher = Dispatcher(directory, router)
        hosts = router.services.map { [directory] in host($0, directory) }
        hostsByType = Dictionary(hosts.map { ($0.type, $0) }) { first, _ in first }
        accessEntry = directory[Access.self]
        for type in router.services { type.configure(directory) }
        directory[Imports.self].service.rules = router.exports
    }

    /// The earliest wake time of any service; nil for never.
    var wake: Instant? { .earliest(due?.wake, postponed) }

    /// The progress counter (`Reconciler.backlog`) of the service whose index a list request reads, if that index is
    /// behind; nil if the request need not wait.
    func backlog(for request: Request) -> Int? {
        guard case .service(_, let owner)? = request.endpoint?.target else { return nil }
        let source = request.endpoint?.operation.listSource.map { ObjectIdentifier($0) } ?? owner
        return hostsByType[source]?.backlog
    }

    // MARK: - Requests

    /// Runs a handler for the current caller.
    mutating func run(
        _ handler: Handler, _ parameters: RequestParameters, _ source: @autoclosure () -> Job.Source, _ call: Call,
        _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        guard case .direct(let handler) = handler else {
            due = nil
            let source = source()
            // A node that cannot write refuses the request before it parses the body.
            if case .route(let endpoint, _) = source, endpoint.operation.traits.needsWritable {
                try engine.checkWritable()
            }
            return try dispatcher.start(Job(source, call, body: body), body, &engine, &reaction)
        }
        try run(direct: handler, parameters, body, for: call.client, &engine, &reaction)
    }

    /// Runs a handler on the hot path. Such a handler has no access to a service's state, so the cached set of event
    /// kinds that services follow stays valid, and new events of other kinds are not passed to the services.
    @inline(__always) func run(
        direct handler: DirectHandler, _ parameters: RequestParameters, _ body: RawSpan, for client: Call.Client,
        _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.run(handler, parameters, body, for: client, directory, followed: due?.events ?? .all, &reaction)
    }

    // MARK: - Following the log

    /// Defers `advance` to the next event loop iteration, because this one has used its budget.
    mutating func postpone(from now: Instant) { postponed = now.advanced(milliseconds: 1) }

    /// Passes a change to the services. Returns false if none of them follows it; otherwise `advance` must be called
    /// afterwards.
    mutating func follow(_ change: Change, _ engine: inout Engine, _ reaction: inout Reaction) -> Bool {
        if case .event(let event) = change, let due, !due.events.contains(EventKinds(event.kind)) { return false }
        engine.withTransaction(directory, &reaction) { [hosts] tx in
            for host in hosts { host.follow(change, tx) }
            dispatcher.follow(change, tx)
        }
        return true
    }

    /// Sends an event of a private kind to the clients that may see it.
    func deliver(_ event: AppliedEvent, _ engine: inout Engine, _ reaction: inout Reaction) {
        engine.withTransaction(directory, &reaction) { tx in for host in hosts { host.deliver(event, &tx) } }
    }

    mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        engine.withTransaction(directory, &reaction) { [hosts] tx in for host in hosts { host.notice(occurrence, &tx) }
        }
        dispatcher.notice(occurrence, &engine, &reaction)
        due = nil
    }

    /// Runs the services' due work, and then continues the waiting requests.
    mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        // Check credentials first, so that no service delivers anything to a client whose access has ended.
        checkConnections(&engine, &reaction)
        // If notifications are pending, such as for sessions that the check has just closed, services must get them
        // first. `NodeCore.follow` delivers them and then calls this method again.
        guard !engine.notifications.hasOccurrences else { return }
        (postponed, level, isUnchecked) = (nil, engine.backgroundLevel, true)
        engine.withTransaction(directory, &reaction) { [hosts, level] tx in
            for host in hosts { host.advance(at: level, &tx) }
        }
        dispatcher.advance(&engine, &reaction)
        due = nil
    }

    /// Responds to the peers that take over keys from this node, unless a service still has to finish a decision.
    func handOver(_ engine: inout Engine, _ reaction: inout Reaction) {
        let isHeld = engine.withTransaction(directory, &reaction) { tx in hosts.contains { $0.delaysHandover(tx) } }
        if !isHeld { engine.handOver(&reaction) }
    }

    /// Recomputes the services' next wake time, if it may have changed.
    mutating func schedule(_ engine: inout Engine) {
        let before = exchange(&level, with: engine.backgroundLevel)
        guard due == nil || level != before else { return }
        // The work that the earlier mode has forbidden is due at once.
        if level > before { postponed = Instant(microseconds: 0) }
        dispatcher.takeWakeups(&engine)
        // Connections end with their credentials in every mode.
        var plan = (wake: Instant.earliest(dispatcher.wake, access.connectionsDue), events: dispatcher.followedEvents)
        for host in hosts { host.plan(at: level, &plan.wake, &plan.events) }
        due = plan
    }

    /// Updates `due` after a call into one service that affects the others only through its writes. The wake time may
    /// stay earlier than necessary.
    mutating func reschedule(_ service: any Service.Type, _ engine: borrowing Engine) {
        guard var plan = due, engine.notifications.wakeups.isEmpty else { return due = nil }
        hostsByType[ObjectIdentifier(service)]?.plan(at: level, &plan.wake, &plan.events)
        due = plan
    }

    /// Checks the services' invariants, if they have run since the last call and their state is complete.
    mutating func checkInvariants(_ engine: inout Engine, _ reaction: inout Reaction) {
        dispatcher.checkInvariants()
        guard engine.allows(.read), engine.notifications.isEmpty, exchange(&isUnchecked, with: false) else { return }
        engine.meter.unmetered {
            engine.withTransaction(directory, &reaction) { [hosts] tx in for host in hosts { host.checkInvariants(tx) }
            }
        }
    }

    /// The levels of the engine's quotas, and of those that services count themselves.
    func levels(_ engine: borrowing Engine) -> [Level] {
        let settings = engine.settings
        // A service's own count replaces the number of its documents.
        let own = hosts.flatMap { $0.levels(settings) }
        return engine.levels.filter { level in !own.contains { $0.name == level.name } } + own
            + dispatcher.parked.levels
    }

    func measure(into out: inout MetricsWriter, _ engine: inout Engine, _ reaction: inout Reaction) {
        engine.withTransaction(directory, &reaction) { tx in for host in hosts { host.measure(into: &out, tx) } }
        dispatcher.measure(into: &out)
    }
}

/// A type-erased service with its reconcilers.
private protocol ServiceHost: AnyObject, Sendable {
    var type: ObjectIdentifier { get }
    var backlog: Int? { get }
    func levels(_ settings: NodeSettings) -> [Level]
    func delaysHandover(_ tx: borrowing Transaction) -> Bool
    func follow(_ change: Change, _ tx: borrowing Transaction)
    func deliver(_ event: AppliedEvent, _ tx: inout Transaction)
    func notice(_ occurrence: Occurrence, _ tx: inout Transaction)
    func advance(at level: BackgroundLevel, _ tx: inout Transaction)
    func plan(at level: BackgroundLevel, _ wake: inout Instant?, _ events: inout EventKinds)
    func checkInvariants(_ tx: borrowing Transaction)
    func measure(into out: inout MetricsWriter, _ tx: borrowing Transaction)
}

/// A reconciler that is bound to its service.
private struct BoundReconciler: Sendable {
    let follow: @Sendable (Change) -> Void
    let notice: @Sendable (Occurrence) -> Void
    let run: @Sendable (inout Transaction) -> Void
    let wake: @Sendable (BackgroundLevel) -> Instant?
    let backlog: @Sendable () -> Int?

    init<Owner>(_ reconciler: Reconciler<Owner>, _ entry: ServiceDirectory.Entry<Owner>) {
        follow = { reconciler.follow($0, &entry.service) }
        notice = { reconciler.follow($0, &entry.service) }
        run = { reconciler.run(&entry.service, &$0) }
        wake = { reconciler.wake(&entry.service, at: $0) }
        backlog = { reconciler.backlog(&entry.service) }
    }
}

/// Background work that is bound to its service.
private struct BoundWork: Sendable {
    let level: BackgroundLevel
    let run: @Sendable (inout Transaction) -> Void
    let wake: @Sendable () -> Instant?

    init<Owner>(_ work: BackgroundWork<Owner>, _ entry: ServiceDirectory.Entry<Owner>) {
        level = work.level
        run = { work.run(&entry.service, &$0) }
        wake = { work.wake?(&entry.service) }
    }
}

/// The methods run for every service on most inputs. The arrays are not generic, because each loop over a generic array
/// looks up metadata, which costs more than the work of an idle service.
private final class Host<Owner: Service>: ServiceHost {
    private let entry: ServiceDirectory.Entry<Owner>
    private let reconcilers: [BoundReconciler]
    private let background: [BoundWork]

    init(entry: ServiceDirectory.Entry<Owner>) {
        self.entry = entry
        reconcilers = Owner.reconcilers.map { BoundReconciler($0, entry) }
        background = Owner.background.map { BoundWork($0, entry) }
    }

    var type: ObjectIdentifier { ObjectIdentifier(Owner.self) }
    var backlog: Int? { reconcilers.compactMap { $0.backlog() }.first }

    func delaysHandover(_ tx: borrowing Transaction) -> Bool { entry.service.delaysHandover(tx) }

    /// Accesses the service in place. Reading it through the class would copy it.
    private func inPlace<Result>(_ work: (inout Owner) -> Result) -> Result { work(&entry.service) }

    func follow(_ change: Change, _ tx: borrowing Transaction) {
        if case .event(let event) = change {
            guard inPlace({ $0.followedEvents }).contains(EventKinds(event.kind)) else { return }
        } else {
            for reconciler in reconcilers { reconciler.follow(change) }
        }
        entry.service.apply(change, tx)
    }

    func deliver(_ event: AppliedEvent, _ tx: inout Transaction) { entry.service.deliver(event, &tx) }

    func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        for reconciler in reconcilers { reconciler.notice(occurrence) }
        entry.service.notice(occurrence, &tx)
    }

    func advance(at level: BackgroundLevel, _ tx: inout Transaction) {
        for reconciler in reconcilers { reconciler.run(&tx) }
        for work in background where work.level <= level {
            tx.meter.beginUnit()
            work.run(&tx)
        }
    }

    func plan(at level: BackgroundLevel, _ wake: inout Instant?, _ events: inout EventKinds) {
        for reconciler in reconcilers { wake = .earliest(wake, reconciler.wake(level)) }
        for work in background where work.level <= level { wake = .earliest(wake, work.wake()) }
        events.formUnion(inPlace { $0.followedEvents })
    }

    func checkInvariants(_ tx: borrowing Transaction) { inPlace { $0.checkInvariants(tx) } }

    func levels(_ settings: NodeSettings) -> [Level] { inPlace { $0.levels(settings) } }

    func measure(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        inPlace { service in
            service.measure(into: &out)
            service.measureAgents(into: &out, tx)
        }
    }
}
