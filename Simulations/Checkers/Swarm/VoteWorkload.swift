import Engine
import Gossip
import JSON
import NodeCore
import Votes

/// Opens votes, and casts and changes ballots at random nodes.
///
/// A result that a client has read never changes. In the end all nodes must show it, and list every acknowledged ballot as
/// counted or late.
final class VoteWorkload: Workload {
    private final class Vote {
        let id: String
        let quorum: Int
        /// Whether the vote was opened at a node whose timestamps are days too early, so that it is deleted sooner.
        var isBackdated = false
        /// For each option, the agents that have ever chosen it.
        var chosen: [String: Set<String>] = [:]
        var ballots: [(agent: String, source: Acknowledgement)] = []
        /// The responses that showed the vote as closed.
        var results: [Response] = []

        init(id: String, quorum: Int) { (self.id, self.quorum) = (id, quorum) }
    }

    private static let voters = (0..<5).map { "voter-\($0)" }
    private static let options = ["yes", "no"]
    private static let longestMs: UInt64 = 12_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var votes: [Vote] = []

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    func step() {
        guard let node = cluster.anyNode(&random) else { return }
        guard let vote = random.pick(votes.suffix(2)), !random.oneIn(10) else { return open(at: node) }
        guard let agent = random.pick(Self.voters), let option = random.pick(Self.options) else { return }
        let isClosed = vote.results.contains { $0.history == [node.index, node.history] }
        vote.chosen[option, default: []].insert(agent)
        cluster.send(
            .post("/api/votes/\(vote.id)/ballots"), #"{"agent_id":"\#(agent)","option":"\#(option)"}"#, to: node
        ) {
            (response) throws(Violation) in
            guard response.isSuccess else { return }
            if isClosed { throw Violation("a closed vote takes no ballots", "\(vote.id) at node \(node.index)") }
            vote.ballots.append((agent, response.source))
        }
        cluster.send(.get("/api/votes/\(vote.id)"), to: node) { (response) throws(Violation) in
            guard response.isSuccess else { return }
            try Self.checkCounts(vote, response.json)
            if response.json["status"] != .string("open") { vote.results.append(response) }
        }
    }

    private func open(at node: Node) {
        if !votes.contains(where: { $0.ballots.contains { cluster.survives($0.source) } }) {
            for voter in Self.voters { cluster.introduce(voter, at: node) }
        }
        let vote = Vote(id: "v\(votes.count)", quorum: 1 + Int(random.below(4)))
        vote.isBackdated = cluster.backdatesWrites(node)
        votes.append(vote)
        let body =
            #"{"id":"\#(vote.id)","question":"q","options":\#(Self.options),"voters":\#(Self.voters),"#
            + #""quorum":\#(vote.quorum),"closes_in_ms":\#(2_000 + random.below(Self.longestMs - 2_000))}"#
        cluster.send(.post("/api/votes"), body, to: node)
    }

    private static func agents(_ list: JSON?) -> [String] { list?.array?.compactMap(\.text) ?? [] }

    /// Checks that the counts match the ballots, and that the outcome follows from the counts.
    private static func checkCounts(_ vote: Vote, _ json: JSON) throws(Violation) {
        let voted = agents(json["voted"])
        let counts = options.map { Int(json["counts"]?[$0]?.number ?? 0) }
        guard Set(voted).count == voted.count, counts.reduce(0, +) == voted.count,
            zip(options, counts).allSatisfy({ $1 <= vote.chosen[$0]?.intersection(voted).count ?? 0 })
        else { throw Violation("a ballot counts once, for an option that its agent chose", "\(json)") }
        let isDecided = json["status"] != .string("open") && voted.count >= vote.quorum && counts[0] != counts[1]
        guard json["outcome"]?.text == (isDecided ? options[counts[0] > counts[1] ? 0 : 1] : nil) else {
            throw Violation("the outcome of a vote follows from its counts and its quorum", "\(json)")
        }
    }

    func settle() throws(Violation) {
        try cluster.eventually("every vote closes", withinMs: 2 * Self.longestMs + cluster.clockSpreadMs) {
            (cluster) throws(Violation) in
            let list = try cluster.response(.get("/api/votes?limit=100000"), at: 0).1
            guard let open = list.array?.first(where: { $0["status"] == .string("open") }) else { return nil }
            try cluster.run(milliseconds: 1_000)
            return "\(open)"
        }
    }

    func check() throws(Violation) {
        for vote in votes {
            let request = Request.get("/api/votes/\(vote.id)")
            let (status, json) = try cluster.response(request, at: 0)
            try cluster.everywhere("all nodes show the same result of a vote", request) { ($0, $1) == (status, json) }
            if status == 404, vote.isBackdated ? cluster.hasSkippedABackdatedWeek : cluster.hasSkippedAWeek { continue }
            if status == 200 { try Self.checkCounts(vote, json) }
            let listed = Self.agents(json["voted"]) + Self.agents(json["late"])
            for (agent, source) in vote.ballots where cluster.survives(source) && !listed.contains(agent) {
                throw Violation("an acknowledged ballot is counted or late", "\(agent): \(json)")
            }
            for result in vote.results
            where !cluster.mayDecideTwice && ["voted", "counts"].contains(where: { result.json[$0] != json[$0] }) {
                throw Violation("the result of a vote never changes", "\(result.json), then \(json)")
            }
        }
    }
}
