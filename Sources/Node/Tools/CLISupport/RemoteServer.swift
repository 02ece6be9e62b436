import HyphaClient
import JSON
import Transport

/// An HTTP server that is not a node, such as an MCP server or a webhook. It never receives the user's cluster token.
package struct RemoteServer: Sendable {
    /// Requests end by cancellation, because their callers have timeouts of their own.
    package static var never: ContinuousClock.Instant { .now + .seconds(366 * 86_400) }

    private let node: NodeURL
    private let path: String
    private let headers: [String: String]
    private let client: Client

    /// `headers` are sent with every request.
    package init(_ url: String, headers: [String: String] = [:]) throws(Problem) {
        guard let (node, path) = NodeURL.split(url) else {
            throw Problem("\(url) is not a URL: expected http:// or https:// and a host")
        }
        (self.node, self.path, self.headers) = (node, path.isEmpty ? "/" : path, headers)
        client = Client.forUser([node], token: "")
    }

    /// Sends a request, and returns the response whatever its status.
    ///
    /// - Parameter reference: Another path at this server. Of a whole URL only the path is used, because the headers may
    ///   hold credentials.
    package func send(
        _ method: Client.Request.Method, to reference: String? = nil, body: JSONValue? = nil, bytes: [UInt8]? = nil,
        headers more: [(name: String, value: String)] = [], followsRedirect: Bool = true
    ) async throws -> ResponseReader {
        let target = reference.map { $0.hasPrefix("/") ? $0 : NodeURL.split($0)?.1 ?? "/\($0)" } ?? path
        var request = Client.Request(method, Client.Path(encoded: target.isEmpty ? "/" : target), body: body)
        (request.bytes, request.headers) = (bytes, more + headers.sorted { $0.key < $1.key }.map { ($0, $1) })
        let reader = try await client.start(request, at: node, until: Self.never)
        // Servers redirect to add or remove a trailing slash.
        guard followsRedirect, [307, 308].contains(reader.head.status), let location = reader.header("location") else {
            return reader
        }
        return try await send(method, to: location, body: body, bytes: bytes, headers: more, followsRedirect: false)
    }
}

extension ResponseReader {
    /// Describes a response whose status is not 2xx; nil for a successful one.
    package func failure() async -> String? {
        guard !(200..<300).contains(head.status) else { return nil }
        let body = (try? await body(until: .now + .seconds(5))) ?? []
        return "HTTP \(head.status): \(String(decoding: body.prefix(300), as: UTF8.self))"
    }
}
