import Engine
import JSON
import Kit

/// What a client can ask about votes.
package enum VoteRequest: ServiceRequest {
    /// `POST /api/votes`; the body is `{question, options, chat_id, voters, quorum, deadline}`.
    case open
    /// `GET /api/votes`: the newest first.
    case votes(chat: String?, before: String?, limit: Int)
    /// `GET /api/votes/{id}`; with a time, once it is over.
    case vote(String, waitMs: Int)
    /// `POST /api/votes/{id}/ballots`; the body is `{agent_id, option}`.
    case cast(String)
    /// `DELETE /api/votes/{id}`.
    case cancel(String)

    /// Whether it is about a chat or the cluster, the vote says.
    package var needs: [Need] { [] }

    package var traits: RequestTraits {
        switch self {
        case .votes: .list
        case .vote: .read
        case .open, .cast, .cancel: .write
        }
    }
}

extension Votes {
    private static let tag = Tag(name: "Votes", label: "votes")
    private static let id = Operation.Parameter.path("id", .wanted, "The vote's id.")
    private static let now = Operation.Answer.ok("The vote as it is now.", .named("Vote"))
    private static let unknown = Operation.Answer.refusal(404, "Unknown vote, chat or agent.")
    private static let over = Operation.Answer.refusal(409, "It is over.")

    package static let routes: [Endpoint<VoteRequest>] = [
        Endpoint(
            method: .post, path: "/api/votes", tag: tag, summary: "Open a vote",
            about: "With an `id` of the client's own it may be sent again.",
            body: Operation.Content(schema: .named("NewVote")),
            answers: [
                .created("The vote.", .named("Vote")), .ok("It was opened before under this id.", .named("Vote")),
                .refusal(403, "Only members of a chat hold votes there."), unknown,
                .refusal(409, "Another vote has this id."), .refusal(507, "There are as many votes as may be."),
            ], make: { _, _, _ in .open }),
        Endpoint(
            method: .get, path: "/api/votes", tag: tag, summary: "List votes, the newest first",
            parameters: [
                .query("chat_id", .text(), "Only votes in this chat."),
                .query("before", .text(), "Only votes older than this: a vote's id, a stamp, or a time."),
                .limit(default: Paging.defaultLimit),
            ], answers: [.ok("Votes.", .array(.named("Vote")))],
            make: { _, query, _ in
                let page = try query.page()
                return .votes(chat: query["chat_id"], before: page.before, limit: page.limit)
            }),
        Endpoint(
            method: .get, path: "/api/votes/{id}", tag: tag, summary: "Read a vote, or wait for its end",
            parameters: [id, .waiting()], answers: [now, unknown],
            make: { path, query, _ in .vote(path["id"] ?? "", waitMs: try query.waitMs()) }),
        Endpoint(
            method: .post, path: "/api/votes/{id}/ballots", tag: tag, summary: "Vote, or change your vote",
            parameters: [id],
            body: Operation.Content(
                schema: .object(
                    [.orNull("agent_id", .name, "Who votes; else whoever asks."), .required("option", .name)],
                    isOpen: false)),
            answers: [now, .refusal(403, "The agent may not vote here."), unknown, over],
            make: { path, _, _ in .cast(path["id"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/votes/{id}", tag: tag, summary: "Cancel a vote",
            about: "Whoever opened it may.",
            parameters: [id], answers: [now, .refusal(403, "Somebody else has opened it."), unknown, over],
            make: { path, _, _ in .cancel(path["id"] ?? "") }),
    ]

    private static let terms: [Schema.Property] = [.required("question", .text(length: 1...(64 << 10)))]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "NewVote",
            schema: .object(
                terms + [
                    .orNull("id", .name), .orNull("created_by", .name, "An agent; else whoever asks."),
                    .required("options", .array(.name, length: VoteTerms.optionCounts), "Different texts."),
                    .orNull("chat_id", .name, "Its members vote; without it, all agents of the cluster."),
                    .orNull("voters", .array(.name, length: 0...1_000), "Only these agents vote."),
                    .orNull("quorum", .integer(1...VoteTerms.maximumVoters), "So many have to vote: 1 by default."),
                    .orNull("deadline", .moment, "When it ends; or earlier, once all have voted who may."),
                    .orNull("closes_in_ms", .integer(VoteTerms.times), "In place of `deadline`; a day by default."),
                ])),
        NamedSchema(
            name: "Vote",
            schema: .object(
                terms + [
                    .required("id", .text()), .required("created_by", .text()), .required("created_at", .time),
                    .required("options", .array(.text())), .required("chat_id", .optional(.text())),
                    .required("voters", .array(.text())), .required("quorum", .count), .required("deadline", .time),
                    .required("status", .text(choices: VoteState.Status.allCases.map(\.rawValue))),
                    .required("outcome", .optional(.text(about: "The option with the most votes."))),
                    .required("undecided_by", .optional(.text(choices: ["quorum", "tie"]))),
                    .required("counts", .map(.count)), .required("voted", .array(.text()), "Whose votes are counted."),
                    .required(
                        "late", .array(.text()), "Who voted on another side of a partition after an early end."),
                    .required("ended_at", .optional(.time)),
                ])),
    ]
}
