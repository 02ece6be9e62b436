import CLISupport
import HyphaClient
import JSON

/// One agent of `hypha demo`. It parses records, reports the outcomes, and tells the chat when it has news.
///
/// The agents share nothing but their input and the cluster. They learn from each other's outcomes through the rankings.
/// Each reads the chat while it has the turn, so a finding is reported only once.
struct DemoAgent {
    /// A statement about a source. A message starts with `text`, and continues with the evidence.
    private struct Finding: Equatable {
        let source: String
        let parser: DateParser
        let isWorking: Bool

        var text: String { "\(source): \(parser.rawValue) \(isWorking ? "works best" : "has stopped working")" }
    }

    static let chatID = "demo"
    private static let names = ["ada", "bob", "cleo", "dev", "eve", "finn", "gil", "hana", "ivo", "kim"]
    /// A parser works best if it leads the ranking and its success rate is almost certainly above this.
    private static let convincingRate = 0.7
    /// The best parser has stopped working if it fails on this many records in a row.
    private static let alarmingFailures = 3

    private let name: String
    private let client: Client
    private let chat: Chat
    private let sources: [DateSource]
    private var cursor: String
    /// The chat's latest finding about each source.
    private var findings: [String: Finding] = [:]
    /// For each source, how often in a row the parser of its finding has failed.
    private var failures: [String: Int] = [:]

    /// Registers the agent and joins the chat. Each agent starts at a different node.
    init(_ index: Int, nodes: [NodeURL], sources: [DateSource]) async throws {
        let (round, first) = (index / Self.names.count, index % nodes.count)
        let name = "demo-" + Self.names[index % Self.names.count] + (round > 0 ? "-\(round + 1)" : "")
        var client = Client.forUser(Array(nodes[first...] + nodes[..<first]), agent: name, retryTimeout: .zero)
        try await client.register(name, merging: ["capabilities": ["dates"], "description": "An agent of hypha demo"])
        client.retryTimeout = .seconds(30)
        let chat = client.chat(Self.chatID)
        try await chat.join(orCreateWith: ["topic": "Which parser suits which source?"])
        cursor = try await chat.read(from: .last(0)).cursor
        (self.name, self.client, self.chat, self.sources) = (name, client, chat, sources)
    }

    /// Works until the agent is retired, or all nodes have been unreachable for the client's retry timeout.
    ///
    /// - Parameter pause: The time between two records.
    func run(pause: Duration) async throws {
        try await race(stayConnected) { [self] in
            var agent = self
            while true { try await agent.workThroughSources(pause: pause) }
        }
    }

    /// Holds a connection, so that the cluster notices when the agent stops. Returns when it is retired.
    @Sendable private func stayConnected() async throws {
        let session = Session(client, agent: name) { _, _ in ["type": "unsubscribe"] }
        while try await session.next()["type"] != "retired" {}
    }

    private mutating func workThroughSources(pause: Duration) async throws {
        do {
            try await catchUp()
            for source in sources.shuffled() {
                try await Task.sleep(for: pause * Double.random(in: 0.5...1.5))
                try await parseRecord(from: source)
            }
        } catch let error as APIError where error.isNotReady || error.has(.turnEnded) {
            // A partition or a failover has interrupted the agent. It finds any unreported news again.
        }
    }

    private mutating func parseRecord(from source: DateSource) async throws {
        let record = source.nextRecord()
        let choice = try await client.choose(from: DateParser.allCases.map(\.rawValue), in: source.scope)
        guard let parser = DateParser(rawValue: choice) else { throw Problem("the node chose no known parser") }
        let succeeded = parser.succeeds(on: record)
        try await client.report(choice, in: source.scope, succeeded: succeeded)

        let working = Finding(source: source.name, parser: parser, isWorking: true)
        if findings[source.name] == working {
            failures[source.name] = succeeded ? 0 : failures[source.name, default: 0] + 1
            guard failures[source.name, default: 0] >= Self.alarmingFailures else { return }
            let broken = Finding(source: source.name, parser: parser, isWorking: false)
            try await announce(broken, evidence: "it cannot read '\(record)'")
        } else if succeeded, let best = try await client.rank(source.scope).first, best.pattern == choice,
            best.successRateLow > Self.convincingRate
        {
            try await announce(working, evidence: "success rate \(percent(best.successRate))")
        }
    }

    /// Takes the turn, and reports a finding unless another agent has reported on its source in the meantime.
    private mutating func announce(_ finding: Finding, evidence: String) async throws {
        let known = findings[finding.source]
        let turn = try await chat.takeTurn()
        do {
            try await catchUp()
            if findings[finding.source] == known {
                let text = "\(finding.text) (\(evidence))"
                try await chat.say(.string(text), turn: turn)
                printOutput("\(padded(name, 9))  \(text)\n")
                try await catchUp()
            }
        } catch {
            try? await chat.passTurn(turn)
            throw error
        }
        try await chat.passTurn(turn)
    }

    /// Reads the chat's new messages, and keeps their findings.
    private mutating func catchUp() async throws {
        var hasMore = true
        while hasMore {
            let page = try await chat.read(from: .after(cursor: cursor))
            (cursor, hasMore) = (page.cursor, page.hasMore)
            for message in page.messages {
                guard let finding = finding(in: message["content"]?.string ?? "") else { continue }
                (findings[finding.source], failures[finding.source]) = (finding, 0)
            }
        }
    }

    private func finding(in text: String) -> Finding? {
        for source in sources {
            for parser in DateParser.allCases {
                let candidates = [true, false].map { Finding(source: source.name, parser: parser, isWorking: $0) }
                if let found = candidates.first(where: { text.hasPrefix($0.text) }) { return found }
            }
        }
        return nil
    }
}
