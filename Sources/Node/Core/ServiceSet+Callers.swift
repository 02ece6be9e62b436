import Engine
import Gossip
import JSON
import Kit

/// Authentication, grants and rate limits for every input of a client.
extension ServiceSet {
    // MARK: - Callers

    /// Verifies a claim, makes it the engine's caller, and checks that it may make a request.
    ///
    /// - Parameter bodyBytes: The size to count against the caller's limits; nil if the request was counted before.
    mutating func admit(
        _ claim: Claim, _ request: AnyRequest, bodyBytes: Int?, _ engine: inout Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        guard !request.isPassedOn else { return }
        try identify(claim, &engine, reaction)
        guard !engine.caller.isOperator || engine.cluster.hasKeys, !request.isForEverybody else { return }
        if let bodyBytes { try charge(bytes: bodyBytes, engine, reaction) }
        do throws(NodeError) { try engine.check(request.needs) } catch { throw denied(error, engine, reaction) }
    }

    /// The same for a client that connects.
    mutating func admit(_ claim: Claim, _ engine: inout Engine, _ reaction: borrowing Reaction) throws(NodeError) {
        try identify(claim, &engine, reaction)
        do throws(NodeError) { try engine.checkIsKnown() } catch { throw denied(error, engine, reaction) }
    }

    private mutating func identify(
        _ claim: Claim, _ engine: inout Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        do throws(NodeError) { engine.caller = try access.admit(claim, engine, reaction) } catch {
            if error.status != 503 { access.refusals.note(failed: claim, error, reaction.now) }
            due = nil
            throw error
        }
        // The caller may wait or stay connected beyond the expiry of its credential.
        if access.watchExpiry(of: engine.caller, engine, reaction) { due = nil }
    }

    /// Charges the work of a request to its caller, for whom the engine then stops working.
    mutating func endRequest(_ work: Meter.Mark, _ engine: inout Engine) {
        let steps = engine.meter.endRequest(work)
        if !engine.caller.isOperator { access.rates.charge(steps: steps, to: engine.caller.rights) }
        engine.caller = .nobody
    }

    /// Takes the input of clients of NATS, if they may do anything here.
    mutating func take(
        _ input: SubjectInput, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let work = engine.meter.beginRequest()
        defer {
            endRequest(work, &engine)
            due = nil
        }
        do throws(NodeError) {
            switch input {
            case .opened(_, _, let credential):
                try admit(Claim(nil, credential), &engine, reaction)
                try charge(bytes: 0, engine, reaction)
            case .commands(let session, let commands):
                guard let credential = subjects.caller(of: session)?.credential else { return }
                try admit(Claim(nil, credential), &engine, reaction)
                try charge(requests: commands.count, bytes: bytes.byteCount, engine, reaction)
            case .pass(let session, _):
                guard let credential = subjects.caller(of: session)?.credential else { return }
                try admit(Claim(nil, credential), &engine, reaction)
                try charge(bytes: 0, engine, reaction)
            // An adapter's response belongs to a request that was checked and charged.
            case .respond, .closed: break
            }
        } catch {
            return subjects.refuse(input.session, error, &reaction)
        }
        subjects.take(input, bytes, &engine, &reaction)
        for error in subjects.takeRefusals() { _ = denied(error, engine, reaction) }
    }

    /// Counts requests of the engine's caller, and refuses them beyond its limits.
    mutating func charge(
        requests: Int = 1, bytes: Int, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        guard !engine.caller.isOperator else { return }
        try access.rates.charge(requests: requests, bytes: bytes, to: engine.caller.rights, now: reaction.now)
        // For parsing the body.
        engine.meter.charge(bytes: 4 * bytes)
    }

    /// Notes an error for the audit if it denies the engine's caller something, and returns it.
    mutating func denied(_ error: NodeError, _ engine: borrowing Engine, _ reaction: borrowing Reaction) -> NodeError {
        guard error.status == 401 || error.status == 403 else { return error }
        access.refusals.note(denied: engine.caller, error, reaction.now)
        due = nil
        return error
    }

    /// Notes for the audit that the shell has refused a credential.
    mutating func noteFailedAuthentication(from host: String, _ reason: String, _ now: Instant) {
        access.refusals.note(failedFrom: host, reason, now)
        due = nil
    }

    /// Changes the trusted keys of one source.
    mutating func trust(
        _ signers: Set<String>, from source: SignerSource, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        access.trust(signers, from: source, &engine, reaction)
        due = nil
    }

    /// Checks all connections again if a credential may have ended or changed.
    mutating func checkConnections(_ engine: inout Engine, _ reaction: inout Reaction) {
        guard access.checkConnections(&engine, &reaction) else { return }
        due = nil
        defer { engine.caller = .nobody }
        for session in subjects.sessions {
            guard let caller = subjects.caller(of: session) else { continue }
            do throws(NodeError) {
                engine.caller = try access.identifyAgain(caller, engine, reaction)
                subjects.check(session, &engine, &reaction)
            } catch {
                subjects.refuse(session, error, &reaction)
            }
        }
    }

}
