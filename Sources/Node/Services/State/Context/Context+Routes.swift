import Engine
import JSON
import ServiceKit

extension Contexts {
    private static let tag = Tag("Shared context", label: "context")
    private static let keyPath = "/api/context/{namespace}/{key}"
    private static let read = Need.read(.context, "{namespace}"), write = Need.write(.context, "{namespace}")
    private static let unknown = "The key does not exist.", changed = "The key does not meet the condition."
    private static let foreign = "`agent_id` is not the caller's agent.", tooLong = "The value exceeds 512 KiB."

    private static func ifConditional(_ action: Action) -> Coordination<Self, WriteRequest, EntryView> {
        Coordination { _, request, tx in
            let (key, value) = (request.write.key, request.write.value)
            _ = try request.write.writer(tx)
            guard var found = coordinator(of: key, request.condition, tx) else { return nil }
            if found.node != tx.cluster.me, tx.owns(key.field.name, in: key.document),
                let old = try key.entry(tx)?.value
            {
                let new = action == .update ? old.merging(value) : value
                found.freesMemory = new.encoded().count < old.encoded().count
            }
            return found
        } confirm: {
            try ConditionalWrite.confirm($2, &$3)
        }
    }

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/context", "List namespaces",
            about: "Ordered by name. A namespace is created with its first key, and ends with its last.",
            tag: tag, needs: [.read(.context)]
        ) { try $0.namespaces($1, $2) },
        Route(
            .get, "/api/context/{namespace}", "List a namespace's keys and values",
            about:
                "Ordered by name. An unknown namespace is empty. A page with large values may have fewer than `limit` "
                + "items.",
            tag: tag, needs: [read],
            statuses: [503: "With `q`: the namespace is not fully indexed yet; repeat the request."]
        ) { try $0.list($1, $2) },
        Route(
            .delete, "/api/context/{namespace}", "Delete a namespace, or its keys with a prefix",
            about: """
                Deletes the values that this node has, and publishes a change for each. A key that is written \
                concurrently keeps its new value. An unknown namespace is empty.
                """, tag: tag, needs: [write], statuses: [200: "The number of deleted keys."],
            audit: .unlessOwn("context.deleted")
        ) { (_, query: DeleteQuery, tx) in try KeyDeletion(query, tx).run(&tx) },
        Route(
            .get, "/api/context/{namespace}/history", "List a namespace's changes",
            about: "Newest first, as far back as the logs are retained. Deleting a key erases its earlier changes.",
            tag: tag, needs: [read]
        ) { try $0.history($1, $2) },
        Route(
            .get, "/api/context/{namespace}/watch", "Watch a namespace as Server-Sent Events",
            about: """
                The same as `/api/stream?topic=hypha.context.{namespace}`, with its cursors. Each change is a bus event of \
                the type `ContextChanged`, whose `data` holds the change. On `/ws`, subscribe to that topic.
                """, tag: tag, needs: [read]
        ) { (_, query: WatchQuery, tx) -> Response<EventStream> in
            let filter = try Filter(scope: nil, topic: topic(of: query.namespace), agents: query.agents)
            guard let request = tx.call.request else { throw NodeError.invalid("a stream needs an HTTP request") }
            let cursor = query.lastEventID.isEmpty ? query.cursor : query.lastEventID
            let agent = tx.caller.agent
            try tx.clients.openStream(request, of: filter, cursor: cursor, agent: agent)
            return .sent
        },
        Route(
            .get, keyPath, "Read a key", tag: tag, needs: [read],
            statuses: [200: "Its value.", 304: "`If-None-Match` names its `ETag`.", 404: unknown, 412: changed]
        ) { try $0.read($1, $2) }.with { $0.headers = ["ETag"] },
        Route(
            .put, keyPath, "Set a key",
            about: """
                If two nodes set the key concurrently, the later write wins, and both appear in the history. With \
                `If-Match` or `If-None-Match: *`, a majority of the nodes decides, so only one of several competing \
                writes succeeds.
                """, tag: tag, needs: [write],
            statuses: [
                200: "The key existed, and has the new value.", 201: "The key is new.", 403: foreign, 412: changed,
                413: tooLong, 507: "The limit of namespaces or keys is reached.",
            ], audit: .exempt(.content), coordinated: ifConditional(.set)
        ) { try $0.write(.set, $1.write, if: $1.condition, as: $1.writeID, &$2) }.with { $0.headers = ["ETag"] },
        // Also needs read access, because the response contains the whole value.
        Route(
            .patch, keyPath, "Change a part of a key's value",
            about: "`value` is a JSON merge patch (RFC 7396). Concurrent patches keep each other's fields.", tag: tag,
            needs: [write, read],
            statuses: [200: "The new value.", 403: foreign, 404: unknown, 412: changed, 413: tooLong],
            audit: .exempt(.content),
            coordinated: ifConditional(.update)
        ) { try $0.write(.update, $1.write, if: $1.condition, as: $1.writeID, &$2) }.with { $0.headers = ["ETag"] },
        Route(
            .delete, keyPath, "Delete a key", tag: tag, needs: [write],
            statuses: [204: "The key is deleted.", 404: unknown, 412: changed], audit: .unlessOwn("context.deleted"),
            coordinated: Coordination(
                by: { coordinator(of: $1.key, $1.condition, $2) }, confirm: { try ConditionalWrite.confirm($2, &$3) })
        ) { (contexts, request: DeleteRequest, tx) -> Response<NoContent> in
            try contexts.write(.delete, Write(deleting: request.key), if: request.condition, as: request.writeID, &tx)
                .widened()
        },
    ]
}
