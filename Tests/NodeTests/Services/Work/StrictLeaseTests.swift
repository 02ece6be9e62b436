import Soak
import Testing

@Suite("All runs of a strict task on three nodes")
struct StrictLeaseTests {
    private typealias Scope = StrictLeaseSearch.Scope

    /// Each further decision takes 15 to 50 times as long. The full list takes 13 minutes in a debug build.
    private static let scopes = Soak.share(
        [
            Scope(decisions: 3), Scope(isGranted: true, decisions: 2), Scope(hasTime: false, decisions: 4),
            Scope(isGranted: true, hasTime: false, decisions: 3),
        ],
        of: [
            Scope(decisions: 4), Scope(isGranted: true, decisions: 3), Scope(hasTime: false, decisions: 5),
            Scope(isGranted: true, hasTime: false, decisions: 4), Scope(hasTime: false, givesUp: false, decisions: 6),
            Scope(isGranted: true, hasTime: false, givesUp: false, decisions: 5),
        ])

    @Test("No run has two holders at once, a falling fencing token, or a merge that hides the holder")
    func allRuns() throws {
        var changesOfHands = 0
        for scope in Self.scopes {
            var search = try StrictLeaseSearch(scope)
            try search.run()
            #expect(search.decisionCount > 1_000)
            changesOfHands += search.changesOfHands
        }
        #expect(changesOfHands > 0)
    }

    @Test("The ending of an unconfirmed renewal does not end a later grant")
    func endedProposal() throws {
        var search = try StrictLeaseSearch(
            Scope(isGranted: true, isGivenUp: true, hasTime: false, givesUp: false, decisions: Soak.share(3, of: 4)))
        try search.run()
        #expect(search.changesOfHands > 0)
    }

    @Test("Without any one safeguard, the search finds a violation", arguments: StrictLeaseSearch.Safeguard.allCases)
    func findsViolations(_ missing: StrictLeaseSearch.Safeguard) throws {
        var search = try StrictLeaseSearch(Scope(hasTime: false, givesUp: false, decisions: 4), without: missing)
        #expect(throws: StrictLeaseSearch.Violation.self) { try search.run() }
    }
}
