import CRDT
import Engine
import JSON
import Kit
import Transport

/// Requests for protocol adapters.
extension ClientSide {
    func call(
        of route: ExchangeRoute, _ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan,
        _ claim: Claim
    ) -> AdapterCall {
        var call = AdapterCall()
        call.body = body.array
        call.agent = claim.agent?.text
        call.isAuthenticated = !claim.credential.isAnonymous
        call.base = base(of: connection, head, bytes)
        call.atMs = loop.now / 1_000
        call.acceptsStream =
            head.header("accept", in: bytes).map { bytes.text($0).contains("text/event-stream") } ?? false
        for name in route.headers {
            if let value = head.header(name, in: bytes) { call.headers["\(name)"] = bytes.text(value) }
        }
        call.version = Engine.version
        return call
    }

    /// The base URL that the client used to reach this node.
    func base(of connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> String {
        "\(server.isSecured(connection) ? "https" : "http")://\(bytes.text(head.host.range))"
    }

    /// Sends an adapter's non-streaming response.
    func respond(_ connection: ConnectionID, _ ending: ExchangeStep.Ending, clock: CompactVector?) {
        var lines = HTTPHeaderLines()
        if let clock {
            var text: [UInt8] = []
            clock.encode(into: &text)
            if !text.isEmpty { lines.add("Hypha-Clock", text.span.bytes) }
        }
        if let session = ending.session { lines.add("Mcp-Session-Id", session) }
        if ending.status == 401 { lines.add("WWW-Authenticate", "Bearer") }
        recordResponse(connection, status: UInt16(ending.status))
        respond(
            connection, UInt16(ending.status), ending.body == nil ? nil : "application/json", lines,
            ending.body?.encoded() ?? [])
    }
}
