/// The faults and occurrences that a run counts. They show how much a sweep has exercised (see `Minimums`).
enum Statistic: String, CaseIterable, Sendable {
    case datagramsSent = "datagrams sent"
    case datagramsLost = "datagrams lost at random"
    case datagramsCut = "datagrams lost to a cut"
    case datagramsTwice = "datagrams delivered twice"
    case datagramsLate = "datagrams reordered"
    case framesSent = "stream frames sent"
    case linksOpened = "links opened"
    case linksTimedOut = "links that timed out after 5 s"
    case dialsFailed = "failed connection attempts"
    case partitions = "partitions"
    case oneWayCuts = "one-way cuts"
    case bridges = "bridge partitions"
    case crashes = "crashes"
    case restarts = "restarts"
    case leaves = "graceful leaves"
    case powerLosses = "power losses"
    case rotations = "key rotations"
    case replays = "datagrams replayed by an attacker"
    case commits = "commits synced"
    case commitsLowOnSpace = "commits that left too little free space"
    case commitsFull = "commits that did not fit"
    case fullDisks = "disks that filled up"
    case refusedFull = "writes refused for lack of space (507)"
    case slowDisks = "disks that became slow"
    case stuckDisks = "disks that were stuck"
    case diskFailures = "nodes that died of a failed sync"
    case rottenDisks = "disks with flipped bits"
    case lostFiles = "files lost"
    case archiveJobs = "archive jobs"
    case archiveFailures = "archive jobs that failed"
    case backlogPages = "pages of backlogs read from archives"
    case wipedDisks = "disks wiped"
    case staleDisks = "machines set back to a stale disk"
    case restoredDisks = "disks restored from a copy"
    case recoveries = "recoveries from disk"
    case refusedStarts = "starts refused for damage"
    case replicatedWrites = "writes that requested several copies"
    case replicatedAcks = "of these acknowledged"
    case tooFew = "of these refused for too few members (409)"
    case tooLate = "of these timed out (504)"
    case pauses = "pauses"
    case events = "events posted"
    case batchedInputs = "requests and messages that shared a batch"
    case twins = "ids posted at two peers at once"
    case conflicts = "of these with different bodies"
    case retries = "requests retried at another node"
    case repeats = "repeats answered with the first copy"
    case refusedConflicts = "different bodies refused (409)"
    case unavailable = "requests refused as unavailable (503)"
    case copies = "ids that two peers accepted as new"
    case lateEntries = "events delivered after one with a higher stamp"
    case waits = "entries that waited for their causes"
    case repairs = "repairs requested"
    case suspicions = "suspicions"
    case refutations = "suspicions refuted"
    case deliveries = "events delivered to subscribers"
    case resumes = "subscriptions resumed with a cursor"
    case aheadResumes = "of these at a node that was behind them"
    case copiesAhead = "second copies delivered to those clients"
    case gapsReported = "gaps reported"
    case overruns = "clients that read too slowly"
    case drains = "clients sent to other nodes"
    case actions = "agent actions"
    case actionsAccepted = "of these acknowledged (2xx)"
    case actionsRefused = "of these refused (4xx)"
    case workloadResponses = "responses to workloads"
    case budgetedCalls = "model calls under a budget"
    case delegatedCalls = "model calls under a starter's budget"
    case journalCommits = "journal commits acknowledged"
    case singleLineCommits = "commits that had to be on one line"
    case turns = "turns of connected agents"
    case agentCrashes = "agents that crashed"
    case doubleCreations = "chat ids that two teams both created"
    case checkedChatMessages = "chat messages read and checked"
    case exactCounts = "counts of outcomes that had to be exact"
    case blobUploads = "blobs uploaded"
    case detailBlobs = "blobs written for finished work"
    case blobTransfers = "blobs sent to peers"
    case blobRepairs = "corrupt blob files replaced"
    case blobRemovals = "blob files deleted"
    case replicatedReferences = "references acknowledged with several copies"
    case referencesAcrossCuts = "references written while the other side deleted one"
    case checkedBlobs = "referenced blobs read in the end"
    case handedOut = "jobs delivered to workers"
    case announcements = "events published by nodes"
    case graphWrites = "graph nodes and edges written"
    case graphRemovals = "graph nodes, fields and edges removed"
    case clockReads = "causal reads with a clock"
    case clockWaits = "requests that waited for their clock"
    case clockSteps = "wall clocks that jumped"
    case farClocks = "of these by days"
    case wrongStarts = "starts with a wrong wall clock"
    case clockCorrections = "clocks corrected by peers"
    case driftChanges = "clocks that changed their speed"
    case bursts = "bursts of network faults"
    case slowLinks = "links that became slow"
    case joins = "machines that joined late"
    case replacements = "machines replaced"
    case removals = "members removed by the operator"
    case repairedLosses = "losses that an undisturbed successor repaired"
    case unmountedDisks = "durable machines started without their disk"
    case refoundings = "clusters founded again after the loss of all members"
    case jumps = "absences of an hour to a year"
    case clones = "copied data directories"
    case snapshots = "snapshots sent"
    case mergeDrops = "fields that a merge found deleted"
    case renewals = "nodes that changed their id"
    case retirements = "logs retired"
    case forks = "forked logs found"
    case tombstones = "tombstones collected"
    case foldedOperations = "operations folded into checkpoints"

    /// The statistics that nodes count themselves, with their names in `/metrics`. A missing metric counts as 0.
    static let metrics: [(statistic: Statistic, metric: String)] = [
        (.repairs, "hypha_repairs_total"), (.waits, "hypha_replicated_waited_total"),
        (.suspicions, "hypha_suspicions_total"), (.refutations, "hypha_refutations_total"),
        (.clockCorrections, "hypha_clock_corrections_total"), (.snapshots, "hypha_snapshots_sent_total"),
        (.mergeDrops, "hypha_merge_dropped_total"), (.retirements, "hypha_retirements_total"),
        (.forks, "hypha_log_forks_total"), (.tombstones, "hypha_tombstones_collected_total"),
        (.foldedOperations, "hypha_operations_folded_total"), (.clockWaits, "hypha_clock_waits_total"),
    ]
}

/// A counter for each `Statistic`.
struct Statistics: Sendable {
    private var counts = [Int](repeating: 0, count: Statistic.allCases.count)
    private static let places = Dictionary(uniqueKeysWithValues: zip(Statistic.allCases, 0...))

    mutating func add(_ operation: Statistic, _ count: Int = 1) { counts[Statistics.places[operation]!] += count }
    mutating func add(_ other: Statistics) { for i in counts.indices { counts[i] += other.counts[i] } }
    subscript(_ operation: Statistic) -> Int { counts[Statistics.places[operation]!] }
}

/// The bytes that nodes have sent, by transport.
struct Traffic: Equatable, Sendable {
    var datagramBytes = 0
    var streamBytes = 0
}
