/// Assigns the fields of a record to the path, query, headers and body of a request, and reads them from there.
package final class RequestLayout<Input: JSONRecord>: Sendable {
    private let parameterParts: [(place: RequestParameters.Place, part: JSONField<Input>.Part)]
    private let bodyParts: [JSONField<Input>.Part]
    /// The same parts, in the form in which each request reads them.
    private let parameterKeys: [ParameterKey]
    private let parameterCoder: RecordCoder<Input>, bodyCoder: RecordCoder<Input>
    /// For a body that is not an object with fixed fields.
    private let readWholeBody: JSONField<Input>.Read?
    private let isWholeBodyRequired: Bool
    /// The names under which the body may repeat each path parameter.
    private let repeatable: [(parameter: String, spelling: String)]

    /// Assigns each field to its place in the request.
    ///
    /// - Parameter pathNames: The parameters of the path template. `Input` must have a field for each.
    /// - Parameter hasBody: Whether unmarked fields are in the body. Otherwise they are in the query.
    package init(pathNames: [String], hasBody: Bool) {
        var parameters: [(place: RequestParameters.Place, part: JSONField<Input>.Part)] = []
        var (body, unbound) = ([JSONField<Input>.Part](), pathNames)
        for var part in Input.parts where part.read != nil || part.role == .rule {
            // Bind each path parameter to the first field with its name. A later field with that name goes into the
            // body or the query.
            if part.role == .field, let index = unbound.firstIndex(of: part.name) {
                unbound.remove(at: index)
                part.isRequired = true
                parameters.append((.path, part))
            } else if part.role == .header {
                parameters.append((.header, part))
            } else if part.role == .query || part.role == .field && !hasBody {
                parameters.append((.query, part))
            } else {
                body.append(part)
            }
        }
        precondition(unbound.isEmpty, "\(Input.self) has no field for the path parameters \(unbound)")
        (parameterParts, bodyParts) = (parameters, body)
        parameterKeys = parameters.map { ParameterKey(place: $0.place, field: $0.part.key, fromText: $0.part.fromText) }
        parameterCoder = RecordCoder([JSONField(parts: parameters.map(\.part))])
        bodyCoder = RecordCoder([JSONField(parts: body)])
        let whole = body.first { $0.role == .body }
        (readWholeBody, isWholeBodyRequired) = (whole?.read, whole?.isRequired ?? false)
        let taken = body.filter { $0.role == .field }.map(\.name)
        repeatable = parameters.filter { $0.place == .path }.flatMap { _, part in
            ([part.name] + part.aliases).filter { !taken.contains($0) }.map { (part.name, $0) }
        }
    }

    package var parameters: [(place: RequestParameters.Place, property: Schema.Property)] {
        let defaults = Input()
        return parameterParts.compactMap { place, part in
            part.requestProperty(defaults: defaults, isParameter: true).map { (place, $0) }
        }
    }

    /// Nil if the request takes no body.
    package var body: (schema: Schema, isRequired: Bool)? {
        if let whole = bodyParts.first(where: { $0.role == .body }) {
            return (whole.schema(.request), whole.isRequired)
        }
        guard bodyParts.contains(where: { $0.role != .rule && $0.role != .echo }) else { return nil }
        return (Input.requestSchema(bodyParts), bodyParts.contains(where: \.isRequired))
    }

    /// Reads and validates a request. An empty body counts as an object without fields.
    ///
    /// - Throws: 400, with the parameter or field at fault.
    package func read(_ given: RequestParameters, body: RawSpan, _ strictness: Strictness) throws(NodeError) -> Input {
        var input = Input()
        for at in parameterKeys.indices {
            do throws(NodeError) {
                guard let json = try parameterKeys[at].value(in: given, strictness) else { continue }
                try parameterCoder.read(key: at, json, into: &input, strictness)
            } catch {
                let (place, name) = (parameterKeys[at].place, parameterKeys[at].field.name)
                throw place == .query ? .badQuery(name, error.problem) : error.located(at: name)
            }
        }
        if let readWholeBody {
            if isWholeBodyRequired || body.byteCount > 0 {
                try readWholeBody(JSONValue(request: body), strictness, &input)
            }
        } else {
            let json = body.byteCount == 0 ? .object([]) : try JSONValue(request: body)
            guard case .object(var fields) = json else {
                throw .invalid("the body must be one JSON object, not \(json.phrase)")
            }
            if strictness == .strict { try removeRepeatedParameters(from: &fields, path: given.path) }
            try bodyCoder.read(.object(fields), into: &input, strictness)
        }
        try bodyCoder.validate(&input)
        return input
    }

    /// Lets a body repeat the path's parameters, as a resource that a client has read contains its own id.
    private func removeRepeatedParameters(
        from fields: inout [(key: String, value: JSONValue)], path: RequestParameters.Values
    ) throws(NodeError) {
        for (name, spelling) in repeatable {
            guard let at = fields.firstIndex(where: { $0.key.isSame(as: spelling) }) else { continue }
            let (value, expected) = (fields.remove(at: at).value, path[name] ?? "")
            let isSameUUID = UUID(expected) != nil && UUID(expected) == value.string.flatMap { UUID($0) }
            guard value == .null || value.string?.isSame(as: expected) == true || isSameUUID else {
                throw .invalid(
                    field: spelling, "differs from \(expected.shown) in the path; correct it, or leave it out")
            }
        }
    }
}

/// A field that is read from the path, the query or a header.
private struct ParameterKey: Sendable {
    let place: RequestParameters.Place
    let field: FieldKey
    let fromText: @Sendable (String) -> JSONValue

    /// Nil if the request leaves out an optional parameter.
    func value(in given: RequestParameters, _ strictness: Strictness) throws(NodeError) -> JSONValue? {
        if let text = given[place][field.name] {
            let json = fromText(text)
            guard case .null = json else { return json }
            if text.isEmpty, strictness == .strict { throw .invalid("expected \(field.expected), found nothing") }
        }
        if field.isRequired { throw .invalid("required, \(field.expected)") }
        return nil
    }
}

extension JSONRecord {
    /// Reads a message whose envelope has further fields, such as `type` in a WebSocket command.
    package init(json: JSONValue, envelope: [String]) throws(NodeError) {
        self.init()
        let coder = Self.coder
        try coder.read(json, into: &self, .strict, ignoring: envelope)
        try coder.validate(&self)
    }
}
