import CRDT
import Engine
import Gossip
import ServiceKit

/// The services that follow each kind of change and occurrence, according to their `Interests`.
struct Followers: Sendable {
    private(set) var everyone = ServiceMask()
    /// The kinds of documents by the length of their names, so that a lookup compares only a few and hashes none.
    private var byKind: [[(kind: DocumentKind, services: ServiceMask)]] = []
    private var byGroup = Occurrence.Group.allCases.map { _ in ServiceMask() }
    private var byFrame = [ServiceMask](repeating: ServiceMask(), count: Int(UInt8.max) + 1)

    /// `interests` has one element for each service.
    init(_ interests: [Interests]) {
        for (number, interests) in interests.enumerated() {
            everyone.insert(number)
            for kind in interests.documents { add(number, to: kind) }
            for group in interests.occurrences { byGroup[group.rawValue].insert(number) }
            for type in interests.frames { byFrame[Int(type.rawValue)].insert(number) }
        }
    }

    private mutating func add(_ number: Int, to kind: DocumentKind) {
        let length = kind.rawValue.utf8.count
        while byKind.count <= length { byKind.append([]) }
        let at = byKind[length].firstIndex { $0.kind == kind } ?? byKind[length].count
        if at == byKind[length].count { byKind[length].append((kind, ServiceMask())) }
        byKind[length][at].services.insert(number)
    }

    func of(_ kind: DocumentKind) -> ServiceMask {
        let length = kind.rawValue.utf8.count
        guard length < byKind.count else { return ServiceMask() }
        return byKind[length].first { $0.kind == kind }?.services ?? ServiceMask()
    }

    func of(_ occurrence: Occurrence) -> ServiceMask {
        switch occurrence.audience {
        case .everyone: everyone
        case .group(let group): byGroup[group.rawValue]
        case .document(let kind): of(kind)
        case .frame(let type): byFrame[Int(type.rawValue)]
        }
    }
}

/// The causes that wake a service in its current state, besides its `Interests`.
struct ServicePlan: Equatable, Sendable {
    var deadline: Instant?
    var events = EventKinds(rawValue: 0)
    var followsEverything = false
}

/// The plans of all services, and which services are awake.
///
/// A service wakes when its state may have changed, or at its deadline. Its plan is then *outdated* until the core has
/// asked it for a new one, and it is *awake* until its background work has run. The plan of a sleeping service is
/// always current, so the core never has to ask it.
struct ServiceSchedule: Sendable {
    private(set) var plans: [ServicePlan]
    private(set) var awake = ServiceMask()
    private var outdated = ServiceMask()
    private var deadlines = Deadlines()
    private var byEvent = EventKind.allCases.map { _ in ServiceMask() }
    /// The kinds of events that any service follows.
    private(set) var events = EventKinds(rawValue: 0)
    private(set) var followingEverything = ServiceMask()

    init(count: Int) { plans = Array(repeating: ServicePlan(), count: count) }

    var firstDeadline: Instant? { deadlines.first?.at }

    var hasOutdated: Bool { !outdated.isEmpty }

    func followers(of kind: EventKind) -> ServiceMask { byEvent[Int(kind.rawValue)] }

    mutating func wake(_ services: ServiceMask) {
        awake.formUnion(services)
        outdated.formUnion(services)
    }

    /// Begins a round of background work: wakes the services whose deadline has come, and those that follow everything.
    mutating func beginRound(at now: Instant) {
        var due = followingEverything
        if let first = firstDeadline, first <= now { for number in deadlines.due(now) { due.insert(Int(number)) } }
        wake(due)
    }

    /// Records that a service has run. It stays awake if it has work left that has no deadline.
    mutating func noteRun(of number: Int, hasWorkLeft: Bool) {
        outdated.insert(number)
        if !hasWorkLeft { awake.remove(number) }
    }

    /// Removes a service from those with an outdated plan. The caller must `update` it.
    mutating func popOutdated() -> Int? { outdated.popFirst() }

    mutating func update(_ number: Int, to plan: ServicePlan) {
        let old = exchange(&plans[number], with: plan)
        if plan.deadline != old.deadline {
            if let deadline = old.deadline { deadlines.remove(UInt64(number), at: deadline) }
            if let deadline = plan.deadline { deadlines.insert(UInt64(number), at: deadline) }
        }
        if plan.followsEverything { followingEverything.insert(number) } else { followingEverything.remove(number) }
        guard plan.events != old.events else { return }
        for kind in EventKind.allCases {
            let at = Int(kind.rawValue)
            if plan.events.contains(EventKinds(kind)) { byEvent[at].insert(number) } else { byEvent[at].remove(number) }
            if byEvent[at].isEmpty { events.remove(EventKinds(kind)) } else { events.insert(EventKinds(kind)) }
        }
    }
}
