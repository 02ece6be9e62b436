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
            about:
                "A causal token that covers the writes that this response reflects. Send it with the next request, to "
                + "any node."),
        Header(
            name: "Hypha-Clock-Behind", schema: clock,
            about:
                "The part of the request's `Hypha-Clock` that this node had not read when the wait ended. Keep sending "
                + "it too."
        ),
        Header(
            name: "Hypha-Clock-Lost", schema: clock,
            about: "The part of the request's `Hypha-Clock` that no member has. It is not waited for again."),
        Header(
            name: "Hypha-Ack", schema: .text(),
            about: "The number of nodes that have the write, if `ack` required more than one."),
        Header(
            name: "Hypha-Stamp", schema: .text(pattern: "^[0-9a-f]{16}-[0-9a-f]{16}$"),
            about: "The stamp of the write. Of two writes to one field, the one with the later stamp wins."),
        Header(
            name: "ETag", schema: .text(), about: "For `If-Match` and `If-None-Match` of later requests."),
        Header(
            name: "Hypha-Reachable", schema: .text(pattern: "^[0-9]+/[0-9]+$"),
            about: """
                The numbers of live and expected members. `2/3` means that the list may lack data from the third member.
                """),
        Header(
            name: "Link", schema: .text(pattern: #"^</[^>]*>; rel="next"$"#),
            about: "The URL of the next page (RFC 8288). The last page has no such header."),
        Header(
            name: "Hypha-Tick", schema: .integer(0...Int.max),
            about: "The time at which the signals were read, in milliseconds since the Unix epoch."),
    ]

    private static let clock = Schema.text(pattern: "^[A-Za-z0-9_-]+$")

    /// The common request parameters, by component name.
    package static let parameters: [(key: String, parameter: Operation.Parameter)] = [
        (
            "Clock",
            Operation.Parameter(
                name: "Hypha-Clock", place: .header, schema: .text(),
                about: """
                    The `Hypha-Clock` of an earlier response, or several separated by commas. The request waits until \
                    this node has caught up with it.
                    """)
        ),
        (
            "Ack",
            .query(
                "ack", ackLevel,
                """
                How many nodes must have the write before the response is sent: `local`, a number of nodes with a \
                disk, `majority` of them, `mem:` and a number of nodes, or `peer` for a second node if one is alive. \
                The default is `peer`.
                """)
        ),
        (
            "AckHeader",
            Operation.Parameter(
                name: "Hypha-Ack", place: .header, schema: ackLevel,
                about: "The same as the query parameter `ack`, which takes precedence.")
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
                    The calling agent, percent-encoded. By default, a client with a token acts as the token's \
                    subject, and a client without a token acts as an operator.
                    """)
        ),
        (
            "Ticket",
            .query(
                "ticket", .text(length: 1...Name.maximumBytes),
                "A credential for browsers, which cannot send headers with a stream: see `POST /api/access/tickets`.")
        ),
        (
            "AgentQuery",
            .query("agent", .text(length: 1...Name.maximumBytes), "Replaces `Hypha-Agent` if that header is missing.")
        ),
    ]

    private static let ackLevel = Schema.text(
        pattern: "^(local|peer|majority|(mem:)?([1-9][0-9]{0,2}|10[01][0-9]|102[0-4]))$")
}

extension Operation {
    /// The category of a route: it reads data, writes data, or reports the node's status. The category determines the
    /// parameters, headers and errors that the API reference adds to the route.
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

    /// The operation's own statuses, plus the errors that any route of its kind may return.
    package var allStatuses: [Status] {
        var common: [Status] = [
            .error(400, "The request is malformed."),
            .error(431, "The request's path and headers are longer than 16 KiB."),
        ]
        if body != nil {
            common += [
                .error(413, "The body or the resulting write is too large."),
                .error(415, "The body's `Content-Type` is not JSON."),
            ]
        }
        if tag.dialect.invalidStatus == 422 {
            common.append(.error(422, "A header, parameter or field is missing or invalid."))
        }
        if tag.readsAgent { common.append(.error(403, "The caller is not allowed to do this.")) }
        if kind == .write {
            common += [
                .error(
                    409, "The request conflicts with the current state, or `ack` requires more nodes than exist."),
                .error(504, "The write is stored at this node, but too few nodes acknowledged it in time."),
                .error(507, "This node's disk is full, so it accepts no writes."),
            ]
        }
        if traits.kind != .status {
            common.append(
                .error(
                    503,
                    "This node is catching up, is leaving the cluster, or has not reached the request's "
                        + "`Hypha-Clock`."))
        }
        let own = Set(statuses.map(\.code))
        return (statuses + common.filter { !own.contains($0.code) }).sorted { $0.code < $1.code }.map { status in
            guard status.code >= 400, let schema = tag.dialect.errorSchema else { return status }
            // The HTTP server refuses a request that is too large before it knows the route.
            let forms =
                [413, 431].contains(status.code)
                ? Schema.anyOf([schema, NodeError.jsonType.schema(.response)]) : schema
            return Status(code: status.code, about: status.about, schema: forms)
        }
    }

    /// The path in OpenAPI's template syntax.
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
        // An HTML page and an API route can have the same path apart from `/api`, so pages get a suffix.
        let suffix = statuses.contains { $0.mediaType == "text/html" } ? ["page"] : []
        return ([method.rawValue.lowercased()] + words + suffix).joined(separator: "_")
    }
}

extension Operation {
    /// The media types of its request body, the usual one first.
    package var bodyTypes: [String] {
        body.map { [$0.mediaType] + $0.otherTypes + (method == .patch ? ["application/merge-patch+json"] : []) } ?? []
    }
}

extension Operation.Parameter {
    fileprivate static func query(_ name: String, _ schema: Schema, _ about: String) -> Self {
        Self(name: name, place: .query, schema: schema, about: about)
    }
}
