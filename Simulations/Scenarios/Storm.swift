import Gossip

/// One to seven peers in weather drawn from the seed: cuts of every shape, crashes, leaves, pauses, wrong clocks, loss.
/// Then quiet.
struct Storm: Scenario {
    static let name = "storm"
    static let promise = "Whatever the weather, safety holds in it and all are equal soon after it."

    private(set) var weather = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { weather = keep ?? Plan(seed: seed) }

    var plan: Plan? { weather }

    func options(_ dice: inout Dice) -> Options { weather.options }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.play(weather)
        try cluster.becomesWhole(trustMs: 30_000, eventsMs: 30_000)
        try cluster.settleWorkloads()
        try cluster.goOnInPeace()
        // Old finished work is deleted some ten seconds after the last member's return. Compare the nodes after that.
        if cluster.hasSkippedAWeek { try cluster.run(milliseconds: 15_000) }
        try cluster.finally()
        try cluster.forgets(withinMs: 60_000 + cluster.clockSpreadMs)
        // Nodes look every ten seconds for rewards that they have inherited from a log that has ended.
        if weather.options.isSocial { try cluster.run(milliseconds: 11_000) }
        try cluster.checkWorkloads()
    }
}
