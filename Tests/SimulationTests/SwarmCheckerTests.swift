import Foundation
import Testing

@testable import Simulate

private func parse(_ text: String) -> JSON { (try? JSONReader.parse(Array(text.utf8))) ?? .null }

@Suite("The reference model of rankings")
struct RankingOracleTests {
    /// The outcome of the pattern `p` at this step of the clock.
    private func outcome(_ type: String, step: Int, log: String = "a") throws -> RankingOracle.Outcome {
        let event = #"{"type":"\#(type)","signals":["p"],"replica":"\#(log)","ranking_clock":\#(step * 5_555_555)}"#
        return try #require(RankingOracle.Outcome(parse(event)))
    }

    private func rows(_ successes: Double, _ failures: Double) -> [JSON] {
        let rate = (1 + successes) / (2 + successes + failures)
        let counts = #""pattern":"p","successes":\#(successes),"failures":\#(failures)"#
        return [parse(#"{\#(counts),"success_rate":\#(rate),"success_rate_low":0,"success_rate_high":1}"#)]
    }

    @Test("Its exponential function matches the C library's", arguments: [0, -0.001, -0.5, -3, -100])
    func exponential(power: Double) { #expect(abs(RankingOracle.exp(power) / exp(power) - 1) < 1e-12) }

    @Test("Counts that have not faded, lack an outcome or have one twice are noticed")
    func exact() throws {
        let oracle = RankingOracle(certain: try [outcome("reward", step: 1), outcome("penalty", step: 2)])
        let faded = exp(-1.0 / 180)
        #expect(oracle.difference(from: rows(faded, 1)) == nil)
        for wrong in [rows(1, 1), rows(0, 1), rows(faded, 2), []] { #expect(oracle.difference(from: wrong) != nil) }
    }

    @Test("An outcome that may be lost or unseen widens the limits by one outcome")
    func doubtful() throws {
        let first = try outcome("reward", step: 1)
        let possible = try outcome("reward", step: 1, log: "b")
        for oracle in [
            RankingOracle(certain: [first], possible: [possible]), RankingOracle(certain: [first], unseen: 1),
        ] {
            #expect([0, 1, 2, 3].map { oracle.difference(from: rows($0, 0)) == nil } == [false, true, true, false])
        }
    }

    @Test("A clock that skips a step or stands still is noticed")
    func clock() throws {
        #expect(RankingOracle(certain: [try outcome("reward", step: 2)]).difference(from: rows(1, 0)) != nil)
        let first = try outcome("reward", step: 1)
        #expect(RankingOracle(certain: [first, first]).difference(from: rows(2, 0)) != nil)
    }
}

@Suite("The checker of chats with one id")
struct ContestedChatTests {
    private func readers(_ chat: ContestedChat) -> [String] {
        (ContestedChat.teams.joined() + ContestedChat.visitors).filter {
            (try? chat.check(message: parse(#"{"from":"red-member"}"#), readBy: $0)) != nil
        }
    }

    @Test(
        "A message is for its own team and its visitors, and for the other team only if both chats are open",
        arguments: [
            ([false, false], ["visitor-0"]), ([false, true], ["visitor-0"]),
            ([true, false], ["visitor-0", "visitor-1"]),
            ([true, true], ["blue-owner", "blue-member", "visitor-0", "visitor-1"]),
        ])
    func messages(areOpen: [Bool], others: [String]) {
        let chat = ContestedChat(id: "room", areOpen: areOpen)
        chat.creations[0].invited = ["visitor-0"]
        chat.applicants = ["visitor-1"]
        #expect(readers(chat) == ContestedChat.teams[0] + others)
    }

    @Test("The other creator may be a member of a merged chat, but no admin, and has no role in a closed one")
    func roles() {
        func allows(_ role: String, areOpen: Bool) -> Bool {
            let shown = #"{"created_by":"red-owner","access_rights":{"red-owner":"owner","blue-owner":"\#(role)"}}"#
            return (try? ContestedChat(id: "room", areOpen: [areOpen, areOpen]).check(chat: parse(shown))) != nil
        }
        #expect(allows("member", areOpen: true))
        #expect(!allows("admin", areOpen: true))
        #expect(!allows("member", areOpen: false))
    }
}

@Suite("The chart of choices")
struct ShareChartTests {
    @Test("Choices are counted by interval, and a period adds up its intervals")
    func totals() {
        let interval = ShareChart.intervalUs
        var chart = ShareChart(title: "", options: ["a", "b"], start: 7)
        for (option, time) in [(0, 0), (1, interval - 1), (1, 2 * interval)] { chart.add(option, at: 7 + time) }
        #expect(chart.counts == [[1, 1], [0, 0], [0, 1]])
        #expect(chart.totals(in: 7 + interval..<7 + 3 * interval) == [0, 1])
    }
}
