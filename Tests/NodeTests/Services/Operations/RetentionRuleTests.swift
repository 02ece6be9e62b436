import Testing

@testable import Engine
@testable import Retention

@Suite("The rules of retention")
struct RetentionRuleTests {
    private static let inMemory: [EventPlace] = [.log, .pinned, .reserved]

    @Test("Eviction pins a pending event, even if it could be reserved")
    func eviction() {
        #expect(EventPlace.evicted(isPending: true, isReserved: true) == .pinned)
        #expect(EventPlace.evicted(isPending: true, isReserved: false) == .pinned)
        #expect(EventPlace.evicted(isPending: false, isReserved: true) == .reserved)
        #expect(EventPlace.evicted(isPending: false, isReserved: false) == .archived)
    }

    @Test("An idle event stays in the log, and stays in memory afterwards only while it fits the reserve")
    func reserve() {
        func next(_ place: EventPlace, fits: Bool) -> EventPlace {
            place.whenIdle(RetentionPolicy(), isPastLimit: false, isFinished: true, fitsReserve: fits)
        }
        #expect(Self.inMemory.map { next($0, fits: true) } == [.log, .reserved, .reserved])
        #expect(Self.inMemory.map { next($0, fits: false) } == [.log, .archived, .archived])
    }

    @Test("An idle event past a limit is deleted wherever it is", arguments: inMemory)
    func limit(place: EventPlace) {
        #expect(place.whenIdle(RetentionPolicy(), isPastLimit: true, isFinished: false, fitsReserve: true) == .deleted)
    }

    @Test("until_acknowledged deletes a finished event, but not one that never had a consumer", arguments: inMemory)
    func acknowledged(place: EventPlace) {
        var policy = RetentionPolicy()
        policy.untilAcknowledged = true
        #expect(place.whenIdle(policy, isPastLimit: false, isFinished: true, fitsReserve: false) == .deleted)
        #expect(place.whenIdle(policy, isPastLimit: false, isFinished: false, fitsReserve: false) != .deleted)
    }

    private static let pending: [(PendingLimits, refuse: PendingLimits.Verdict, drop: PendingLimits.Verdict)] = [
        (PendingLimits(), .keep, .keep),
        (PendingLimits(isPastLimit: true), .keep, .drop),
        (PendingLimits(isPastLimit: true, isBacklogOversized: true), .refusePublishers, .drop),
        // The backlog includes spilled events, which no policy drops.
        (PendingLimits(isBacklogOversized: true), .refusePublishers, .keep),
        (PendingLimits(memory: .exceeded(isOwnTurn: false)), .refusePublishers, .awaitTurn),
        (PendingLimits(memory: .exceeded(isOwnTurn: true)), .refusePublishers, .dropHere),
        (PendingLimits(isPastLimit: true, memory: .exceeded(isOwnTurn: true)), .refusePublishers, .drop),
    ]

    @Test("At a limit, a pending event refuses publishers or is dropped, as its policy says", arguments: pending)
    func verdict(limits: PendingLimits, refuse: PendingLimits.Verdict, drop: PendingLimits.Verdict) {
        #expect(limits.verdict(.refuse) { true } == refuse)
        #expect(limits.verdict(.drop) { true } == drop)
    }

    @Test(
        "If publishers cannot be refused, a pending event is unpinned, and only its policy deletes it",
        arguments: pending)
    func unrefusable(limits: PendingLimits, refuse: PendingLimits.Verdict, drop: PendingLimits.Verdict) {
        let instead: PendingLimits.Verdict = limits.isPastLimit ? .drop : limits.memory == .fits ? .keep : .unpin
        #expect(limits.verdict(.refuse) { false } == (refuse == .keep ? .keep : instead))
        #expect(limits.verdict(.drop) { false } == drop)
    }
}
