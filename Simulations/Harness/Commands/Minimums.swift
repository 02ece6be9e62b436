/// Coverage requirements for a sweep. A sweep that passes proves little if its faults and recovery paths never
/// occurred.
enum Minimums {
    typealias Row = (statistic: Statistic, least: Int)

    /// The minimum counts per 1,000 random runs. They are well below the usual counts, so that only a bug in the
    /// simulator or in the node falls short of them.
    static let per1000Seeds = general + blobs + journals + swarms

    private static let general: [Row] = [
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
        (.replacements, 200), (.removals, 40), (.repairedLosses, 50), (.unmountedDisks, 10),
        (.replicatedAcks, 40_000), (.tooFew, 25_000),
        (.tooLate, 12_000),
        (.resumes, 8_000), (.aheadResumes, 200), (.gapsReported, 50), (.overruns, 200),
        (.drains, 50), (.budgetedCalls, 5_000), (.delegatedCalls, 500),
        // There is no minimum for forked logs. Nearly all cloned nodes are detected before their logs diverge, so forks
        // are left to scenarios and unit tests.
        (.clones, 5),
    ]
    /// These also apply to a sweep of `random-blobs`.
    static let blobs: [Row] = [
        (.blobUploads, 500), (.detailBlobs, 100), (.blobTransfers, 1_000), (.blobRepairs, 3), (.blobRemovals, 1_000),
        (.replicatedReferences, 50), (.referencesAcrossCuts, 10), (.checkedBlobs, 200),
    ]
    /// These also apply to a sweep of `random-journal`, where no scripted scenario contributes to them.
    static let journals: [Row] = [(.journalCommits, 5_000), (.singleLineCommits, 100)]
    /// These also apply to a sweep of `random-swarm`.
    static let swarms: [Row] = [
        (.turns, 2_000), (.agentCrashes, 200), (.doubleCreations, 50), (.checkedChatMessages, 5_000),
        (.exactCounts, 500),
    ]
    /// Sweeps with fewer seeds have no coverage requirements.
    static let fewestSeeds: UInt64 = 1_000

    /// Returns one message for each statistic that is below its minimum in a sweep of `seeds` random runs.
    static func lacking(_ statistics: Statistics, seeds: UInt64, rows: [Row] = per1000Seeds) -> [String] {
        guard seeds >= fewestSeeds else { return [] }
        return rows.compactMap { row in
            let least = row.least * Int(seeds) / 1_000
            guard statistics[row.statistic] < least else { return nil }
            return
                "insufficient coverage: \(statistics[row.statistic]) \(row.statistic.rawValue), at least "
                + "\(least) are needed"
        }
    }
}
