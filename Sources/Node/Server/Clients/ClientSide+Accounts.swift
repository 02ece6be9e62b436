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
        server.assign(connection, to: account)
        return account
    }

    /// Refuses a request before its body is read, unless it has a route and a valid credential.
    /// The core checks the credential again, and the grants, when the request is complete, or before the body of a blob.
    func admit(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> BodyPlan? {
        var dialect: Dialect?
        do throws(Refusal) {
            _ = try passGate(connection, head, bytes)
            let (_, endpoint, agent) = try router.route(head, bytes, under: mount(of: head, bytes))
            let identity =
                if endpoint.operation.tag.dialect.readsModelKey {
                    try modelCaller(connection, head, bytes, named: agent).0.identity
                } else {
                    try authenticatedIdentity(connection, head, bytes, isStream: false)
                }
            dialect = endpoint.operation.tag.dialect
            let account = assign(connection, to: identity)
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
