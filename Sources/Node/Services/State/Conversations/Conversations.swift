import Batch
import CRDT
import Context
import Engine
import JSON
import ServiceKit
import Work

/// The histories that agent frameworks store for their threads and sessions (docs/reference/ownership.md#conversations).
///
/// A conversation is a set of keys in shared context, in namespaces that no wildcard grants. This service decides whose
/// conversation a request means and whether the caller may use it, and passes the request on to the routes for context.
package struct Conversations: Service, ~Copyable {
    private static let tag = Tag("Conversations")
    private static let path = "/api/conversations/{id}", keyPath = "/api/conversations/{id}/{key}"
    private static let foreign = "The caller may not use this conversation."
    private static let unknownTask = "The task in `for_task` is unknown."

    private static let listKeys = route(.get, "{namespace}"), deleteKeys = route(.delete, "{namespace}")
    private static let readKey = route(.get, "{namespace}/{key}"), setKey = route(.put, "{namespace}/{key}")

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/conversations", "List the caller's conversations", about: "In no useful order.", tag: tag,
            needs: [], statuses: [200: "Their ids.", 403: foreign, 404: unknownTask]
        ) { (_, query: ConversationList, tx) in try query.respond(&tx) },
        Route(
            .get, path, "List the keys and values of a conversation",
            about: "Each key is shown with its full name in shared context. An unknown conversation is empty.",
            tag: tag,
            needs: [], traits: .list, statuses: [403: foreign, 404: unknownTask]
        ) { (_, query: KeyQuery, tx) in
            try respond(query.name, to: .read, &tx) { try run(listKeys, query.parameters(in: $0.keys), &$1) }
        }.responding(like: listKeys.operation),
        Route(
            .patch, path, "Set and delete keys of a conversation atomically", tag: tag, needs: [],
            statuses: [
                204: "The keys are written.", 403: foreign, 404: unknownTask, 507: "The limit of keys is reached.",
            ],
            audit: .byHandler(["context.deleted"])
        ) { (_, change: KeyChanges, tx) in
            try respond(change.name, to: .write, &tx) { conversation, tx -> Response<NoContent> in
                try write(change.set.map { ($0.key, $0.value) }, deleting: change.delete, in: conversation, &tx)
                return .noContent()
            }
        }.with { $0.maximumBodyBytes = 4 << 20 }.example(#"{"set":[{"key":"title","value":"Refund"}]}"#),
        Route(
            .delete, path, "Delete a conversation", about: "Its tasks and executions stay.", tag: tag, needs: [],
            statuses: [403: foreign, 404: unknownTask], audit: .byHandler(["context.deleted"])
        ) { (_, name: ConversationName, tx) in
            try respond(name, to: .write, &tx) { conversation, tx -> Response<JSONValue> in
                var parameters = conversation.keys.parameters
                parameters.query["prefix"] = conversation.keys.prefix
                return try run(deleteKeys, parameters, &tx)
            }
        }.responding(like: deleteKeys.operation),
        Route(
            .get, keyPath, "Read a key of a conversation", tag: tag, needs: [],
            statuses: [403: foreign, 404: "The key does not exist, or the task in `for_task`."]
        ) { (_, key: KeyName, tx) in
            try respond(key.name, to: .read, &tx) { try run(readKey, key.parameters(in: $0.keys), &$1) }
        }.responding(like: readKey.operation),
        Route(
            .put, keyPath, "Set a key of a conversation",
            about: "A condition works as for any key of shared context.", tag: tag, needs: [],
            statuses: [403: foreign, 404: unknownTask, 412: "The key does not meet the condition."],
            audit: .exempt(.content),
            coordinated: Coordination { (_, write: KeyWrite, tx) in
                // The handler reports a refusal, after it has waited for a claim that a peer may have granted.
                guard let conversation = try? Conversation(write.key.name, to: .write, &tx) else { return nil }
                let body = write.body
                return try setKey.invocation(write.parameters(in: conversation.keys), body: body.span.bytes)
                    .coordinator(&tx)
            } confirm: {
                try Contexts.confirm(conditionalWrite: $2, &$3)
            }
        ) { (_, request: KeyWrite, tx) in
            try respond(request.key.name, to: .write, &tx) { conversation, tx -> Response<JSONValue> in
                try write([], deleting: [], in: conversation, &tx)
                return try run(setKey, request.parameters(in: conversation.keys), body: request.body, &tx)
            }
        }.responding(like: setKey.operation),
    ]

    package init() {}

    private static func route(_ method: Method, _ path: String) -> Route<Contexts> {
        let found = Contexts.routes.first {
            $0.operation.method == method && $0.operation.path == "/api/context/" + path
        }
        guard let found else { preconditionFailure("shared context has no route \(method.rawValue) \(path)") }
        return found
    }

    private static func respond<Output>(
        _ name: ConversationName, to verb: Grant.Verb, _ tx: inout Transaction,
        with body: (Conversation, inout Transaction) throws -> Response<Output>
    ) throws -> Response<Output> {
        let conversation: Conversation
        do throws(NodeError) { conversation = try Conversation(name, to: verb, &tx) } catch {
            // A peer may have granted the claim.
            if name.choice.isForTask, error.category != .notReady, let wait = Response<Output>.catchUp(&tx) {
                return wait
            }
            throw error
        }
        return try body(conversation, &tx)
    }

    private static func run(
        _ route: Route<Contexts>, _ parameters: RequestParameters, body: [UInt8] = [], _ tx: inout Transaction
    ) throws(NodeError) -> Response<JSONValue> {
        .relaying(try route.invocation(parameters, body: body.span.bytes).run(body.span.bytes, &tx))
    }

    /// Writes keys in one batch, with the callers of a conversation that has no owner. Missing keys need no deletion.
    private static func write(
        _ values: [(key: Name, value: JSONValue)], deleting deleted: [Name], in conversation: Conversation,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let keys = conversation.keys
        func write(_ method: String, _ key: Name, _ value: JSONValue?) -> JSONValue {
            let fields = JSONValue.members([
                "namespace": .name(keys.namespace), "key": .string(keys.prefix + key.text), "value": value,
            ])
            return ["method": .string(method), "context": fields]
        }
        var writes = values.map { write("PUT", $0.key, $0.value) }
        if let callers = conversation.unstoredCallers {
            writes.append(write("PUT", Name(UnownedConversations.callersKey), .texts(callers.map(\.text))))
        }
        for key in Set(deleted).sorted() where keys.stamp(of: key.text, tx) != nil {
            writes.append(write("DELETE", key, .none))
        }
        guard !writes.isEmpty, let pattern = AddressPattern(keys.namespace.canonical) else { return }
        let body = (["writes": .array(writes)] as JSONValue).encoded()
        try tx.acting(as: tx.caller.granted([Grant(.write, .context, pattern)])) { tx in
            _ = try Batch.routes[0].invocation(RequestParameters(), body: RawSpan()).run(body.span.bytes, &tx)
        }
    }
}
