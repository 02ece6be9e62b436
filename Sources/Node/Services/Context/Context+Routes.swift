import JSON
import Kit

extension Contexts {
    private static let tag = Tag(name: "Shared context", label: "context")

    /// A part of a topic: not a wildcard alone.
    private static let segment = "([^.*>][^.]*|[*>][^.]+)"
    package static let namespace = Operation.Parameter.path(
        "namespace", .text(length: 1...1_010, pattern: "^\(segment)(\\.\(segment))*$"),
        "Segments between dots, for example `global` or `team.alpha`.")
    package static let key = Operation.Parameter.path(
        "key", .name, "1 to 1,024 bytes; `history` and `watch` are taken.")
    private static let keyPath = "/api/context/{namespace}/{key}"
    private static let after = Operation.Parameter.query(
        "after", .text(), "Only those whose name comes after this one.")
    private static let limit = Operation.Parameter.limit(default: Paging.defaultLimit)

    private static let unknown = Operation.Answer.refusal(404, "The key does not exist.")
    private static let changed = Operation.Answer.refusal(412, "The key is not as the condition says.")
    /// `*`, or a list of entity tags (RFC 9110, section 8.8.3).
    private static let tags = Schema.text(
        pattern: #"^(\*|(W/)?"[!#-+\x2d-~]*"(, ?(W/)?"[!#-+\x2d-~]*")*)$"#)
    private static let conditions: [Operation.Parameter] = [
        Operation.Parameter(
            name: "If-Match", place: .header, schema: tags, about: "Only if the key's `ETag` is one of these."),
        Operation.Parameter(
            name: "If-None-Match", place: .header, schema: tags,
            about: "Only if it is none of these; `*`: only if there is no such key."),
    ]

    private static func condition(_ head: RequestHead) throws(BadQuery) -> ContextCondition? {
        for (header, value) in [("If-Match", head.ifMatch), ("If-None-Match", head.ifNoneMatch)] where value == "" {
            throw BadQuery(message: "\(header): is empty; send the ETag of an answer, or leave the header out")
        }
        return ContextCondition(match: head.ifMatch, noneMatch: head.ifNoneMatch)
    }

    private static let foreign = Operation.Answer.refusal(403, "`agent_name` is not the agent that asks.")
    private static let tooLong = Operation.Answer.refusal(413, "Longer than 512 KiB.")

    package static let routes: [Endpoint<ContextRequest>] = [
        Endpoint(
            method: .get, path: "/api/context", tag: tag, summary: "List namespaces",
            about: "In the order of their names. A namespace is made by its first key and stays, even without keys.",
            parameters: [after, limit], answers: [.ok("The namespaces.", .array(.named("ContextNamespace")))],
            make: { _, query, _ in .namespaces(after: query["after"], limit: try query.page().limit) }),
        Endpoint(
            method: .get, path: "/api/context/{namespace}", tag: tag, summary: "List a namespace's keys and values",
            about: "In the order of their names; an unknown namespace is empty. A page of large values ends early.",
            parameters: [
                namespace,
                .query("q", .wanted, "Only keys whose name or value has one of these words, the best first."), after,
                .query("values", .text(choices: ["true", "false"]), "`false` leaves the values out."), limit,
            ],
            answers: [
                .ok("The entries.", .array(.named("ContextEntry"))),
                .refusal(503, "With `q`: the namespace is not fully indexed yet; repeat the request."),
            ],
            make: { path, query, _ in
                let values = query["values"] ?? "true"
                guard ["true", "false"].contains(values) else { throw query.refusal("values", "true or false", values) }
                if query["q"] == "" { throw BadQuery(message: "query parameter q: expected words to search for") }
                if query["q"] != nil, query["after"] != nil {
                    throw BadQuery(
                        message: "query parameter after: the best keys come first, so there is no next page of them")
                }
                return .entries(
                    namespace: path["namespace"] ?? "", words: query["q"], after: query["after"],
                    limit: try query.page().limit, withValues: values == "true")
            }),
        Endpoint(
            method: .get, path: "/api/context/{namespace}/history", tag: tag, summary: "List a namespace's changes",
            about: "The newest first, as far back as the logs reach.",
            parameters: [
                namespace, .query("key", .text(), "Only changes of this key."),
                .query(
                    "before", .text(),
                    "Only changes before this one: its id, its stamp, or a time like 2026-01-31T12:00:00Z."),
                limit,
            ],
            answers: [.ok("The changes.", .array(.named("ContextChange")))], headers: ["Hypha-More"],
            make: { path, query, _ in
                .history(namespace: path["namespace"] ?? "", key: query["key"], try query.page())
            }),
        Endpoint(
            method: .get, path: "/api/context/{namespace}/watch", tag: tag,
            summary: "Watch a namespace as Server-Sent Events",
            about:
                "The same as `/api/stream?topic=ContextEvents.{namespace}`, with its cursors: each change comes as a bus "
                + "event of type `ContextChanged` whose `data` hold the change. On `/ws`, subscribe to that topic.",
            parameters: [
                namespace, .query("cursor", .text(), "Where to go on; without one, from now on."),
                Operation.Parameter(
                    name: "Last-Event-ID", place: .header, schema: .text(),
                    about: "The same, from browsers; it goes before `cursor`."),
                .list("agents", "Only changes by these agents."),
            ],
            answers: [
                Operation.Answer(status: 200, about: "The stream.", schema: .text(), type: "text/event-stream")
            ],
            make: { path, query, head in
                let stream = try query.stream(head)
                return .watch(namespace: path["namespace"] ?? "", agents: stream.agents, cursor: stream.cursor)
            }),
        Endpoint(
            method: .get, path: keyPath, tag: tag, summary: "Read a key", parameters: [namespace, key] + conditions,
            answers: [
                .ok("What it holds.", .named("ContextEntry")),
                Operation.Answer(status: 304, about: "It is as `If-None-Match` says."), unknown, changed,
            ], headers: ["ETag"],
            make: { path, _, head in
                try .value(namespace: path["namespace"] ?? "", key: path["key"] ?? "", condition(head))
            }),
        Endpoint(
            method: .put, path: keyPath, tag: tag, summary: "Set a key",
            about: """
                If two nodes set it at once, the later write stays; both are in the history. With `If-Match` or \
                `If-None-Match: *` one node decides, so of several such writes only one succeeds.
                """,
            parameters: [namespace, key] + conditions, body: Operation.Content(schema: .named("ContextValue")),
            answers: [
                .ok("It existed, and holds this now.", .named("ContextEntry")),
                .created("It is new.", .named("ContextEntry")), foreign, tooLong, changed,
                .refusal(507, "There are too many namespaces or keys."),
            ], headers: ["ETag"],
            make: { path, _, head in
                try .set(namespace: path["namespace"] ?? "", key: path["key"] ?? "", condition(head))
            }
        ),
        Endpoint(
            method: .patch, path: keyPath, tag: tag, summary: "Change a part of a key's value",
            about: "`value` is a JSON merge patch (RFC 7396) of the value that this node has read.",
            parameters: [namespace, key] + conditions, body: Operation.Content(schema: .named("ContextValue")),
            answers: [.ok("What it holds now.", .named("ContextEntry")), foreign, unknown, tooLong, changed],
            headers: ["ETag"],
            make: { path, _, head in
                try .patch(namespace: path["namespace"] ?? "", key: path["key"] ?? "", condition(head))
            }),
        Endpoint(
            method: .delete, path: keyPath, tag: tag, summary: "Delete a key",
            parameters: [namespace, key] + conditions,
            answers: [.noContent("It is gone."), unknown, changed],
            make: { path, _, head in
                try .delete(namespace: path["namespace"] ?? "", key: path["key"] ?? "", condition(head))
            }),
    ]

    package static let ttl = Schema.Property.orNull(
        "ttl_ms", .integer(1...maximumTTL), "The key expires after so many milliseconds.")

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "ContextNamespace",
            schema: .object([.required("namespace", .text()), .required("keys", .integer(0...10_000))])),
        NamedSchema(
            name: "ContextValue",
            schema: .object(
                [
                    .required("value", .any), .orNull("agent_name", .name, "Who writes; `Hypha-Agent` says it too."),
                    ttl,
                ], isOpen: false)),
        NamedSchema(
            name: "ContextEntry",
            schema: .object([
                .required("key", .text()), .maybe("value", .any), .required("agent_name", .optional(.text())),
                .required("timestamp", .time), .maybe("expires_at", .time),
            ])),
        NamedSchema(
            name: "ContextChange",
            schema: .object([
                .required("id", .uuid), .required("stamp", .text()), .required("timestamp", .time),
                .required("action", .text(choices: ["set", "update", "delete", "expire"])), .required("key", .text()),
                .required("old_value", .any), .required("new_value", .any), .required("agent_name", .optional(.text())),
            ])),
    ]
}
