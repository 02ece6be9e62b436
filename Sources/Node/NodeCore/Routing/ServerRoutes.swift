import Engine
import JSON
import ServiceKit

/// A route that the server handles itself, because it needs sockets, secrets or files. It is declared here so that the
/// router and the API reference know all routes.
package enum ServerRoute: Sendable {
    /// The connection becomes a WebSocket. The server sends `firstCommand` on behalf of the client.
    case socket(firstCommand: String? = nil)
    /// The connection becomes a WebSocket whose messages are HTTP requests and responses.
    case requestSocket
    /// The connection becomes a WebSocket that sends back its messages, for conformance tests.
    case echo
    /// The client learns how to get a token (RFC 9728).
    case resourceMetadata
    case ticket
    /// The certificates of the cluster's authorities.
    case authority
    case console, consoleFile, openAPI, referencePage, javaScriptClient, typeDeclarations

    /// The query of `/ws`. Browsers cannot send headers with a WebSocket.
    package struct SocketQuery: JSONRecord {
        package var agent: Name?
        package var token: String?

        package static let fields: [JSONField<Self>] = [
            .field("agent", \.agent, .optional(.name), "The connecting agent, for presence and direct messages."),
            .field("apiKey", \.token, .optional(.text), "A token, for clients that cannot send headers."),
        ]

        package init() {}
    }

    package struct TicketQuery: JSONRecord {
        package var path = ""

        package static let fields: [JSONField<Self>] = [
            .required(
                "path", \.path, .text(bytes: 1...Int.max),
                "The path for which the ticket is valid, such as `/api/stream`."
            ).inQuery
        ]

        package init() {}
    }

    package struct Ticket: JSONView {
        private let text: String

        package static let fields: [JSONField<Self>] = [.computed("ticket", \.text, .text, "The value for `?ticket=`.")]

        package init(_ text: String) { self.text = text }
    }

    /// OAuth protected resource metadata (RFC 9728, section 2).
    package struct ResourceMetadata: JSONView {
        private let base: String, issuer: String

        package static let fields: [JSONField<Self>] = [
            .computed("resource", { $0.base + "/mcp" }, .text), .computed("resource_name", { _ in "Hypha" }, .text),
            .computed("bearer_methods_supported", { _ in ["header"] }, .list(of: .text)),
            .computed("authorization_servers", { $0.issuer.contains("://") ? [$0.issuer] : [] }, .list(of: .text))
                .omitting(json: "[]"),
        ]

        package init(base: String, issuer: String) { (self.base, self.issuer) = (base, issuer) }
    }

    private struct FilePath: JSONRecord {
        var file = ""

        static let fields: [JSONField<Self>] = [.required("file", \.file, .shortText, "For example `main.js`.")]
    }

    private static let bus = Tag("Bus", label: "ws", readsAgent: false)
    private static let reference = Tag("Cluster and node", label: "reference", readsAgent: false)

    static var all: [(Operation, Endpoint.Target)] {
        let metadata = "/.well-known/oauth-protected-resource"
        let upgrade: KeyValuePairs = [
            101: "The connection is upgraded to a WebSocket.", 426: "The request has no WebSocket upgrade headers.",
        ]
        let socket = Operation(
            .get, "/ws", "Open a WebSocket",
            about: """
                Until it subscribes, a client gets `{"type":"event","data":…}` for every SEMP event. It may send `subscribe`, \
                `unsubscribe`, `publish`, `request`, `ack`, `nack`, `send`, `take`, `identify` and `ping`.
                """, tag: bus, traits: .stream,
            statuses: upgrade, input: SocketQuery.self, output: NoContent.self)
        let requests = Operation(
            .get, "/ws/requests", "Open a WebSocket for concurrent requests",
            about: """
                Each message is an HTTP request with the credential of the handshake. Each response is sent as soon as \
                it is ready, with the number of its request in `Hypha-Request`.
                """, tag: bus, traits: .stream, statuses: upgrade, output: NoContent.self)
        let dashboard = Operation(
            .get, Aethermind.prefix + "/ws", "Open a WebSocket that pushes executions and logs",
            tag: Tag("Aethermind", label: "ws", readsAgent: false), traits: .stream, statuses: upgrade,
            input: SocketQuery.self,
            output: NoContent.self)
        let ticket = Operation(
            .post, "/api/access/tickets", "Create a ticket for a stream",
            about: """
                Browsers cannot send headers with an `EventSource` or a WebSocket. A ticket replaces the token of \
                this request in the URL. It is valid at any node for 30 seconds.
                """, tag: Tag("Access", readsAgent: false), traits: .status,
            statuses: [
                201: "The ticket.", 401: "The request has no token.",
                409: "The cluster has no key to sign the ticket with.",
            ], audit: .exempt(.connection),
            input: TicketQuery.self, output: Ticket.self)
        var consoleFile = Operation(
            .get, "/console/{file}", "Get a module or the style sheet of the web console", tag: reference,
            traits: .status,
            statuses: [404: "The console has no such file."], input: FilePath.self, output: HTMLPage.self)
        consoleFile.statuses.removeAll { $0.code == 200 }
        consoleFile.statuses += [
            .alternative("text/javascript", "A module."), .alternative("text/css", "The style sheet."),
        ]
        let routes: [(Operation, ServerRoute)] = [
            (
                Operation(
                    .get, metadata, "Get the OAuth protected resource metadata", tag: MCP.tag,
                    output: ResourceMetadata.self),
                .resourceMetadata
            ),
            (
                Operation(
                    .get, metadata + "/mcp", "Get the OAuth protected resource metadata of `/mcp`", tag: MCP.tag,
                    output: ResourceMetadata.self),
                .resourceMetadata
            ),
            (socket, .socket()), (requests, .requestSocket),
            (dashboard, .socket(firstCommand: #"{"type":"channels"}"#)), (ticket, .ticket),
            (
                file(
                    "/authority.pem", "Get the cluster's CA certificates as PEM", "text/plain",
                    [404: "The cluster has no key."]), .authority
            ),
            (file("/", "Open the web console", "text/html"), .console), (consoleFile, .consoleFile),
            (
                Operation(
                    .get, "/openapi.json", "Get this reference as OpenAPI 3.1", tag: reference, traits: .status,
                    output: JSONValue.self), .openAPI
            ),
            (file("/docs", "Open this reference as a web page", "text/html"), .referencePage),
            (
                file(
                    "/clients/hypha.mjs", "Download the single-file client for browsers and Node.js", "text/javascript"),
                .javaScriptClient
            ),
            (
                file("/clients/hypha.d.mts", "Download the TypeScript declarations of that client", "text/plain"),
                .typeDeclarations
            ),
        ]
        return routes.map { ($0, .server($1)) }
    }

    private static func file(
        _ path: String, _ summary: String, _ mediaType: String, _ errors: KeyValuePairs<Int, String> = [:]
    ) -> Operation {
        var operation = Operation(
            .get, path, summary, tag: reference, traits: .status, statuses: errors, output: HTMLPage.self)
        for at in operation.statuses.indices where operation.statuses[at].code == 200 {
            operation.statuses[at].mediaType = mediaType
        }
        return operation
    }

    fileprivate static var echoOperation: Operation {
        Operation(.get, "/ws/echo", "Echo messages", tag: bus, statuses: [101: "A WebSocket."], output: NoContent.self)
    }
}

extension Router {
    /// The routes of a server that runs with `--test-echo`.
    package static let withEcho = Router(Services.all, extra: [(ServerRoute.echoOperation, .server(.echo))])

    /// The standard services and one more, for trying it out.
    package static func adding(_ service: ServiceType) -> Router { Router(Services.all + [service]) }

    /// The subjects on which publish-subscribe clients call the node.
    package static let subjectRoutes = NATSAdapter.routes

    package func reference(release: String) -> APIReference {
        APIReference(version: release, operations: endpoints.map(\.operation))
    }
}

extension Router {
    package static let aethermindPrefix = Aethermind.prefix
}
