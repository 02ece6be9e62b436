import CRDT
import Engine
import JSON
import Transport

/// The caller of a request, and the account that it is charged to.
final class ConnectionCaller {
    let connection: ConnectionID
    /// Includes the core's verification, if that has succeeded.
    let credential: Credential
    let account: ClientAccount
    /// The headers from which the credential was read (`HTTPRequestHead.appendCredentialHeaders`).
    fileprivate(set) var headers: [UInt8] = []
    /// The last loop iteration in which the file with the keys for JSON Web Tokens was found unchanged.
    var checkedTurn: UInt64 = 0
    /// The caller's latest request that could be pipelined.
    var latest: RoutedHead?
    /// Whether the response to the connection's latest request may be waiting for its ack level.
    var awaitsAck = false

    init(_ connection: ConnectionID, _ credential: Credential, _ account: ClientAccount) {
        (self.connection, self.credential, self.account) = (connection, credential, account)
    }
}

/// The verified caller of each connection's latest request. A request with the same credential headers has the same
/// identity, so its token is not parsed, hashed or looked up again. A proxy may send other headers with each request.
struct ConnectionCallers {
    /// Longer headers are read for each request, because no account is charged for this memory.
    private static let maximumHeaderBytes = 4 << 10

    /// Indexed by `ConnectionID.slot`. The entry of a closed connection stays until its slot is used again.
    private var callers: [ConnectionCaller?] = []
    private var scratch: [UInt8] = []

    @inline(__always) subscript(connection: ConnectionID) -> ConnectionCaller? {
        guard connection.slot < callers.count, let caller = callers[connection.slot], caller.connection == connection
        else { return nil }
        return caller
    }

    /// The connection's caller, if the request has the same credential headers as the one that it was verified for.
    mutating func caller(of connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> ConnectionCaller? {
        guard let caller = self[connection] else { return nil }
        if !scratch.isEmpty { scratch.removeAll(keepingCapacity: true) }
        head.appendCredentialHeaders(bytes, to: &scratch)
        return scratch.span.bytes.isEqual(to: caller.headers) ? caller : nil
    }

    mutating func keep(_ caller: ConnectionCaller, _ head: HTTPRequestHead, _ bytes: RawSpan) {
        head.appendCredentialHeaders(bytes, to: &caller.headers)
        guard caller.headers.count <= Self.maximumHeaderBytes else { return }
        let slot = caller.connection.slot
        if slot >= callers.count { callers += repeatElement(nil, count: slot + 1 - callers.count) }
        callers[slot] = caller
    }

    mutating func remove(_ connection: ConnectionID) {
        if self[connection] != nil { callers[connection.slot] = nil }
    }

    mutating func removeAll() { callers = [] }
}
