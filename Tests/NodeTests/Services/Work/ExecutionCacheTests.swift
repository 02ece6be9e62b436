import CRDT
import JSON
import Testing

@testable import Work

@Suite("The cache of executions")
struct ExecutionCacheTests {
    @Test("An execution that is read again after an eviction reports changes only if it has some")
    func eviction() throws {
        let workflow = try Workflow(JSONValue(Array(#"{"steps":[{"id":"a","wait":{"for_ms":1000}}]}"#.utf8)))
        let terms = ExecutionTerms(workflow: "w", version: workflow.version, input: .null)
        let created = HybridTimestamp(milliseconds: 1, replica: ReplicaID(1))
        var cache = ExecutionCache()
        func hasChanges(readAt version: UInt64) throws -> Bool {
            cache.remove("x")
            let execution = try Execution("x", terms, workflow, created: created, [], Meter())
            cache.insert(.init(execution: execution, version: version, position: .init()))
            let changes = cache.takeChanges(of: "x")
            return changes.isWide || !changes.parts.isEmpty
        }
        #expect(try [1, 1, 2, 2].map(hasChanges) == [true, false, true, false])
        cache.widenChanges()
        #expect(try [2, 2].map(hasChanges) == [true, false])
    }
}
