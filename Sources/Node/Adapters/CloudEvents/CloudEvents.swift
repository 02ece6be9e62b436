import Engine
import JSON
import ServiceKit

/// Publishes and reads bus events as CloudEvents over HTTP (docs/guides/cloudevents.md). `hypha forward` pushes them.
package struct CloudEvents: Service, ~Copyable {
    package init() {}

    private static let tag = Tag("CloudEvents", label: "cloudevents", readsAgent: false)
    private static let prefix = "/compat/cloudevents"

    private struct TopicPath: JSONRecord {
        var topic: Name = ""
        static let fields: [JSONField<Self>] = [.required("topic", \.topic, .name, "The topic of the bus events.")]
    }

    private struct ListQuery: JSONRecord {
        var path = TopicPath(), page = Page<JSONValue>()
        static let fields: [JSONField<Self>] = [.inline(\.path), .inline(\.page)]
    }

    private struct EventPath: JSONRecord {
        var id: Name = ""
        static let fields: [JSONField<Self>] = [.required("id", \.id, .anyName, "The id of the bus event.")]
    }

    /// The shape of structured mode, for the API reference.
    private struct Structured: JSONRecord {
        var version = "", id = "", source = "", type = "", others: [(key: Name, value: JSONValue)] = []

        static let fields: [JSONField<Self>] = [
            .required("specversion", \.version, .oneOf(["1.0"])), .required("id", \.id, .text),
            .required("source", \.source, .text),
            .required("type", \.type, .text), .rest(\.others),
        ]
    }

    package static let exchanges = [
        publishing(
            prefix, "Publish CloudEvents on the topic in their attribute `topic`, or else in `type`", NoInput.self),
        publishing(prefix + "/topics/{topic}", "Publish CloudEvents on a topic", TopicPath.self),
        ExchangeRoute(
            reading(
                prefix + "/topics/{topic}", "List the events of a topic as a batch, the newest first", ListQuery.self,
                [Structured].self, CloudEvent.batchType)
        ) { Exchange(nil, list($1)) },
        ExchangeRoute(
            reading(
                prefix + "/events/{id}", "Get an event in binary mode, or in the mode that `Accept` names",
                EventPath.self, Structured.self, CloudEvent.structuredType),
            headers: ["accept"]
        ) {
            Exchange(
                nil,
                get(
                    $1.path["id"] ?? "",
                    wantsStructured: $0.headers["accept"]?.contains(CloudEvent.structuredType) == true
                ))
        },
    ]

    private static func publishing(_ path: String, _ summary: String, _ input: (some JSONRecord).Type) -> ExchangeRoute
    {
        var operation = Operation(
            .post, path, summary, about: "In binary, structured or batched mode. A batch is published atomically.",
            tag: tag,
            statuses: [
                204: "The events are published. `Location` names a single one.",
                409: "Another event has this source and id.",
            ], audit: .exempt(.delegated),
            input: input, output: NoContent.self)
        operation.accept(Structured.self)
        operation.body?.mediaType = CloudEvent.structuredType
        operation.body?.acceptsAnyType = true
        return ExchangeRoute(operation, headers: ["content-type", "ce-"]) { call, parameters in
            do throws(NodeError) { return Exchange(nil, try publish(call, on: parameters.path["topic"])) } catch {
                return Exchange(nil, .end(error.json, status: Int(error.status)))
            }
        }
    }

    private static func reading(
        _ path: String, _ summary: String, _ input: (some JSONRecord).Type, _ output: (some JSONRepresentable).Type,
        _ mediaType: String
    ) -> Operation {
        var operation = Operation(
            .get, path, summary, tag: tag, statuses: [200: "Success.", 404: "It does not exist."], input: input,
            output: output)
        operation.statuses[0].mediaType = mediaType
        if mediaType == CloudEvent.structuredType {
            var binary = Operation.Status.alternative(
                "*/*", "In binary mode: the event's data, with its own media type.")
            binary.schema = .any
            operation.statuses.append(binary)
        }
        return operation
    }

    /// A web page cannot send any of the three modes without a preflight, because each needs a media type or a header that
    /// a form cannot have.
    private static func publish(_ call: AdapterCall, on topic: String?) throws(NodeError) -> ExchangeStep {
        let type = call.headers["content-type"]?.lowercased().prefix { $0 != ";" && $0 != " " } ?? ""
        let events: [CloudEvent]
        if type == CloudEvent.structuredType {
            events = [try CloudEvent(structured: JSONValue(request: call.body.span.bytes))]
        } else if type == CloudEvent.batchType {
            let batch = try JSONValue(request: call.body.span.bytes)
            guard let elements = batch.elements else { throw .expected("an array of events", found: batch) }
            guard !elements.isEmpty else { return .end(nil, status: 204) }
            events = try elements.map(CloudEvent.init(structured:))
        } else if call.headers["ce-specversion"] != nil, !type.hasPrefix("application/cloudevents") {
            events = [try CloudEvent(headers: call.headers, body: call.body)]
        } else {
            let message =
                "send the header ce-specversion, or Content-Type: \(CloudEvent.structuredType) or \(CloudEvent.batchType)"
            throw NodeError(.unsupportedMediaType, message, field: "Content-Type")
        }
        let encoded = events.map {
            $0.busEvent(on: topic ?? ($0.attributes["topic"] ?? $0.attributes["type"])?.plain ?? "")
        }
        var request = APIRequest.post("/api/events")
        request.bytes = events.count == 1 ? encoded[0] : array(encoded)
        return .ask(request) { response in
            guard response.status != 413 else {
                let message =
                    "the data is too large: the events of one request may have at most 1 MiB as JSON, where binary "
                    + "data grows by a third; send less data"
                return .end(NodeError(.tooLarge, message).json, status: 413)
            }
            guard response.isGood else { return .end(response.body, status: response.status) }
            let location = response.body["id"].map {
                [(name: "Location", value: "\(call.base)\(prefix)/events/\($0.plain)")]
            }
            return .end(ExchangeStep.Ending(status: 204, headers: location ?? []))
        }
    }

    private static func array(_ elements: [[UInt8]]) -> [UInt8] {
        "[".utf8 + Array(elements.joined(separator: ",".utf8)) + "]".utf8
    }

    private static func read(_ url: URLText, then: @escaping @Sendable (APIResponse) -> ExchangeStep) -> ExchangeStep {
        var request = APIRequest.get(url)
        request.wantsBytes = true
        return .ask(request) { $0.isGood ? then($0) : .end($0.body, status: $0.status) }
    }

    private static func get(_ id: String, wantsStructured: Bool) -> ExchangeStep {
        read("/api/events/\(id)") { response in
            guard let event = CloudEvent(stored: response.bytes.span.bytes) else {
                return .end(
                    NodeError.notFound("\(id.shown) is a SEMP event; read it under /api/events").json, status: 404)
            }
            // The publisher chooses the media type, so a browser must not run the data as a page of this node.
            let safety = [
                (name: "Content-Security-Policy", value: "sandbox"), ("X-Content-Type-Options", "nosniff"),
                ("Vary", "Accept"),
            ]
            let isStructured = wantsStructured || !event.fitsBinaryMode
            let headers = isStructured ? [("Content-Type", CloudEvent.structuredType)] : event.headers
            return .end(
                ExchangeStep.Ending(bytes: isStructured ? event.structured : event.data, headers: headers + safety))
        }
    }

    private static func list(_ parameters: RequestParameters) -> ExchangeStep {
        do throws(NodeError) {
            _ = try RequestLayout<ListQuery>(.get, "/{topic}").read(parameters, body: RawSpan(), .strict)
        } catch { return .end(error.json, status: Int(error.status)) }
        let (topic, limit) = (parameters.path["topic"] ?? "", parameters.query["limit"] ?? "\(Paging.defaultLimit)")
        return read(URLText("/api/events/topic/\(topic)?limit=\(limit)").adding("cursor", parameters.query["cursor"])) {
            response in
            var (events, scanner) = ([[UInt8]](), JSONScanner(response.bytes.span.bytes, isStored: true))
            let json = response.bytes.span.bytes
            _ = try? scanner.peek(json)
            _ = try? scanner.array(json) { (scanner) throws(JSONError) in
                if let event = CloudEvent(stored: json.extracting(try scanner.value(json).range)) {
                    events.append(event.structured)
                }
            }
            let next = response.cursor.map {
                URLText("\(encoded: prefix)/topics/\(topic)?limit=\(limit)&cursor=\($0)").text
            }
            let headers =
                [(name: "Content-Type", value: CloudEvent.batchType)]
                + (next.map { [("Link", "<\($0)>; rel=\"next\"")] } ?? [])
            return .end(ExchangeStep.Ending(bytes: array(events), headers: headers))
        }
    }
}
