import Testing

@testable import Engine
@testable import Gossip

@Suite("A requested departure")
struct DepartureTests {
    private enum First {}
    private enum Second {}

    private func at(_ milliseconds: UInt64) -> Instant { Instant(microseconds: milliseconds * 1_000) }

    @Test("waits for the last service, and at most two seconds")
    func postponements() {
        var departure = Departure.requested(at: at(100))
        #expect(departure.due == at(100))
        departure.postpone(to: at(9_000), for: First.self)
        departure.postpone(to: at(1_500), for: Second.self)
        #expect(departure.due == at(2_100))
        departure.postpone(to: at(200), for: First.self)
        #expect(departure.due == at(1_500))
        departure.postpone(to: at(300), for: Second.self)
        #expect(departure.due == at(300))
    }
}
