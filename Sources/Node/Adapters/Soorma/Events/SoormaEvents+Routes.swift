import Engine
import JSON
import ServiceKit
import Soorma

extension SoormaEvents {
    private static let tag = Tag("Soorma: events", label: "soorma_events", readsAgent: false, dialect: .soorma)

    package static let routes: [Route<Self>] = [
        Route(
            .post, "/v1/events/publish", "Publish an event",
            about: """
                The event becomes a bus event on one of Soorma's eight topics. Fields may be in camel case, and \
                null fields are omitted. Events are deduplicated by id.
                """, tag: tag, needs: [], traits: RequestTraits(.write, needsState: false, needsWritable: false),
            audit: .exempt(.content),
            rawBody: Envelope.Body.self
        ) { (events, _: NoInput, body, tx) in .ok(try events.publish(body, &tx)) },
        Route(
            .get, "/v1/events/stream", "Stream an agent's events",
            about: """
                Server-Sent Events: `connected`, then each event as `message`, `heartbeat` every 15 seconds, and \
                `disconnected` when the node leaves. Each event goes to one of the streams that share an agent \
                name, across the cluster.
                """, tag: tag, needs: []
        ) { try $0.openStream($1, &$2) }.with { operation in
            let layout = RequestLayout<StreamQuery>(.get, operation.path)
            operation.companion = { parameters in
                let query = try? layout.read(parameters, body: RawSpan(), .ignoringUnknownFields)
                return query.flatMap {
                    $0.patterns.contains(SoormaWorker.topic) ? SoormaWorker.begin($0.agent.text) : nil
                }
            }
        },
    ]

    struct Published: JSONView {
        let id: Name, isNew: Bool

        static let fields: [JSONField<Self>] = [
            .computed("success", { _ in true }, .bool), .computed("event_id", \.id, .anyName),
            .computed("message", { $0.isNew ? "published" : "published before" }, .text),
        ]
    }

    struct StreamQuery: JSONRecord {
        var patterns: [String] = [], agent: Name = "", name: Name = ""

        static let fields: [JSONField<Self>] = [
            .required("topics", \.patterns, patternList, "Topics or topic patterns, separated by commas."),
            .required("agent_id", \.agent, .name, "The listening agent."),
            .field(
                "agent_name", \.name, .name(bytes: 0...Name.maximumBytes),
                "Streams with the same name share events; `agent_id` by default."),
        ]

        private static let patternList = JSONType<String>.text.converting(
            expecting: "1 to 64 topics separated by commas, such as action-requests,action-results",
            read: { text -> [String]? in
                let patterns = text.split(separator: ",").map { String($0.drop { $0 == " " }) }
                return (1...64).contains(patterns.count) ? patterns : nil
            }, write: { $0.joined(separator: ",") })
    }
}
