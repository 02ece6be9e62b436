import Engine
import JSON

/// Headers and parameters that all routes of a kind have in common.
package enum Reference {
    /// A response header.
    package struct Header {
        package let name: String
        package let schema: Schema
        package let about: String
    }

    package static let headers: [Header] = [
        Header(
            name: "Hypha-Clock", schema: clock,
            about: "What the client has seen with this answer. Send it with the next request, to whatever node."),
        Header(
            name: "Hypha-Clock-Behind", schema: clock,
            about:
                "What of the request's `Hypha-Clock` this node had not read when the wait was over; keep that clock, too."
        ),
        Header(
            name: "Hypha-Clock-Lost", schema: clock,
            about: "What of the request's `Hypha-Clock` only a dead node's log held; it is not waited for again."),
        Header(
            name: "Hypha-Ack", schema: .text(),
            about: "How many nodes have what was written, where more were asked for."),
        Header(
            name: "Hypha-Stamp", schema: .text(pattern: "^[0-9a-f]{16}-[0-9a-f]{16}$"),
            about: "When the document was written: of two writes of one field, the later stamp counts."),
        Header(
            name: "ETag", schema: .text(), about: "For `If-Match` and `If-None-Match` of later requests."),
        Header(
            name: "Hypha-Reachable", schema: .text(pattern: "^[0-9]+/[0-9]+$"),
            about: """
                How many members of the cluster this node sees alive, of how many that should be here: `2/3` means that the \
                list may lack what the third has.
                """),
        Header(
            name: "Link", schema: .text(pattern: #"^</[^>]*>; rel="next"$"#),
            about: "The URL of the next page (RFC 8288). The last page has no such header."),
        Header(
            name: "Hypha-Tick", schema: .integer(0...Int.max),
            about: "The moment at which signals were read, in milliseconds since the Unix epoch."),
    ]

    private static let clock = Schema.text(pattern: "^[A-Za-z0-9_-]+$")

    /// The common request parameters, by component name.
    package static let parameters: [(key: String, parameter: Operation.Parameter)] = [
        (
            "Clock",
            Operation.Parameter(
                name: "Hypha-Clock", place: .header, schema: .text(),
                about: """
                    What the client has seen: the `Hypha-Clock` of an earlier answer, or several with commas between them. \
                    The request is answered once this node has read as far.
                    """)
        ),
        (
            "Ack",
            .query(
                "ack", ackLevel,
                """
                How many nodes must have the write before it is answered: `local`, a number of nodes with a disk, \
                `majority` of them, or `mem:` and a number of nodes.
                """)
        ),
        (
            "AckHeader",
            Operation.Parameter(
                name: "Hypha-Ack", place: .header, schema: ackLevel, about: "The same as `ack`, which goes before it.")
        ),
        (
            "IdempotencyKey",
            Operation.Parameter(
                name: "Idempotency-Key", place: .header, schema: .text(length: 1...255),
                about: """
                    Makes it safe to repeat the request at any node: the same key from the same caller creates nothing \
                    new. It replaces `id` in the body.
                    """)
        ),
        (
            "Agent",
            Operation.Parameter(
                name: "Hypha-Agent", place: .header,
                schema: .text(length: 1...1_024, pattern: "^[!-$&-~]([ -$&-~]|%[0-7][0-9A-Fa-f])*$"),
                about: """
                    The agent that asks, percent-encoded. A client without a token that names none is an operator, who may do \
                    everything; one with a token is the agent of its own name.
                    """)
        ),
        (
            "Ticket",
            .query(
                "ticket", .text(length: 1...Name.maximumBytes),
                "Proves who asks where a page can send no headers: see `POST /api/access/tickets`.")
        ),
        (
            "AgentQuery",
            .query("agent", .text(length: 1...Name.maximumBytes), "Replaces `Hypha-Agent` if that header is missing.")
        ),
    ]

    private static let ackLevel = Schema.text(
        pattern: "^(local|majority|(mem:)?([1-9][0-9]{0,2}|10[01][0-9]|102[0-4]))$")
}

extension Operation {
    /// The category of a route, which determines its common parameters, headers and errors.
    package enum Kind { case read, write, status }

    package var kind: Kind {
        if traits.kind == .status || isEndless { return .status }
        return method == .get ? .read : .write
    }

    /// Whether the response is a WebSocket or an event stream.
    package var isEndless: Bool { statuses.contains { $0.code == 101 || $0.mediaType == "text/event-stream" } }

    /// Whether its input has a `Page`.
    package var isPaged: Bool { Set(parameters.map(\.name)).isSuperset(of: ["limit", "cursor"]) }

    /// The parameters that all routes of its kind take: keys of `Reference.parameters`.
    package var commonParameters: [String] {
        var found: [String] = []
        if kind != .status { found.append("Clock") }
        if kind == .write { found += ["Ack", "AckHeader"] }
        if method == .post, idempotency != .none { found.append("IdempotencyKey") }
        if isEndless, tag.dialect.streamsToBrowsers { found.append("Ticket") }
        if tag.readsAgent { found.append("Agent") }
        if tag.readsAgent, isEndless || tag.readsAgentQuery { found.append("AgentQuery") }
        return found
    }

    /// The headers of a response, as names of `Reference.headers`.
    package func headers(of answer: Status) -> [String] {
        guard answer.code < 300 else { return [] }
        var found: [String] = []
        if kind != .status { found += ["Hypha-Clock", "Hypha-Clock-Behind", "Hypha-Clock-Lost"] }
        if kind == .write { found += ["Hypha-Ack", "Hypha-Stamp"] }
        if traits.isList { found.append("Hypha-Reachable") }
        if isPaged { found.append("Link") }
        return found + headers
    }

    /// Its own statuses, and the errors that any route of its kind may return.
    package var allStatuses: [Status] {
        var common: [Status] = [
            .error(400, "Something in the request is not what it should be."),
            .error(431, "The request's path and headers are longer than 16 KiB."),
        ]
        if body != nil {
            common += [
                .error(413, "The body, or what would be written, is too large."),
                .error(415, "The body's `Content-Type` is not JSON."),
            ]
        }
        if tag.dialect.invalidStatus == 422 {
            common.append(.error(422, "A header, a parameter or a member is missing or not what it should be."))
        }
        if tag.readsAgent { common.append(.error(403, "The agent who asks may not do this.")) }
        if kind == .write {
            common += [
                .error(409, "It contradicts what is here, or `ack` asks for more nodes than there are."),
                .error(504, "It is written here, and was not confirmed by as many nodes as `ack` asks for in time."),
                .error(507, "This node's disk is full, so it takes no writes."),
            ]
        }
        if traits.kind != .status {
            common.append(
                .error(
                    503, "This node cannot answer now: it catches up, leaves, or has not read what the clock names."))
        }
        let own = Set(statuses.map(\.code))
        return (statuses + common.filter { !own.contains($0.code) }).sorted { $0.code < $1.code }
    }

    /// Its path as OpenAPI writes it.
    package var template: String {
        "/"
            + path.split(separator: "/").map { part in
                part.hasSuffix("...}") ? part.dropLast(4) + "}" : part
            }.joined(separator: "/")
    }

    /// A unique name for the operation.
    package var operationID: String {
        let words = path.split(separator: "/").filter { $0 != "api" || traits.kind == .status }.map { part in
            String(part.filter { $0.isLetter || $0.isNumber || $0 == "_" || $0 == "-" })
        }
        // A page may have the path of an API route without `/api`.
        let suffix = statuses.contains { $0.mediaType == "text/html" } ? ["page"] : []
        return ([method.rawValue.lowercased()] + words + suffix).joined(separator: "_")
    }
}

extension Operation {
    /// The media types of its body besides `application/json`.
    package var otherTypes: [String] {
        body.map { $0.otherTypes + (method == .patch ? ["application/merge-patch+json"] : []) } ?? []
    }
}

extension Operation.Parameter {
    fileprivate static func query(_ name: String, _ schema: Schema, _ about: String) -> Self {
        Self(name: name, place: .query, schema: schema, about: about)
    }
}
