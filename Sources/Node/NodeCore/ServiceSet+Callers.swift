import Engine
import Gossip
import JSON
import ServiceKit

/// Authentication, grants and rate limits for every input of a client.
extension ServiceSet {
    var access: Access {
        _read { yield accessEntry.service }
        nonmutating _modify { yield &accessEntry.service }
    }

    /// The rate limits. No background work reads them, so charging a request does not wake `Access`.
    var rates: RateLimiter {
        _read { yield accessEntry.unobserved.rates }
        nonmutating _modify { yield &accessEntry.unobserved.rates }
    }

    /// Verifies a client's credential, makes the client the current caller, and checks its rate limits and its
    /// permissions for the request.
    ///
    /// - Parameter bodyBytes: The size to count against the caller's limits; nil if the request was counted before.
    mutating func admit(
        _ credential: Credential, _ request: Request, bodyBytes: Int?, _ engine: inout Engine,
        _ reaction: borrowing Reaction
    ) throws(NodeError) {
        // Skip routes without authentication, and requests that the router has refused, whose errors reveal no state.
        guard request.needsAuthentication else { return }
        try identify(credential, &engine, reaction)
        guard !engine.kernel.currentRequest.caller.isOperator || engine.kernel.cluster.hasKeys,
            let endpoint = request.endpoint,
            !endpoint.isHealth
        else { return }
        if let bodyBytes { try charge(bytes: bodyBytes, engine, reaction) }
        let needs = endpoint.needs(request.parameters)
        do throws(NodeError) {
            if !credential.isForStream {
                try engine.kernel.currentRequest.caller.rights.checkAudience(endpoint.audience)
            }
            try engine.kernel.check(needs)
        } catch { throw denied(error, engine, reaction) }
    }

    /// Authenticates a client that opens a connection, and checks that it has at least one permission.
    mutating func admit(_ credential: Credential, _ engine: inout Engine, _ reaction: borrowing Reaction)
        throws(NodeError)
    {
        try identify(credential, &engine, reaction)
        do throws(NodeError) {
            try engine.kernel.currentRequest.caller.rights.checkAudience(nil)
            try engine.kernel.checkIsKnown()
        } catch { throw denied(error, engine, reaction) }
    }

    /// Checks the current caller, which a `/ws` or NATS connection has kept. `checkConnections` keeps it up to date, but
    /// only with the revocations that this node knows of.
    @inline(__always) mutating func checkKeptCaller(_ engine: inout Engine, _ reaction: borrowing Reaction)
        throws(NodeError)
    {
        guard !engine.kernel.trustsKeptCallers, let identity = engine.kernel.currentRequest.caller.identity else {
            return
        }
        try identify(Credential(engine.kernel.currentRequest.caller.agent, identity), &engine, reaction)
    }

    private mutating func identify(
        _ credential: Credential, _ engine: inout Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        if let verified = credential.verified,
            engine.kernel.isCurrent(verified, in: accessEntry.unobserved.generation, now: reaction.now)
        {
            return engine.kernel.currentRequest.caller = verified.caller
        }
        if let caller = Access.localOperator(credential, anonymous: engine.kernel.settings.anonymous) {
            return engine.kernel.currentRequest.caller = caller
        }
        // Verifying a credential produces no effects, so a throwaway buffer will do.
        var none = Effects()
        var silent = Reaction(now: reaction.now, taking: &none)
        let access = accessEntry
        do throws(NodeError) {
            let caller = try engine.withTransaction(directory, &silent) { (tx) throws(NodeError) in
                let caller = try access.service.admit(credential, tx)
                // Schedule a check for when the credential expires, because the caller may still be waiting or
                // connected then.
                access.service.watchExpiry(of: caller, tx)
                return caller
            }
            engine.kernel.currentRequest.caller = caller
        } catch {
            if error.category != .notReady { access.service.refusals.note(failed: credential, error, reaction.now) }
            throw error
        }
    }

    /// Ends the work allowance of a request, and resets the current caller.
    mutating func endRequest(_ work: Meter.Mark, _ engine: inout Engine) {
        engine.kernel.meter.endRequest(work)
        engine.kernel.currentRequest.caller = .nobody
    }

