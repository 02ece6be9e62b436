import Testing

@testable import Transport

@Test(
    "The stopwatch counts neither earlier work nor the time for which the thread did not run",
    arguments: [(50, 50, 50), (80_000, 80_000, 80_000), (80_000, 3_000, 3_000), (3_600_000_000, 10, 200)])
func processorStopwatch(elapsed: Int, used: Int, measured: Int) {
    var stopwatch = ProcessorStopwatch()
    stopwatch.start(now: 10_000, processor: 0)
    stopwatch.start(now: 10_900, processor: 900)
    #expect(stopwatch.stop(now: UInt64(10_900 + elapsed), processor: UInt64(900 + used)) == measured)
}
