import Engine
import JSON
import NodeCore
import ServiceKit
import Transport

/// Charges connections, buffers and processor time to callers.
extension ClientSide {
    /// Charges a connection to the holder of a credential, and returns that account.
    @discardableResult func assign(_ connection: ConnectionID, to identity: Credential.Identity) -> ClientAccount {
        let account = accounts.account(of: identity)
        callers.remove(connection)
        server.assign(connection, to: account)
        return account
    }

    /// Like `assign`, but refuses the request if the connection remains beyond the connection limit.
    func assign(_ connection: ConnectionID, to identity: Credential.Identity, for request: Request) throws(Refusal)
        -> ClientAccount
    {
        // A spare connection is enough for the node's status, so a health check closes nobody's connection.
        if request.isForCore, server.isSpare(connection) { return accounts.account(of: identity) }
        let account = assign(connection, to: identity)
        guard server.isSpare(connection) else { return account }
        failures.abandoned(connection)
        throw Self.connectionLimit
    }

    /// The caller of the connection's previous request, if this one has the same credential. It is verified again if it
    /// names another agent, or if a token, role or key has changed; nil if that fails.
    func keptCaller(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, agent: Name?)
        -> ConnectionCaller?
    {
        guard let caller = callers.caller(of: connection, head, bytes), isSignerUnchanged(of: caller) else {
            return nil
        }
        if caller.credential.agent == agent, accounts.isCurrent(caller) { return caller }
        let identity = caller.credential.identity
        let again = verify(Credential(agent, identity), assign(connection, to: identity), connection, head, bytes)
        again.awaitsAck = caller.awaitsAck
        return again.credential.verified == nil ? nil : again
    }

    /// The caller and the route of the connection's previous request, if this one repeats its head.
    @inline(__always) func keptRoute(_ connection: ConnectionID, _ head: HTTPRequestHead)
        -> (caller: ConnectionCaller, routed: RoutedHead)?
    {
        guard let caller = callers[connection], let routed = caller.latest, routed.holds(for: head),
            isSignerUnchanged(of: caller), accounts.isCurrent(caller)
        else { return nil }
        return (caller, routed)
    }

    /// False if the caller has a JSON Web Token, and the file with the keys has changed.
    @inline(__always) private func isSignerUnchanged(of caller: ConnectionCaller) -> Bool {
        guard caller.checkedTurn != loop.now, credentialReader.webTokens.areUsed else { return true }
        guard credentialReader.isStillValid(caller.credential.identity) else { return false }
        caller.checkedTurn = loop.now
        return true
    }

    /// Lets the core verify a credential, and keeps the result for the connection's next request.
    func verify(
        _ credential: Credential, _ account: ClientAccount, _ connection: ConnectionID, _ head: HTTPRequestHead,
        _ bytes: RawSpan
    ) -> ConnectionCaller {
        var credential = credential
        // An invalid credential is not kept, because each use must count as a failure of its host.
        if account.kind != .unverified { credential.verified = accounts.verify(credential) }
        let caller = ConnectionCaller(connection, credential, account)
        if credential.verified != nil { callers.keep(caller, head, bytes) }
        return caller
    }

    /// Refuses a request before its body is read, unless it has a route and a valid credential.
    /// The core checks the credential again, and the grants, when the request is complete, or before the body of a blob.
    func admit(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> BodyPlan? {
        var dialect: Dialect?
        do throws(Refusal) {
            _ = try passGate(connection, head, bytes)
            let (_, endpoint, agent) = try router.route(head, bytes, under: mount(of: head, bytes))
            let readsModelKey = endpoint.operation.tag.dialect.readsModelKey
            let kept = readsModelKey ? nil : keptCaller(connection, head, bytes, agent: agent)
            let identity =
                if let kept {
                    kept.credential.identity
                } else if readsModelKey {
                    try modelCaller(connection, head, bytes, named: agent).0.identity
                } else {
                    try authenticatedIdentity(connection, head, bytes, isStream: false)
                }
            dialect = endpoint.operation.tag.dialect
            let account = kept?.account ?? assign(connection, to: identity)
            if account.kind == .unverified { throw Refusal(error: accounts.refuse(identity)) }
            if server.isSpare(connection) { throw Self.connectionLimit }
            // An adapter parses its body before the core can refuse the request.
            if case .exchange = endpoint.target, let error = accounts.rateRefusal(of: account) {
                throw Refusal(error: error)
            }
            failures.abandoned(connection)
            return endpoint.operation.transfer == .upload ? .stream : .collect
        } catch var error {
            if error.status == 401 { recordResponse(connection, status: 401) } else { failures.abandoned(connection) }
            error.dialect = dialect ?? router.modelDialect(head, bytes) ?? error.dialect
            let (status, body) = error.response
            return .refuse(status: status, headers: error.headers, body: body)
        }
    }
}
