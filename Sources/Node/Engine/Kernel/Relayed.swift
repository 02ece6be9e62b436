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
