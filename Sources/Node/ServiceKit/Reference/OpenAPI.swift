import JSON

/// The table of routes as OpenAPI 3.1 (https://spec.openapis.org/oas/v3.1.1).
extension APIReference {
    package var openAPI: JSONValue {
        .object([
            ("openapi", .string("3.1.0")),
            (
                "info",
                .object([
                    ("title", .string("Hypha")), ("version", .string(version)),
                    ("summary", .string("A peer node for clusters of AI agents")), ("description", .string(Self.about)),
                    ("license", .object([("name", .string("MIT")), ("identifier", .string("MIT"))])),
                ])
            ),
            (
                "servers",
                .array([
                    .object([
                        ("url", .string(".")), ("description", .string("This node. Every node serves the same API.")),
                    ])
                ])
            ),
            ("tags", .array(tags.map { .object([("name", .string($0.name))]) })),
            ("paths", .object(paths)),
            (
                "components",
                .object([
                    ("schemas", .object(schemas.map { ($0.name, $0.schema.json) })),
                    ("parameters", .object(Reference.parameters.map { ($0.key, parameter($0.parameter)) })),
                    ("headers", .object(Reference.headers.map { ($0.name, header($0)) })),
                ])
            ),
        ])
    }

    package static let about = """
        An agent can connect to any node and sees the whole cluster. Responses are JSON, and an error has a `message` \
        that says what to do. A write is confirmed once this node has it, or as many nodes as `ack` specifies. To \
        read your own writes at any node, send the `Hypha-Clock` of a response with your next request.
        """

    private var paths: [(key: String, value: JSONValue)] {
        var order: [String] = []
        var found: [String: [(key: String, value: JSONValue)]] = [:]
        for endpoint in operations {
            if found[endpoint.template] == nil { order.append(endpoint.template) }
            found[endpoint.template, default: []].append(
                (endpoint.method.rawValue.lowercased(), operation(endpoint)))
        }
        return order.map { ($0, .object(found[$0] ?? [])) }
    }

    private func operation(_ endpoint: Operation) -> JSONValue {
        var members: [(key: String, value: JSONValue)] = [
            ("operationId", .string(endpoint.operationID)), ("tags", .array([.string(endpoint.tag.name)])),
            ("summary", .string(endpoint.summary)),
        ]
        let paragraphs = [endpoint.about, endpoint.audit?.explanation ?? ""].filter { !$0.isEmpty }
        if !paragraphs.isEmpty { members.append(("description", .string(paragraphs.joined(separator: "\n\n")))) }
        if let audit = endpoint.audit { members.append(("x-audit-events", .texts(audit.eventTypes))) }
        let common = endpoint.commonParameters.map { Self.reference("parameters", $0) }
        // OpenAPI 3.1, section 4.8.12.1: `Content-Type` cannot be a parameter.
        let parameters = endpoint.parameters.filter { $0.name != "Content-Type" }.map(parameter) + common
        if !parameters.isEmpty { members.append(("parameters", .array(parameters))) }
        if let body = endpoint.body {
            let content = JSONValue.object([("schema", body.schema.json)])
            // OpenAPI 3.1 cannot describe a sequence of values, so NDJSON appears only in a route's description.
            let types = endpoint.bodyTypes.filter { !$0.hasSuffix("ndjson") }
            members.append(
                (
                    "requestBody",
                    .object([("required", .bool(body.isRequired)), ("content", .object(types.map { ($0, content) }))])
                ))
        }
        let statuses = Dictionary(grouping: endpoint.allStatuses, by: \.code).sorted { $0.key < $1.key }
        members.append(("responses", .object(statuses.map { ("\($0.key)", response($0.value, of: endpoint)) })))
        return .object(members)
    }

    /// The response with one status code, in each of its media types.
    private func response(_ forms: [Operation.Status], of endpoint: Operation) -> JSONValue {
        var members: [(key: String, value: JSONValue)] = [
            ("description", .string(forms.map(\.about).joined(separator: " ")))
        ]
        let headers = endpoint.headers(of: forms[0])
        if !headers.isEmpty {
            members.append(("headers", .object(headers.map { ($0, Self.reference("headers", $0)) })))
        }
        let content = forms.compactMap { form in
            form.schema.map { (key: form.mediaType, value: JSONValue.object([("schema", $0.json)])) }
        }
        if !content.isEmpty { members.append(("content", .object(content))) }
        return .object(members)
    }

    private func parameter(_ parameter: Operation.Parameter) -> JSONValue {
        .object(
            [
                ("name", .string(parameter.name)), ("in", .string(parameter.place.rawValue)),
                ("description", .string(parameter.about)), ("required", .bool(parameter.isRequired)),
                ("schema", parameter.schema.json),
            ] + (parameter.isList ? [("explode", .bool(false))] : []))
    }

    private func header(_ header: Reference.Header) -> JSONValue {
        .object([("description", .string(header.about)), ("schema", header.schema.json)])
    }

    package static func reference(_ kind: String, _ name: String) -> JSONValue {
        .object([("$ref", .string("#/components/\(kind)/\(name)"))])
    }
}

extension Schema {
    fileprivate var json: JSONValue { json { name, _ in APIReference.reference("schemas", name) } }
}
