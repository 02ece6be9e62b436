import JSON
import Kit

extension Replies {
    package static let routes: [Endpoint<RepliesRequest>] = [
        Endpoint(
            method: .post, path: "/api/request", tag: Tag(name: "Bus", label: "request", asksWho: false),
            summary: "Publish a bus event, and wait for its reply",
            about: """
                The reply is the first bus event on `response_topic` with the same `correlation_id`, and of the type \
                `response_event` if that is given. Both are made where they are missing. Sent again under the same `id`, the \
                request finds a reply that came meanwhile.
                """,
            parameters: [.query("timeout_ms", .integer(1...600_000), "How long to wait; 30 s by default.")],
            body: Operation.Content(schema: .named("NewBusEvent")),
            answers: [
                .ok("The reply.", .named("BusEvent")),
                .refusal(409, "The id is stored with another content, or `ack` asks for more nodes than there are."),
                Operation.Answer(
                    status: 504, about: "No reply came in time; the request stays published.",
                    schema: .named("NoReply")),
            ],
            make: { _, query, _ in .request(timeoutMs: try query.number("timeout_ms")) })
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "NoReply",
            schema: .object([
                .required("message", .text()), .maybe("id", .uuid, "The request's."), .maybe("correlation_id", .text()),
                .maybe("response_topic", .text(), "Where a reply may still come."),
            ]))
    ]
}
