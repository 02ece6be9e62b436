import Engine
import JSON
import ServiceKit

/// A poll is a document with one ballot for each agent.
package struct Polls: Service, ~Copyable {
    private static let ballots = Table(DocumentKind(rawValue: "poll"), "ballot", .name)
    private static let tag = Tag("Polls")

    package init() {}

    private struct Vote: JSONRecord {
        var poll: Name = "", option: Name = ""
        static let fields: [JSONField<Self>] = [
            .required("poll", \.poll, .name, "The poll's name."),
            .required("option", \.option, .name, "The option that the agent votes for."),
        ]
    }

    private struct Read: JSONRecord {
        var poll: Name = "", quorum = 0, waitMs = 0
        static let fields: [JSONField<Self>] = [
            .required("poll", \.poll, .name, "The poll's name."),
            .field("quorum", \.quorum, .count, "Wait until this many agents have voted."), .waitMs(\.waitMs),
        ]
    }

    private struct Tally: JSONView {
        let counts: [Name: Int]
        static let fields: [JSONField<Self>] = [.computed("counts", \.counts, .map(of: .count), "Votes by option.")]
    }

    package static let routes: [Route<Self>] = [
        Route(
            .put, "/api/polls/{poll}/vote", "Vote", tag: tag, needs: [.write(.memory, "polls")],
            audit: .exempt(.content)
        ) {
            (_, vote: Vote, tx) in
            try tx.set(ballots[tx.agent()], in: vote.poll, to: vote.option)
            return .ok(try tally(vote.poll, tx))
        },
        Route(.get, "/api/polls/{poll}", "Count the votes", tag: tag, needs: [.read(.memory, "polls")]) {
            (_, read: Read, tx) -> Response<Tally> in
            let tally = try tally(read.poll, tx)
            guard tally.counts.values.reduce(0, +) < read.quorum else { return .ok(tally) }
            return .wait(for: .document(ballots.kind, read.poll), ms: read.waitMs, else: .ok(tally))
        },
    ]

    private static func tally(_ poll: Name, _ tx: borrowing Transaction) throws -> Tally {
        Tally(counts: Dictionary(try ballots.entries(of: poll, tx).map { ($0.value, 1) }, uniquingKeysWith: +))
    }
}
