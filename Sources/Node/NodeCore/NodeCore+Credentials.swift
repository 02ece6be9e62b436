import Engine
import Gossip
import JSON

/// Checks that the server makes before it spends memory or time on a client. They grant no access, and write nothing.
extension NodeCore {
    /// The owner to charge for a client with this credential; nil if the credential is invalid or has no grants.
    package mutating func owner(of identity: Credential.Identity, now: Instant) -> Owner? {
        var none = Effects()
        var silent = Reaction(now: now, taking: &none)
        let access = services.accessEntry
        return engine.withTransaction(services.directory, &silent) { access.service.owner(of: identity, $0) }
    }

    /// Verifies a credential, so that its connection can keep the result (`Credential.verified`). Nil if it is refused.
    package mutating func verify(_ credential: Credential, now: Instant) -> VerifiedCaller? {
        var none = Effects()
        var silent = Reaction(now: now, taking: &none)
        let access = services.accessEntry
        return engine.withTransaction(services.directory, &silent) { access.service.verify(credential, $0) }
    }

    /// Whether `verify` would still return the same caller.
    package func isCurrent(_ verified: VerifiedCaller, now: Instant) -> Bool {
        engine.kernel.isCurrent(verified, in: services.accessEntry.unobserved.generation, now: now)
    }

    /// Returns the error for a credential without an owner. The next input records it in the audit log.
    package mutating func refuse(_ identity: Credential.Identity, now: Instant) -> NodeError {
        engine.kernel.counters.refused += 1
        // During a merge, a valid token may be missing.
        guard !engine.transfers.postponesClients(engine.kernel) else { return .catchingUp }
        var none = Effects()
        let silent = Reaction(now: now, taking: &none)
        defer { engine.kernel.currentRequest.caller = .nobody }
        do throws(NodeError) { try services.admit(Credential(nil, identity), &engine, silent) } catch { return error }
        return .catchingUp
    }

    /// Authorises an upload or a download again while it runs. `addedBytes` of an upload count against the rate limit
    /// only if the caller's role sets one, because the default is meant for bodies that the core has to parse.
    package mutating func checkTransfer(_ request: Request, by credential: Credential, addedBytes: Int, now: Instant)
        throws(NodeError)
    {
        // During a merge, a valid token may be missing.
        guard !engine.transfers.postponesClients(engine.kernel) else { return }
        var none = Effects()
        let silent = Reaction(now: now, taking: &none)
        defer { engine.kernel.currentRequest.caller = .nobody }
        try services.admit(credential, request, bodyBytes: nil, &engine, silent)
        let rights = engine.kernel.currentRequest.caller.rights
        guard addedBytes > 0, rights.limits.bytes != nil else { return }
        try services.rates.charge(requests: 0, bytes: addedBytes, to: rights, now: now)
    }

    /// The error for an owner who has used up its processor time, or that of its tenant.
    package mutating func rateRefusal(of owner: Owner, now: Instant) -> NodeError? {
        services.rates.timeRefusal(of: owner, now: now)
    }
}
