import Testing

@testable import Simulate

@Suite("Garbage collection in an idle cluster")
struct GarbageCollectionTests {
    private func left(
        _ metrics: [String: Int], named: [String] = ["a"], removals: Bool = true, operations: Bool = true
    ) -> String? {
        GarbageCollection.left(
            metrics, named: named, living: ["a", "b"], removals: removals, operations: operations, at: 3)
    }

    @Test("No leftover is reported if everything was collected, or does not have to be")
    func nothing() {
        #expect(left(["hypha_tombstones": 0, "hypha_operations": 0]) == nil)
        #expect(left(["hypha_tombstones": 2, "hypha_operations": 1], removals: false, operations: false) == nil)
    }

    @Test("An unused log, a tombstone and an operation are reported as leftovers")
    func named() {
        #expect(left([:], named: ["a", "gone"])?.contains("names log gone") == true)
        #expect(left(["hypha_tombstones": 2])?.contains("2 removals") == true)
        #expect(left(["hypha_operations": 1])?.contains("1 operations") == true)
    }
}
