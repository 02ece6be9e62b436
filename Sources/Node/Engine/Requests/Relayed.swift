/// Output that the node passes on between a client and a model gateway.
///
/// It reveals nothing of the replicated state, so a durable node sends it without waiting for the disk.
package struct Relayed: Sendable {
    package enum Kind: Sendable {
        /// A complete response to the request with the connection's number.
        case response(status: UInt16, headers: [(name: String, value: String)])
        /// The head of a chunked response with the status 200. When the stream closes, for whatever reason, the server
        /// reports its request as abandoned.
        case head([(name: String, value: String)])
        case chunk
        /// Unless `isComplete`, the last chunk is left out, so that the client sees a lost connection.
        case end(isComplete: Bool)
        /// A binary message on `/ws`.
        case message(waitsForDisk: Bool)
    }

    /// The number of the request or the session.
    package let connection: UInt64
    package let kind: Kind
    package let bytes: [UInt8]

    var waitsForDisk: Bool { if case .message(true) = kind { true } else { false } }
}

extension Connections {
    /// Responds to a request whose handler has returned `.sent` without a response.
    package mutating func relay(_ id: RequestID, status: Int, headers: [(name: String, value: String)], body: [UInt8]) {
        engine.deferrals[id] = nil
        emit(id.rawValue, .response(status: UInt16(clamping: status), headers: headers), body)
    }

    /// Begins a chunked response to such a request. It is still dismissed if its caller's rights change.
    package mutating func beginRelay(_ id: RequestID, headers: [(name: String, value: String)]) {
        emit(id.rawValue, .head(headers))
    }

    package mutating func relay(_ id: RequestID, chunk: [UInt8]) { emit(id.rawValue, .chunk, chunk) }

    package mutating func endRelay(_ id: RequestID, isComplete: Bool) {
        engine.deferrals[id] = nil
        emit(id.rawValue, .end(isComplete: isComplete))
    }

    package mutating func send(binary message: [UInt8], to session: SessionID, waitsForDisk: Bool) {
        emit(session.rawValue, .message(waitsForDisk: waitsForDisk), message)
    }

    private func emit(_ connection: UInt64, _ kind: Relayed.Kind, _ bytes: [UInt8] = []) {
        reaction.effects.append(.relay(Relayed(connection: connection, kind: kind, bytes: bytes)))
    }
}
