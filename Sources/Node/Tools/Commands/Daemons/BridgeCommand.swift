import HyphaClient
import Bridge
import CLISupport
import JSON
import Transport

struct BridgeCommand: Command {
    enum Direction: String, CaseIterable { case both, send, receive }

    var url = ""
    var nodes = [NodeURL.local]
    var topics: [String] = []
    var scopes: [String] = []
    var direction = Direction.both
    var isFromStart = false

    static let page = HelpPage(
        name: "bridge", summary: "Share events with another cluster, until Ctrl-C.",
        detail: """
            Each event is forwarded once, even after an outage, and never back to the cluster that it came from. The
            bridge stores its position in each cluster's shared context, so you can restart it anywhere or run two of
            them. The clusters need different names (hypha serve --cluster). HYPHA_TOKEN is sent only to this cluster.
            HYPHA_BRIDGE_TOKEN is the token for the other one, and defaults to that of a hypha login at one of its
            nodes.
            """,
        examples: [
            ("bridge https://10.1.0.5:5443 --topic 'jobs.>'", "share job events in both directions"),
            ("bridge https://10.1.0.5:5443 --scope 'ui.>' --direction receive", "only import events"),
        ])
    static var operands: [Operand<Self>] { [Operand("URL,…", \.url, "Nodes of the other cluster")] }
    static var flags: [Flag<Self>] {
        [
            .list("topic", "PATTERN,…", \.topics, "Bus events on these topics", variable: false, Read.text),
            .list("scope", "PATTERN,…", \.scopes, "SEMP events of these scopes", variable: false, Read.text),
            .value(
                "direction", "WAY", \.direction, "Only send to the other cluster, or only receive from it",
                default: "both",
                variable: false, Read.choice(Direction.allCases.map { ($0.rawValue, $0) })),
            .toggle("all", \.isFromStart, "On the first start, also forward stored events", variable: false),
            nodesFlag(\.nodes, "Nodes of this cluster, tried in order"),
        ]
    }

    func check() throws(UsageError) {
        for (flag, patterns) in [("topic", topics), ("scope", scopes)] {
            guard let invalid = patterns.first(where: { AddressPattern(Array($0.utf8)) == nil }) else { continue }
            throw Self.usageError(
                "--\(flag): expected dot-separated segments, with * for one and a final > for the rest, not '\(invalid)'"
            )
        }
        guard topics.isEmpty, scopes.isEmpty else { return }
        throw Self.usageError("select the events to share with --topic or --scope, for example --topic 'jobs.>'")
    }

    func run() throws {
        let others = try url.split(separator: ",").map { try Self.node(String($0)) }
        guard !others.isEmpty else {
            throw Self.usageError("the other cluster is missing: pass the URL of one of its nodes")
        }
        let tokens = chooseTokens(others: others)
        let here = try blockingWait { [nodes] in try await BridgeEnd(.forUser(nodes, token: tokens.here)) }
        let there = try blockingWait { try await BridgeEnd(.forUser(others, token: tokens.there)) }
        guard here.name != there.name else {
            throw Problem(
                "both clusters are called \(here.name), so events could loop forever; start the nodes of one of them with "
                    + "--cluster and another name")
        }
        let stop = StopSignals()
        let filter = BridgeFilter(topics: topics, scopes: scopes)
        for (candidate, source, target) in [(Direction.send, here, there), (.receive, there, here)]
        where direction == .both || direction == candidate {
            let lane = BridgeLane(from: source, to: target, filter, isFromStart: isFromStart)
            Task { try await lane.run() }
        }
        while !stop.wait(milliseconds: 60_000) {}
    }

    /// The token for each cluster; empty for none. Neither cluster ever receives the token of the other.
    private func chooseTokens(others: [NodeURL]) -> (here: String, there: String) {
        let environment = ProcessEnvironment.current.environment
        func loginToken(at places: [NodeURL]) -> String {
            guard let login = Login.current, places.contains(login.node) else { return "" }
            return login.token
        }
        var (here, there) = (
            trimmed(environment["HYPHA_TOKEN"] ?? ""), trimmed(environment["HYPHA_BRIDGE_TOKEN"] ?? "")
        )
        // Use the saved login for this cluster if HYPHA_TOKEN is unset or holds the other cluster's token. The latter
        // happens after a login at the other cluster, because `hypha env` then exports that token as HYPHA_TOKEN.
        if here.isEmpty || here == loginToken(at: others) { here = loginToken(at: nodes) }
        if there.isEmpty { there = loginToken(at: others) }
        return (here, there)
    }
}
