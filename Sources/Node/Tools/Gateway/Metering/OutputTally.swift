/// The output of a response whose usage the provider may never report.
///
/// A client must not gain by leaving before the usage arrives. A model may think without sending anything, send only a
/// summary of its thoughts, or write several choices and send them one after another. So an unfinished response is
/// charged for the time without visible output, and each choice as if it were as long as the longest.
struct OutputTally {
    /// The tokens that are on their way, or are written before the provider notices the closed connection.
    static let margin = 256
    static let hiddenTokensPerSecond = 300.0
    /// One piece of output accounts for at most this much time.
    private static let longestPause = Duration.milliseconds(250)
    private static let maximumChoices = 1_024

    private(set) var total = TextSize()
    private var pieces = 0
    private var upperByChoice: [Int: Int] = [:]
    private var hidden = Duration.zero
    private var latest: ContinuousClock.Instant

    init(began: ContinuousClock.Instant) { latest = began }

    mutating func add(_ piece: TextSize, choice: Int = 0, isSummary: Bool = false, now: ContinuousClock.Instant) {
        guard piece.upper > 0 else { return }
        total += piece
        pieces += 1
        upperByChoice[choice % Self.maximumChoices, default: 0] += piece.upper
        guard !isSummary else { return }
        (hidden, latest) = (hidden + max(.zero, now - latest - Self.longestPause), now)
    }

    /// The output that is assumed if a provider or its proxy reports a timeout. The model may continue behind the proxy,
    /// so the rate is higher. A quick report means that the proxy did not get through.
    static func behindTimeout(after duration: Duration) -> Int { 1_024 + Int(duration / .seconds(1) * 2_000) }

    /// The most likely count. No piece of a stream is less than a token.
    var typical: Int { max(pieces, total.typical) }

    func visible(choices: Int) -> Int { max(total.upper, (upperByChoice.values.max() ?? 0) * choices) }

    /// The further tokens that each choice is assumed to have if the connection closes now.
    func unseen(at now: ContinuousClock.Instant) -> Int {
        Int((hidden + (now - latest)) / .seconds(1) * Self.hiddenTokensPerSecond) + Self.margin
    }
}
