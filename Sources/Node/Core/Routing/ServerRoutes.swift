import Kit
import Console
import Engine
import JSON
import NodeCore
import Commands
import Transport

/// What a request leads to.
enum Route: Sendable {
    /// The core answers the request.
    case ask(AnyRequest)
    /// The connection becomes a WebSocket of this agent, or of a client without a name. Browsers can prove who they are only
    /// with a token in the query.
    case socket(agent: String?, key: String?)
    /// The connection becomes a WebSocket that sends back its messages, for conformance tests.
    case echo
    /// The request is in the protocol of others, or asks for what that needs.
    case door(Door)
    /// The client learns how to prove who it is.
    case protection
    /// The client gets a ticket for a path.
    case ticket(path: String)
    /// The client gets the certificates of those who sign for the cluster.
    case authority
    /// A browser asks which requests it may send for a page of another origin.
    case preflight
    /// The client gets a document about the API.
    case document(Document)

    /// All routes of a node: those of the core, and those that only the shell can serve.
    static let endpoints: [Endpoint<Route>] =
        NodeCore.routes.map { $0.map(ask) } + doors + [socket, ticket, authorityRoute, console, openAPI, page]
        + [library("hypha.py", "Python", .python), library("hypha.mjs", "browsers and Node.js", .javaScript)]

    private static let bus = Tag(name: "Bus", label: "ws", asksWho: false)
    private static let reference = Tag(name: "Cluster and node", label: "reference", asksWho: false, isStatus: true)
    private static let upgrade = Operation.Answer(status: 101, about: "The connection is a WebSocket from now on.")

    private static let socket = Endpoint<Route>(
        method: .get, path: "/ws", tag: bus, summary: "A WebSocket",
        about: """
            Until it subscribes, a client gets `{"type":"event","data":…}` for every SEMP event. It may send `subscribe`, \
            `unsubscribe`, `publish`, `request`, `ack`, `nack`, `send`, `take`, `identify` and `ping`.
            """,
        parameters: [
            .query("agent", .name, "Who connects, for presence and direct messages."),
            .query("apiKey", .name, "A token, for clients that cannot send headers."),
        ],
        answers: [upgrade, .refusal(426, "The request asks for no WebSocket.")],
        make: { _, query, _ in .socket(agent: try query.agent(), key: query["apiKey"]) })

    private static let ticket = Endpoint<Route>(
        method: .post, path: "/api/access/tickets",
        tag: Tag(name: "Access", label: "access", asksWho: false, isStatus: true),
        summary: "Make a ticket for a stream",
        about: """
            Pages cannot send headers with an `EventSource` or a WebSocket. A ticket proves for 30 seconds, at any node, what the \
            token of this request proves.
            """,
        parameters: [.query("path", .wanted, "Where it counts, as in `/api/stream`.", isRequired: true)],
        answers: [
            .created("The ticket, for `?ticket=`.", .object([.required("ticket", .text())])),
            .refusal(401, "The request brings no token."), .refusal(409, "The cluster has no key to seal it with."),
        ],
        make: { _, query, _ in
            guard let path = query["path"], !path.isEmpty else {
                throw BadQuery(message: "query parameter path: required")
            }
            return .ticket(path: path)
        })

    private static let authorityRoute = Endpoint<Route>(
        method: .get, path: "/authority.pem", tag: reference, summary: "Who signs the certificates of the nodes",
        about: "Clients that trust it need no other proof that a node belongs to the cluster.",
        answers: [
            Operation.Answer(
                status: 200, about: "Certificates as PEM.", schema: .text(), type: "application/x-pem-file"),
            .refusal(404, "The cluster has no key."),
        ], make: { _, _, _ in .authority })

    private static let console = Endpoint<Route>(
        method: .get, path: "/", tag: reference, summary: "The console: a page that shows the cluster, live",
        answers: [Operation.Answer(status: 200, about: "The page.", schema: .text(), type: "text/html")],
        make: { _, _, _ in .document(.console) })

    private static let openAPI = Endpoint<Route>(
        method: .get, path: "/openapi.json", tag: reference, summary: "This reference for programs, as OpenAPI 3.1",
        answers: [.ok("The description of all routes.", .object([]))], make: { _, _, _ in .document(.openAPI) })

    private static let page = Endpoint<Route>(
        method: .get, path: "/docs", tag: reference, summary: "This reference for people, as a page",
        answers: [Operation.Answer(status: 200, about: "The page.", schema: .text(), type: "text/html")],
        make: { _, _, _ in .document(.page) })

    private static func library(_ name: String, _ place: String, _ document: Document) -> Endpoint<Route> {
        Endpoint(
            method: .get, path: "/clients/\(name)", tag: reference, summary: "A client for \(place), in one file",
            answers: [
                Operation.Answer(status: 200, about: "The file.", schema: .text(), type: "\(document.contentType)")
            ],
            make: { _, _, _ in .document(document) })
    }

    /// Served only with `--test-echo`, and not part of the reference.
    static let echoEndpoint = Endpoint<Route>(
        method: .get, path: "/ws/echo", tag: bus, summary: "A WebSocket that sends back its messages",
        answers: [upgrade], make: { _, _, _ in .echo })
}

/// A document about the API, made when it is first asked for.
struct Document: Sendable {
    let contentType: StaticString
    var headers = HTTPHeaderLines()
    let body: [UInt8]

    static let reference = APIReference(
        version: Engine.version, operations: Route.endpoints.map(\.operation), schemas: NodeCore.schemas)

    /// A client for Python.
    static let python = Document(contentType: "text/x-python", body: ClientLibraries.python)
    /// A client for browsers and Node.js.
    static let javaScript = Document(contentType: "text/javascript", body: ClientLibraries.javaScript)
    /// For programs.
    static let openAPI = Document(contentType: "application/json", body: reference.openAPI.encoded())
    /// For people.
    static let page = page(Array(reference.page.utf8), policy: "default-src 'none'; style-src 'unsafe-inline'")
    /// The cluster, live.
    static let console = page(ConsolePage.html, policy: ConsolePage.securityPolicy)

    private static func page(_ html: [UInt8], policy: String) -> Document {
        var page = Document(contentType: "text/html; charset=utf-8", body: html)
        page.headers.add("Content-Security-Policy", policy)
        return page
    }
}

/// Why the shell refuses a request before the core sees it.
struct Refusal: Error {
    var status: UInt16 = 400
    let message: String
    /// A header that says what would be accepted, such as `Allow`.
    var header: (name: StaticString, value: String)?
    /// Soorma's SDKs read the reason from `detail`.
    var isSoorma = false
}
