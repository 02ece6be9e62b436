import JSON
import ServiceKit
import Testing

@Suite("A sharded dictionary")
struct ShardedDictionaryTests {
    @Test("behaves like a dictionary through updates and removals")
    func againstDictionary() {
        var (sharded, model) = (ShardedDictionary<Int>(), [Name: Int]())
        for step in 0..<2_000 {
            let key = Name(String(repeating: "k", count: step * step % 211))
            let value: Int? = step % 3 == 0 ? nil : step
            #expect(sharded[key] == model[key])
            sharded[key] = value
            model[key] = value
            #expect(sharded.count == model.count)
        }
        #expect(sharded.keys.sorted() == model.keys.sorted())
        #expect(sharded.values.sorted() == model.values.sorted())
    }
}
