import Testing

@testable import CRDT

@Suite("Cache")
struct CacheTests {
    @Test("evicts one entry for each new one, and keeps the others readable")
    func count() {
        var cache = Cache<Int, Int>(maximumCount: 8)
        for key in 0..<100 {
            cache[key] = -key
            #expect(cache[key] == -key)
            #expect((0...key).count { cache[$0] == -$0 } == min(key + 1, 8))
        }
    }

    @Test("limits the cost, but admits a single larger entry")
    func cost() {
        var cache = Cache<Int, Int>(maximumCount: 100, maximumCost: 10)
        for key in [0, 1, 2, 3, 4, 4] { cache.insert(key, for: key, cost: 2) }
        #expect((cache.count, cache.cost) == (5, 10))
        cache.insert(5, for: 5, cost: 3)
        #expect((cache.count, cache.cost) == (4, 9))
        cache.insert(6, for: 6, cost: 50)
        #expect((cache.count, cache.cost) == (1, 50))
        cache.removeAll { $0 == 6 }
        #expect((cache.count, cache.cost) == (0, 0))
    }

    @Test("serves most lookups of a loop over slightly more keys than fit")
    func loop() {
        var (cache, misses) = (Cache<Int, Int>(maximumCount: 100), 0)
        for step in 0..<2_200 where cache[step % 110] == nil { (cache[step % 110], misses) = (step, misses + 1) }
        #expect(misses < 700)
    }
}
