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
private final class BoundReconciler: Sendable {
    let withQueue: @Sendable ((inout ReconcileQueue) -> Void) -> Void
    let run: @Sendable (inout Transaction) -> Void
    let backlog: @Sendable () -> Int?

    init<Owner: ~Copyable>(_ reconciler: Reconciler<Owner>, _ entry: ServiceDirectory.Entry<Owner>) {
        withQueue = { [queue = reconciler.queue] in queue(&entry.unobserved, $0) }
        run = { reconciler.run(&entry.unobserved, &$0) }
        backlog = { reconciler.backlog(&entry.unobserved) }
    }
}

/// Background work that is bound to its service.
private final class BoundWork: Sendable {
    let level: BackgroundLevel
    let run: @Sendable (inout Transaction) -> Void
    let wake: @Sendable () -> Instant?

    init<Owner: ~Copyable>(_ work: BackgroundWork<Owner>, _ entry: ServiceDirectory.Entry<Owner>) {
        level = work.level
        run = { work.run(&entry.unobserved, &$0) }
        wake = { work.wake?(&entry.unobserved) }
    }
}

/// The arrays are not generic, because each loop over a generic array looks up metadata, which costs more than the work
/// of an idle service. Their elements are objects, so that a loop retains one reference instead of each closure.
final class Host<Owner: Service & ~Copyable>: ServiceHost {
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
        var interests = Owner.interests
        for reconciler in reconcilers { reconciler.withQueue { interests.formUnion($0.interests) } }
        return interests
    }

    var backlog: Int? { reconcilers.compactMap { $0.backlog() }.first }

    func delaysHandover(_ tx: borrowing Transaction) -> Bool { entry.service.delaysHandover(tx) }

    func follow(_ change: Change, _ tx: borrowing Transaction) {
        if case .event(let event) = change {
            guard entry.unobserved.followedEvents.contains(EventKinds(event.kind)) else { return }
        } else {
            for reconciler in reconcilers { reconciler.withQueue { $0.note(change) } }
        }
        entry.unobserved.apply(change, tx)
    }

    func deliver(_ event: AppliedEvent, _ tx: inout Transaction) { entry.unobserved.deliver(event, &tx) }

    func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        for reconciler in reconcilers { reconciler.withQueue { $0.note(occurrence) } }
        entry.unobserved.notice(occurrence, &tx)
    }

    func advance(at level: BackgroundLevel, _ tx: inout Transaction) -> Bool {
        let meter = tx.meter
        for reconciler in reconcilers { reconciler.run(&tx) }
        for work in background where work.level <= level {
            meter.beginUnit()
            work.run(&tx)
        }
        var hasWorkLeft = meter.isExhausted
        for reconciler in reconcilers { reconciler.withQueue { if $0.hasWork { hasWorkLeft = true } } }
        return hasWorkLeft
    }

    func plan(at level: BackgroundLevel) -> ServicePlan {
        var plan = ServicePlan(
            events: entry.unobserved.followedEvents, followsEverything: entry.unobserved.followsEverything)
        for reconciler in reconcilers {
            reconciler.withQueue { plan.deadline = .earliest(plan.deadline, $0.wake(at: level)) }
        }
        for work in background where work.level <= level { plan.deadline = .earliest(plan.deadline, work.wake()) }
        return plan
    }

    func checkInvariants(_ tx: borrowing Transaction) { entry.unobserved.checkInvariants(tx) }

    func levels(_ settings: NodeSettings) -> [Level] { entry.unobserved.levels(settings) }

    func measure(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        entry.unobserved.measure(into: &out)
        entry.service.measureAgents(into: &out, tx)
    }
}
