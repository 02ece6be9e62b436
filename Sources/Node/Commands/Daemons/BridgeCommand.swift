import HyphaClient
import Bridge
import CLISupport
import Transport

struct BridgeCommand: Command {
    enum Ways: String, CaseIterable { case both, send, receive }

    var url = ""
    var nodes = [NodeURL.local]
    var topics: [String] = []
    var scopes: [String] = []
    var ways = Ways.both
    var isFromStart = false

    static let page = HelpPage(
        name: "bridge", summary: "Share events with another cluster, until Ctrl-C.",
        detail: """
            Each event comes once, also after an outage, and never back to where it is from. How far the bridge has come stands in
            each cluster's shared context, so it may be started again anywhere, or run twice. The two clusters need different names
            (hypha serve --cluster). HYPHA_TOKEN goes only to this cluster. HYPHA_BRIDGE_TOKEN is the token for the other one; by
            default it is that of a hypha login at one of the nodes in URL.
            """,
        examples: [
            ("bridge https://10.1.0.5:5443 --topic 'jobs.>'", "jobs of both clusters, in both"),
            ("bridge https://10.1.0.5:5443 --scope 'ui.>' --only receive", "theirs, here"),
        ])
    static var operands: [Operand<Self>] { [Operand("URL,…", \.url, "Nodes of the other cluster")] }
    static var flags: [Flag<Self>] {
        [
            .list("topic", "PATTERN,…", \.topics, "Bus events on these topics", variable: false, Read.text),
            .list("scope", "PATTERN,…", \.scopes, "SEMP events of these scopes", variable: false, Read.text),
            .value(
                "only", "WAY", \.ways, "send: from here to there; receive: from there to here", default: "both",
                variable: false, Read.choice(Ways.allCases.map { ($0.rawValue, $0) })),
            .toggle("all", \.isFromStart, "At the first start, share what is kept, too", variable: false),
            nodesFlag(\.nodes, "Nodes of this cluster, tried in this order"),
        ]
    }

    func check() throws(UsageError) {
        guard topics.isEmpty, scopes.isEmpty else { return }
        throw Self.refusal("nothing is shared: name events with --topic or --scope, for example --topic 'jobs.>'")
    }

    func run() throws {
        let others = try url.split(separator: ",").map { try Self.node(String($0)) }
        guard !others.isEmpty else { throw Self.refusal("the other cluster is missing: name one of its nodes") }
        let tokens = chooseTokens(others: others)
        let here = try blockingWait { [nodes] in try await BridgeEnd(.forUser(nodes, token: tokens.here)) }
        let there = try blockingWait { try await BridgeEnd(.forUser(others, token: tokens.there)) }
        guard here.name != there.name else {
            throw Problem(
                "both clusters are called \(here.name), so events could go round for ever; start the nodes of one of them with "
                    + "--cluster and another name")
        }
        let stop = StopSignals()
        let filter = BridgeFilter(topics: topics, scopes: scopes)
        for (way, source, target) in [(Ways.send, here, there), (.receive, there, here)]
        where ways == .both || ways == way {
            let lane = BridgeLane(from: source, to: target, filter, isFromStart: isFromStart)
            Task { try await lane.run() }
        }
        while !stop.wait(milliseconds: 60_000) {}
    }

    /// The token for each cluster; empty for none. Neither cluster ever receives the token of the other.
    private func chooseTokens(others: [NodeURL]) -> (here: String, there: String) {
        let environment = Surroundings.current.environment
        func loginToken(at places: [NodeURL]) -> String {
            guard let login = Login.current, places.contains(login.node) else { return "" }
            return login.token
        }
        var (here, there) = (environment["HYPHA_TOKEN"] ?? "", environment["HYPHA_BRIDGE_TOKEN"] ?? "")
        // After a login at the other cluster, `hypha env` exports that cluster's token as HYPHA_TOKEN.
        if here.isEmpty || here == loginToken(at: others) { here = loginToken(at: nodes) }
        if there.isEmpty { there = loginToken(at: others) }
        return (here, there)
    }
}
