import Context
import JSON
import Kit

extension Batch {
    package static let routes: [Endpoint<BatchRequest>] = [
        Endpoint(
            method: .post, path: "/api/batch", tag: Tag(name: "Batches", label: "batch"),
            summary: "Write several things at once",
            about: """
                Every node applies all of the writes or none of them, and so does every disk. Each write does what the \
                request of the same method would do on its own, and may depend on earlier ones of the batch. If one of \
                them would be refused, nothing is written. With ids of your own, events and nodes may be sent again.
                """,
            body: Operation.Content(schema: .named("NewBatch"), maximumBytes: 4 << 20),
            answers: [
                .ok("What became of each write, in the same order.", .array(.named("WriteResult"))),
                .refusal(404, "A write changes what does not exist."),
                .refusal(
                    413, "The batch has more than 1,000 writes or 4 MiB, or would add more than 10 MiB to the log."),
                .refusal(422, "The batch takes more work than one request may use."),
            ],
            make: { _, _, _ in .write })
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "NewBatch",
            schema: .object(
                [.required("writes", .array(.named("Write"), length: 1...maximumWrites))], isOpen: false)),
        NamedSchema(
            name: "Write",
            schema: .anyOf([
                write("event", "POST", .named("NewEvent")),
                write("context", "PUT", .object(key + value, isOpen: false)),
                write("context", "PATCH", .object(key + value, isOpen: false), isDefault: false),
                write("context", "DELETE", .object(key, isOpen: false), isDefault: false),
                write("node", "POST", .named("NewGraphNode")),
                write(
                    "node", "PATCH",
                    .object([id, .maybe("type", .name), .maybe("data", .optional(.object([])))], isOpen: false),
                    isDefault: false),
                write("node", "DELETE", .object([id], isOpen: false), isDefault: false),
                write("edge", "POST", .object(ends + [.required("type", .name)])),
                write("edge", "DELETE", .object(ends + [.maybe("type", .text())], isOpen: false), isDefault: false),
            ])),
        NamedSchema(
            name: "WriteResult",
            schema: .object([
                .required("status", .integer(200...204), "As the request of its own would have."),
                .maybe("id", .uuid, "Of an event or a node."),
                .maybe("stamp", .text(pattern: "^[0-9a-f]{16}-[0-9a-f]{16}$"), "When a document was written."),
            ])),
    ]

    private static let id = Schema.Property.required("id", .uuid)
    private static let key: [Schema.Property] = [
        .required("namespace", Contexts.namespace.schema), .required("key", Contexts.key.schema),
    ]
    private static let value: [Schema.Property] = [
        .required("value", .any), .orNull("agent_name", .name, "Who writes."), Contexts.ttl,
    ]
    private static let ends: [Schema.Property] = [
        .required("from", .uuid, "The node that the edge belongs to."), .required("to", .uuid),
    ]

    /// A write of one thing. Its default method can be left out.
    private static func write(_ thing: String, _ method: String, _ schema: Schema, isDefault: Bool = true) -> Schema {
        .object(
            [
                .required(thing, schema),
                Schema.Property(name: "method", schema: .text(choices: [method]), isRequired: !isDefault),
            ], isOpen: false)
    }
}
