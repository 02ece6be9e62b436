import Engine

/// Limits waiting jobs: their number in each group of routes, and the bytes of all groups together.
struct JobPool: Sendable {
    private let maximumPerLabel: Int
    private var counts: [String: RequestPool] = [:]
    private var sizes: RequestPool

    init(countPerLabel: Int, bytes: Int) { (maximumPerLabel, sizes) = (countPerLabel, RequestPool(bytes: bytes)) }

    var count: Int { counts.values.reduce(0) { $0 + $1.count } }

    var largestCount: Int { counts.values.map(\.count).max() ?? 0 }
    var bytes: Int { sizes.bytes }

    func count(of label: String) -> Int { counts[label]?.count ?? 0 }

    /// Describes the limit that keeps a job from waiting; nil if there is none.
    func refusal(of job: Job, bytes: Int = 0) -> String? {
        counts[job.label]?.refusal(bytes: 0, to: job.owner) ?? sizes.refusal(of: 0, bytes: bytes, to: job.owner)
    }

    /// `sign` is 1 for a job that begins to wait, and -1 for one that stops.
    mutating func count(_ job: Job, bytes: Int, _ sign: Int) {
        counts[job.label, default: RequestPool(count: maximumPerLabel)].add(sign, bytes: 0, to: job.owner)
        sizes.add(0, bytes: sign * bytes, to: job.owner)
    }
}
