import CRDT
import Engine
import JSON
import ServiceKit
import Transport

/// Requests for protocol adapters.
extension ClientSide {
    func call(
        of route: ExchangeRoute, _ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan,
        _ credential: Credential
    ) -> AdapterCall {
        var call = AdapterCall()
        call.body = body.array
        call.agent = credential.agent?.text
        call.isAuthenticated = !credential.identity.isAnonymous
        call.base = base(of: connection, head, bytes)
        call.atMs = loop.now / 1_000
        call.acceptsStream =
            head.header("accept", in: bytes).map { bytes.text($0).contains("text/event-stream") } ?? false
        for wanted in route.headers {
            // Limit the lookups, because each reads the whole head. CloudEvents refuses more than 100 attributes.
            let names = "\(wanted)".hasSuffix("-") ? head.names(startingWith: wanted, in: bytes) : ["\(wanted)"]
            for name in Set(names).prefix(128) {
                call.headers[name] = head.values(of: name, in: bytes)
            }
        }
        call.version = Release.version
        call.keepFinishedMs = keepFinishedMs
        call.uniqueID = UUID(random: Entropy.next(), Entropy.next()).text
        return call
    }

    /// The base URL for links to this node: `--public-url`, or else the URL that the client used. Behind a proxy, the
    /// scheme and host of a request are not those that the client sees.
    func base(of connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> String {
        guard publicURL.isEmpty else { return publicURL.hasSuffix("/") ? String(publicURL.dropLast()) : publicURL }
        return "\(server.isSecured(connection) ? "https" : "http")://\(bytes.text(head.host.range))"
    }

    /// Sends an adapter's non-streaming response.
    func respond(_ connection: ConnectionID, _ ending: ExchangeStep.Ending, clock: CompactVector?) {
        var lines = HTTPHeaderLines(ending.headers)
        if let clock {
            var text: [UInt8] = []
            clock.encode(into: &text)
            if !text.isEmpty { lines.add("Hypha-Clock", text.span.bytes) }
        }

        if ending.status == 401 { lines.add("WWW-Authenticate", "Bearer") }
        recordResponse(connection, status: UInt16(ending.status))
        respond(
            connection, UInt16(ending.status), ending.body == nil ? nil : "application/json", lines,
            ending.bytes ?? ending.body?.encoded() ?? [])
    }
}
