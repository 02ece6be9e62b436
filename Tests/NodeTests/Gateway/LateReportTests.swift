import JSON
import ModelAPI
import Testing

@testable import Gateway

@Suite("The usage of calls that outlive a process")
struct LateReportTests {
    private let start = ContinuousClock.now

    @Test("A link repeats reports with growing pauses, and sends a new one soon")
    func repetition() {
        var (reports, schedule) = (LateReports(), LateReports.Schedule())
        func count(at second: Int) -> Int { reports.due(on: &schedule, now: start + .seconds(second)).count }
        reports.add([GatewayFrame.Ending()], now: start)
        let seconds = (0...16).filter { count(at: $0) > 0 }
        #expect(seconds == [0, 1, 3, 7, 15])
        reports.add(Array(repeating: GatewayFrame.Ending(), count: LateReports.maximum), now: start)
        let counts = [count(at: 17), count(at: 86_401)]
        #expect(counts == [LateReports.maximum, 0])
    }

    @Test("A gateway drains for as long as a budget needs the usage of a call")
    func draining() {
        var shutdown = Shutdown.draining(until: start)
        shutdown.tick(isIdle: false, awaitsUsage: true, now: start + .seconds(1))
        #expect(shutdown == .draining(until: start))
        shutdown.tick(isIdle: false, now: start + .seconds(1))
        #expect(shutdown != .draining(until: start))
    }
}
