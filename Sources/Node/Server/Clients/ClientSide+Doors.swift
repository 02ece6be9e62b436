import CRDT
import Doors
import Engine
import JSON
import Transport

/// Requests in the protocols of others.
extension ClientSide {
    func begin(
        _ door: Door, _ connection: ConnectionID, _ head: HTTPHead, _ bytes: RawSpan, body: RawSpan, as claim: Claim,
        after clock: CompactVector?, ack: AckLevel
    ) {
        var call = DoorCall()
        call.body = body.withUnsafeBytes { Array($0) }
        call.agent = claim.agent
        call.isProven = !claim.credential.isAnonymous
        call.base = base(of: connection, head, bytes)
        call.atMs = loop.now / 1_000
        call.acceptsStream =
            head.header("accept", in: bytes).map { bytes.text($0).contains("text/event-stream") } ?? false
        for name in MCP.headers + A2A.headers {
            if let value = head.header(name, in: bytes) { call.headers["\(name)"] = bytes.text(value) }
        }
        let version = Engine.version
        let exchange =
            switch door {
            case .mcp: MCP.begin(call, version: version)
            case .endOfSession: MCP.endOfSession
            case .a2a(let agent): A2A.begin(call, to: agent)
            case .card(let agent): A2A.card(of: agent, call, version: version)
            case .cards: A2A.cards(call, version: version)
            }
        exchanges.begin(exchange, connection, claim.credential, after: clock, ack: ack)
    }

    /// How a client reaches this node: as it has just done.
    private func base(of connection: ConnectionID, _ head: HTTPHead, _ bytes: RawSpan) -> String {
        "\(server.isSecured(connection) ? "https" : "http")://\(bytes.text(head.host.range))"
    }

    /// What the clients of MCP look for who want to get a token (RFC 9728, section 2).
    func resourceMetadata(_ connection: ConnectionID, _ head: HTTPHead, _ bytes: RawSpan) -> [UInt8] {
        let issuer = credentials.webTokens.issuer
        return JSONValue.object(
            [
                ("resource", .string("\(base(of: connection, head, bytes))/mcp")), ("resource_name", "Hypha"),
                ("bearer_methods_supported", .array(["header"])),
            ] + (issuer.contains("://") ? [("authorization_servers", .array([.string(issuer)]))] : [])
        ).encoded()
    }

    /// Sends the answer of a door that is no stream.
    func answer(_ connection: ConnectionID, _ ending: Step.Ending, clock: CompactVector?) {
        var lines = HTTPHeaderLines()
        if let clock {
            var text: [UInt8] = []
            clock.encode(into: &text)
            if !text.isEmpty { lines.add("Hypha-Clock", text.span.bytes) }
        }
        if let session = ending.session { lines.add("Mcp-Session-Id", session) }
        if ending.status == 401 { lines.add("WWW-Authenticate", "Bearer") }
        noteAnswer(connection, status: UInt16(ending.status))
        answer(
            connection, UInt16(ending.status), ending.body == nil ? nil : "application/json", lines,
            ending.body?.encoded() ?? [])
    }
}
