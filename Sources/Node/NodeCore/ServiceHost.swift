import Engine
import Gossip
import JSON
import ServiceKit

/// A type-erased service with its reconcilers.
protocol ServiceHost: AnyObject, Sendable {
    var name: String { get }
    var interests: Interests { get }
    var backlog: Int? { get }
    func levels(_ settings: NodeSettings) -> [Level]
    func delaysHandover(_ tx: borrowing Transaction) -> Bool
    func follow(_ change: Change, _ tx: borrowing Transaction)
    func deliver(_ event: AppliedEvent, _ tx: inout Transaction)
    func notice(_ occurrence: Occurrence, _ tx: inout Transaction)
    /// Runs the background work. Returns whether some of it is left.
    func advance(at level: BackgroundLevel, _ tx: inout Transaction) -> Bool
    func plan(at level: BackgroundLevel) -> ServicePlan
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
    let hasWork: @Sendable () -> Bool

    init<Owner>(_ reconciler: Reconciler<Owner>, _ entry: ServiceDirectory.Entry<Owner>) {
        follow = { reconciler.follow($0, &entry.unobserved) }
        notice = { reconciler.follow($0, &entry.unobserved) }
        run = { reconciler.run(&entry.unobserved, &$0) }
        wake = { reconciler.wake(&entry.unobserved, at: $0) }
        backlog = { reconciler.backlog(&entry.unobserved) }
        hasWork = { reconciler.hasWork(&entry.unobserved) }
    }
}

/// Background work that is bound to its service.
private struct BoundWork: Sendable {
    let level: BackgroundLevel
    let run: @Sendable (inout Transaction) -> Void
    let wake: @Sendable () -> Instant?

    init<Owner>(_ work: BackgroundWork<Owner>, _ entry: ServiceDirectory.Entry<Owner>) {
        level = work.level
        run = { work.run(&entry.unobserved, &$0) }
        wake = { work.wake?(&entry.unobserved) }
    }
}

/// The arrays are not generic, because each loop over a generic array looks up metadata, which costs more than the work
/// of an idle service.
final class Host<Owner: Service>: ServiceHost {
    private let entry: ServiceDirectory.Entry<Owner>
    private let reconcilers: [BoundReconciler]
    private let background: [BoundWork]

    init(entry: ServiceDirectory.Entry<Owner>) {
        self.entry = entry
        reconcilers = Owner.reconcilers.map { BoundReconciler($0, entry) }
        background = Owner.background.map { BoundWork($0, entry) }
    }

    var name: String { "\(Owner.self)" }

    var interests: Interests {
        Owner.reconcilers.reduce(into: Owner.interests) { $0.formUnion($1.interests(&entry.unobserved)) }
    }

    var backlog: Int? { reconcilers.compactMap { $0.backlog() }.first }

    func delaysHandover(_ tx: borrowing Transaction) -> Bool { entry.service.delaysHandover(tx) }

    /// Accesses the service in place. Reading it through the class would copy it.
    private func inPlace<Result>(_ work: (inout Owner) -> Result) -> Result { work(&entry.unobserved) }

    func follow(_ change: Change, _ tx: borrowing Transaction) {
        if case .event(let event) = change {
            guard inPlace({ $0.followedEvents }).contains(EventKinds(event.kind)) else { return }
        } else {
            for reconciler in reconcilers { reconciler.follow(change) }
        }
        entry.unobserved.apply(change, tx)
    }

    func deliver(_ event: AppliedEvent, _ tx: inout Transaction) { entry.unobserved.deliver(event, &tx) }

    func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        for reconciler in reconcilers { reconciler.notice(occurrence) }
        entry.unobserved.notice(occurrence, &tx)
    }

    func advance(at level: BackgroundLevel, _ tx: inout Transaction) -> Bool {
        for reconciler in reconcilers { reconciler.run(&tx) }
        for work in background where work.level <= level {
            tx.meter.beginUnit()
            work.run(&tx)
        }
        return tx.meter.isExhausted || reconcilers.contains { $0.hasWork() }
    }

    func plan(at level: BackgroundLevel) -> ServicePlan {
        var plan = inPlace { ServicePlan(events: $0.followedEvents, followsEverything: $0.followsEverything) }
        for reconciler in reconcilers { plan.deadline = .earliest(plan.deadline, reconciler.wake(level)) }
        for work in background where work.level <= level { plan.deadline = .earliest(plan.deadline, work.wake()) }
        return plan
    }

    func checkInvariants(_ tx: borrowing Transaction) { inPlace { $0.checkInvariants(tx) } }

    func levels(_ settings: NodeSettings) -> [Level] { inPlace { $0.levels(settings) } }

    func measure(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        inPlace { $0.measure(into: &out) }
        entry.service.measureAgents(into: &out, tx)
    }
}
