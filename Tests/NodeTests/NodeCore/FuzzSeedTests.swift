import Fuzz
import Testing

@Suite("Fuzzers")
struct FuzzSeedTests {
    @Test("The scenarios among the seeds are valid")
    func scenarios() { #expect(Fuzzer.errorsInScenarios == []) }

    @Test("Each target runs its seeds, whole and truncated to half", arguments: Fuzzer.allCases)
    func seeds(fuzzer: Fuzzer) {
        let seeds = fuzzer.seeds
        #expect(seeds.count > 1 && seeds.allSatisfy { !$0.isEmpty })
        for seed in seeds {
            fuzzer.run(seed)
            fuzzer.run(Array(seed.prefix(seed.count / 2)))
        }
    }
}