    /// Handles the input of NATS clients, if they are authorised.
    mutating func take(
        _ input: SubjectInput, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let (subjects, work) = (directory[Subjects.self], engine.kernel.meter.beginRequest())
        defer { endRequest(work, &engine) }
        do throws(NodeError) {
            switch input {
            case .opened(_, _, let identity):
                try admit(Credential(nil, identity), &engine, reaction)
                try charge(bytes: 0, engine, reaction)
            case .commands(let session, let commands):
                guard let caller = subjects.service.caller(of: session) else { return }
                engine.kernel.currentRequest.caller = caller
                try checkKeptCaller(&engine, reaction)
                try charge(requests: commands.count, bytes: bytes.byteCount, engine, reaction)
            case .pass(let session, _):
                guard let caller = subjects.service.caller(of: session) else { return }
                engine.kernel.currentRequest.caller = caller
                try checkKeptCaller(&engine, reaction)
                try charge(bytes: 0, engine, reaction)
            // These need no check. An adapter's response belongs to a request that was already authorised and charged.
            case .respond, .closed: break
            }
        } catch {
            return engine.withTransaction(directory, &reaction) { subjects.service.refuse(input.session, error, &$0) }
        }
        engine.withTransaction(directory, &reaction) { subjects.service.take(input, bytes, &$0) }
        for error in subjects.service.takeRefusals() { _ = denied(error, engine, reaction) }
    }

    /// Handles a binary message on `/ws`. `Models` checks that the session is a gateway's.
    mutating func take(
        binary message: RawSpan, from session: SessionID, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        guard engine.sessions[session] != nil else { return }
        let models = directory[Models.self]
        engine.withTransaction(directory, &reaction) { models.service.receive(message, from: session, &$0) }
    }

    /// Counts requests of the current caller, and refuses those beyond its limits.
    mutating func charge(
        requests: Int = 1, bytes: Int, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        let isOperator = engine.kernel.currentRequest.caller.isOperator
        guard !isOperator || engine.kernel.settings.tenant != nil else { return }
        // A busy tenant must not keep the cluster's operator from setting its cap.
        if isOperator, case .key? = engine.kernel.currentRequest.caller.identity { return }
        try rates.charge(
            requests: requests, bytes: bytes, to: engine.kernel.currentRequest.caller.rights, now: reaction.now)
        // Charge for parsing the body.
        if !isOperator { engine.kernel.meter.charge(bytes: 4 * bytes) }
    }

    /// Records an error in the audit if it denies the current caller access, and returns it.
    mutating func denied(_ error: NodeError, _ engine: borrowing Engine, _ reaction: borrowing Reaction) -> NodeError {
        guard error.status == 401 || error.status == 403 else { return error }
        access.refusals.note(denied: engine.kernel.currentRequest.caller, error, reaction.now)
        return error
    }

    /// Records in the audit log that the server has refused a credential.
    mutating func noteFailedAuthentication(from host: String, _ reason: String, _ now: Instant) {
        access.refusals.note(failedFrom: host, reason, now)
    }

    /// Changes the trusted keys of one source.
    mutating func trust(
        _ signers: Set<String>, from source: SignerSource, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        engine.withTransaction(directory, &reaction) { access.trust(signers, from: source, &$0) }
    }

    /// Checks all connections again if a credential may have ended or changed.
    mutating func checkConnections(_ engine: inout Engine, _ reaction: inout Reaction) {
        guard access.mustCheckConnections(at: reaction.now) else { return }
        engine.withTransaction(directory, &reaction) { access.checkConnections(&$0) }
        let subjects = directory[Subjects.self]
        engine.withTransaction(directory, &reaction) { tx in
            for session in subjects.service.sessions {
                guard let caller = subjects.service.caller(of: session) else { continue }
                do throws(NodeError) {
                    let current = try access.identifyAgain(caller, tx)
                    try tx.acting(as: current) { subjects.service.check(session, &$0) }
                } catch {
                    subjects.service.refuse(session, error, &tx)
                }
            }
        }
    }
}
