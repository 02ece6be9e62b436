import JSON

/// An HTTP method that routes are served under.
package enum Method: String, Sendable {
    case get = "GET"
    case post = "POST"
    case put = "PUT"
    case patch = "PATCH"
    case delete = "DELETE"
}

/// A part of the reference: routes that belong together.
package struct Tag: Hashable, Sendable {
    /// The heading, for people.
    package let name: String
    /// The value of the label `route` in metrics.
    package let label: String
    /// The agent that asks matters there: `Hypha-Agent` and `?agent=` are read.
    package var asksWho = true
    /// Soorma's SDKs speak there: refusals carry `detail` besides, 400 is 422, and what is not known is ignored, as by
    /// Soorma's own services.
    package var isSoorma = false
    /// Requests say how the node is, whatever it has read.
    package var isStatus = false

    package init(name: String, label: String, asksWho: Bool = true, isSoorma: Bool = false, isStatus: Bool = false) {
        (self.name, self.label, self.asksWho, self.isSoorma) = (name, label, asksWho, isSoorma)
        self.isStatus = isStatus
    }
}

/// What the reference says of one route, and what requests are routed by.
package struct Operation: Sendable {
    /// What a request may bring besides its path and body.
    package struct Parameter: Sendable {
        package enum Place: String, Sendable { case path, query, header }
        package let name: String
        package var place = Place.query
        package let schema: Schema
        package var isRequired = false
        package let about: String
        /// It takes several values, with commas between them or each under the name again.
        package var isList = false

        package init(
            name: String, place: Place = Place.query, schema: Schema, isRequired: Bool = false, about: String,
            isList: Bool = false
        ) {
            (self.name, self.place, self.schema, self.isRequired) = (name, place, schema, isRequired)
            (self.about, self.isList) = (about, isList)
        }

        /// A part of the path.
        package static func path(_ name: String, _ schema: Schema = .name, _ about: String) -> Parameter {
            Parameter(name: name, place: .path, schema: schema, isRequired: true, about: about)
        }

        /// A parameter of the query.
        package static func query(
            _ name: String, _ schema: Schema = .text(), _ about: String, isRequired: Bool = false
        ) -> Parameter {
            Parameter(name: name, place: .query, schema: schema, isRequired: isRequired, about: about)
        }

        /// A parameter of the query that takes several values.
        package static func list(_ name: String, _ about: String) -> Parameter {
            Parameter(
                name: name, schema: .text(),
                about: about + " Several have commas between them, or come each as a parameter.",
                isList: true)
        }

        /// How long an answer may take that waits for something.
        package static func waiting(_ standard: Int = 0) -> Parameter {
            .query("wait_ms", .integer(Query.waits), "How long to wait, in milliseconds; \(standard) by default.")
        }

        /// How many entries a list may have.
        package static func limit(default count: Int) -> Parameter {
            .query(
                "limit", .integer(1...Int.max),
                "At most so many entries; \(count) by default, never more than \(Query.maximumLimit).")
        }
    }

    /// What a route takes.
    package struct Content: Sendable {
        package let schema: Schema
        package var isRequired = true
        /// Names of the type besides `application/json`.
        package var otherTypes: [String] = []
        /// The most bytes, where that is more than requests may have otherwise.
        package var maximumBytes: Int?

        package init(
            schema: Schema, isRequired: Bool = true, otherTypes: [String] = [], maximumBytes: Int? = nil
        ) {
            (self.schema, self.isRequired, self.otherTypes) = (schema, isRequired, otherTypes)
            self.maximumBytes = maximumBytes
        }
    }

    /// One way in which it answers; refusals that any route may give are not listed.
    package struct Answer: Sendable {
        package let status: Int
        package let about: String
        /// Nil for no body.
        package var schema: Schema?
        package var type = "application/json"

        package init(status: Int, about: String, schema: Schema? = nil, type: String = "application/json") {
            (self.status, self.about, self.schema, self.type) = (status, about, schema, type)
        }

        /// It went well, and this is what was asked for.
        package static func ok(_ about: String, _ schema: Schema) -> Answer {
            Answer(status: 200, about: about, schema: schema)
        }
        /// Something is there now that was not before.
        package static func created(_ about: String, _ schema: Schema) -> Answer {
            Answer(status: 201, about: about, schema: schema)
        }
        /// It went well, and there is nothing to show.
        package static func noContent(_ about: String) -> Answer { Answer(status: 204, about: about) }
        /// It is refused, for this reason; `message` says what to do.
        package static func refusal(_ status: Int, _ about: String) -> Answer {
            Answer(status: status, about: about, schema: .named("Error"))
        }
    }

    package let method: Method
    /// Segments between slashes; `{name}` takes any one of them that is not empty, `{name...}` one or more with the slashes
    /// between them.
    package let path: String
    package let tag: Tag
    /// A short line, without a full stop at the end.
    package let summary: String
    /// What else there is to know, in sentences.
    package var about = ""
    package var parameters: [Parameter] = []
    package var body: Content?
    package let answers: [Answer]
    /// What its good answers carry besides what all of its kind do: names of `Reference.headers`.
    package var headers: [String] = []
    /// `If-Match` and `If-None-Match` work there (RFC 9110, section 13.1).
    package var takesConditions: Bool { parameters.contains { $0.name == "If-None-Match" } }

    package init(
        method: Method, path: String, tag: Tag, summary: String, about: String = "", parameters: [Parameter] = [],
        body: Content? = nil, answers: [Answer], headers: [String] = []
    ) {
        (self.method, self.path, self.tag, self.summary) = (method, path, tag, summary)
        (self.about, self.parameters, self.body, self.answers) = (about, parameters, body, answers)
        self.headers = headers
    }
}

