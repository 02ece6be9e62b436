/// How much of each trouble a sweep must have had: a simulator that is kind to the nodes proves nothing.
enum Minimums {
    /// The least number of each trouble in 1,000 seeds of random weather: well below what they bring, so that only a
    /// fault of the simulator or of the core falls short.
    static let per1000Seeds: [(trouble: Trouble, least: Int)] = [
        (.partitions, 800), (.oneWayCuts, 300), (.bridges, 300), (.crashes, 800),
        (.restarts, 800), (.leaves, 200), (.pauses, 400), (.joins, 100),
        (.clockSteps, 400), (.rotations, 400), (.replays, 10_000), (.wrongStarts, 200),
        (.clockCorrections, 100), (.farClocks, 50),
        (.jumps, 334), (.driftChanges, 150), (.bursts, 150), (.slowLinks, 100),
        (.twins, 20_000), (.copies, 10_000), (.conflicts, 2_000),
        (.lateEntries, 200_000), (.waits, 20_000), (.repairs, 5_000),
        (.graphRemovals, 4_000), (.clockReads, 20_000), (.clockWaits, 5_000),
        (.snapshots, 100), (.mergeDrops, 50), (.retirements, 100),
        (.tombstones, 2_000), (.foldedOperations, 1_000),
        (.powerLosses, 250), (.recoveries, 800), (.commits, 400_000),
        (.fullDisks, 100), (.refusedFull, 3_000), (.slowDisks, 40),
        (.stuckDisks, 80), (.diskFailures, 25), (.rottenDisks, 80),
        (.lostFiles, 35), (.wipedDisks, 45), (.staleDisks, 30),
        (.restoredDisks, 20), (.refusedStarts, 5),
        (.strongAcks, 40_000), (.tooFew, 25_000),
        (.tooLate, 12_000),
        (.resumes, 8_000), (.aheadResumes, 200), (.gapsTold, 50), (.overruns, 200),
        (.drains, 50),
        // Nearly all copies are told from their originals before their logs differ: forks are for stories and unit tests.
        (.clones, 5),
    ]
    /// A smaller sweep may lack anything.
    static let fewestSeeds: UInt64 = 1_000

    /// What a sweep of so many seeds of random weather lacked, a line each; nothing for a smaller one.
    static func lacking(_ tally: Tally, seeds: UInt64) -> [String] {
        guard seeds >= fewestSeeds else { return [] }
        return per1000Seeds.compactMap { row in
            let least = row.least * Int(seeds) / 1_000
            guard tally[row.trouble] < least else { return nil }
            return "too little trouble: \(tally[row.trouble]) \(row.trouble.rawValue), at least \(least) are needed"
        }
    }
}
