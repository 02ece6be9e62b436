import Engine
import JSON
import ModelAPI
import NodeCore
import ServiceKit
import Transport

/// The requests and responses of model calls.
extension ClientSide {
    /// Reads the caller and the task from a model call's API key. `named` is the agent in `Hypha-Agent`.
    func modelCaller(
        _ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, named: Name?
    ) throws(Refusal) -> (Credential, ModelKey.TaskReference?) {
        let key: ModelKey
        do throws(NodeError) {
            key = try ModelKey(
                authorization: head.header("authorization", in: bytes).map { bytes.text($0) },
                apiKey: head.header("x-api-key", in: bytes).map { bytes.text($0) })
            if let named, let agent = key.agent, named != agent {
                throw .invalid(field: "Hypha-Agent", "does not match the agent in the API key; leave one of them out")
            }
        } catch {
            throw Refusal(error: error)
        }
        return (Credential(key.agent ?? named, try authenticatedIdentity(connection, key, head, bytes)), key.task)
    }

    func relay(_ relayed: Relayed) {
        let connection = ConnectionID(relayed.connection)
        func lines(_ headers: [(name: String, value: String)]) -> HTTPHeaderLines {
            var result = HTTPHeaderLines(headers)
            addAccount(of: connection, to: &result)
            return result
        }
        switch relayed.kind {
        case .response(let status, let headers):
            if let request = requestSockets.take(RequestID(relayed.connection)) {
                recordResponse(request.connection, status: status)
                return requestSockets.respond(
                    to: request, status: status, contentType: nil, clock: RawSpan(), HTTPHeaderLines(headers),
                    body: relayed.bytes.span.bytes)
            }
            recordResponse(connection, status: status)
            respond(connection, status, nil, lines(headers), relayed.bytes)
        case .head(let headers):
            recordResponse(connection, status: 200)
            guard server.stream(connection, relaying: lines(headers)) else {
                return feed(.requestAbandoned(RequestID(connection.rawValue)), RawSpan())
            }
            relays.insert(connection)
        case .chunk: server.send(connection, .text, relayed.bytes.span.bytes)
        case .end(let isComplete): endRelay(connection, isComplete: isComplete)
        case .message: server.send(connection, .binary, relayed.bytes.span.bytes)
        }
    }

    /// Names the caller's account as `TENANT/OWNER`, so that a gateway can charge its own buffers to the same one.
    func addAccount(of connection: ConnectionID, to lines: inout HTTPHeaderLines) {
        let account = server.account(of: connection)
        guard account.kind != .unverified else { return }
        lines.add("Hypha-Account", "\(account.tenant)/\(account.name.percentEncoded)")
    }

    func endRelay(_ connection: ConnectionID, isComplete: Bool) {
        server.close(connection, code: 1_000, reason: "", abruptly: !isComplete)
    }
}