/// One route of a service: how it is found, what the reference says of it, and which request it stands for. The table of all
/// of them is what requests are routed by, and what `/openapi.json` is made from, so neither can say what the other does not.
package struct Endpoint<Request: Sendable>: Sendable {
    package let operation: Operation
    /// Makes the request. The path's values are by name, percent-decoded. Throws `BadQuery` and nothing else; closures cannot
    /// say so without naming all of their types.
    package let make: @Sendable (_ path: [String: String], _ query: Query, _ head: RequestHead) throws -> Request

    package init(
        method: Method, path: String, tag: Tag, summary: String, about: String = "",
        parameters: [Operation.Parameter] = [],
        body: Operation.Content? = nil, answers: [Operation.Answer], headers: [String] = [],
        make: @escaping @Sendable (_ path: [String: String], _ query: Query, _ head: RequestHead) throws -> Request
    ) {
        operation = Operation(
            method: method, path: path, tag: tag, summary: summary, about: about, parameters: parameters, body: body,
            answers: answers, headers: headers)
        self.make = make
    }

    private init(
        _ operation: Operation, _ make: @escaping @Sendable ([String: String], Query, RequestHead) throws -> Request
    ) {
        (self.operation, self.make) = (operation, make)
    }

    /// The same route as one of a larger table.
    package func map<Other: Sendable>(_ transform: @escaping @Sendable (Request) -> Other) -> Endpoint<Other> {
        Endpoint<Other>(operation) { [make] in transform(try make($0, $1, $2)) }
    }
}

/// What the head of a request says besides its path and query.
package struct RequestHead: Sendable {
    /// The agent that asks: `Hypha-Agent` or `?agent=`; nil for an operator.
    package var agent: String?
    /// For whom Soorma's services keep something: `X-Tenant-ID`, and `X-User-ID` or `?user_id=`.
    package var tenant: String?
    package var user: String?
    /// Where a browser's event stream goes on.
    package var lastEventID: String?
    /// `If-Match` and `If-None-Match`, as they came.
    package var ifMatch: String?
    package var ifNoneMatch: String?
    /// It is a person's browser: `Accept` names HTML before JSON.
    package var wantsPage = false
    /// The body is lines of JSON (`application/x-ndjson`).
    package var hasLines = false

    package init(
        agent: String? = nil, tenant: String? = nil, user: String? = nil, lastEventID: String? = nil,
        wantsPage: Bool = false
    ) {
        (self.agent, self.tenant, self.user, self.lastEventID) = (agent, tenant, user, lastEventID)
        self.wantsPage = wantsPage
    }
}
