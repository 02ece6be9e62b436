import Testing

@testable import Gateway

@Suite("The charge for a stopped stream")
struct OutputTallyTests {
    @Test("includes the time in which a model sends only a summary of its thoughts", arguments: [false, true])
    func summaries(isSummary: Bool) {
        let began = ContinuousClock.now
        var tally = OutputTally(began: began)
        for step in 1...100 {
            tally.add(TextSize(upper: 1), isSummary: isSummary, now: began.advanced(by: .milliseconds(100 * step)))
        }
        let expected = isSummary ? 3_356 : 356
        #expect(tally.visible(choices: 1) + tally.unseen(at: began.advanced(by: .seconds(10))) == expected)
    }
}
