import CRDT
import Gossip
import JSON

/// Access control. For every kind of request, events and documents pass these checks on their way into or out of the log.
extension Kernel {
    /// Whether a caller that was verified earlier is still valid. A node that may lack tokens or revocations verifies each
    /// request.
    package func isCurrent(_ verified: VerifiedCaller, in generation: VerifiedCaller.Generation, now: Instant) -> Bool {
        verified.isCurrent(in: generation, nowMs: cluster.nowMs(now)) && trustsKeptCallers
    }

    /// False while this node may not know of a revocation, so that credentials have to be checked again.
    @inline(__always) package var trustsKeptCallers: Bool { !isIn(.joining) && !mayLackRevocations }

    /// Whether the current caller has a grant for a name.
    func may(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: String) -> Bool {
        currentRequest.caller.may(verb, kind, Name(name))
    }

    /// Throws unless the current caller has a grant for a name.
    package func check(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: String) throws(NodeError) {
        guard !may(verb, kind, name) else { return }
        throw lacking("\(verb) \(kind) \(name.shown)")
    }

    /// Throws unless the current caller has a grant for all names that a pattern matches.
    func check(_ verb: Grant.Verb, _ kind: Grant.Kind, all pattern: AddressPattern) throws(NodeError) {
        guard let grants = currentRequest.caller.grants, !grants.allows(verb, kind, all: pattern) else { return }
        throw lacking("\(verb) \(kind) \(String(decoding: pattern.text, as: UTF8.self))")
    }

    /// Refuses an indirect effect if a `not` grant of the caller matches its target. No positive grant is required.
    ///
    /// - Parameter name: Nil if the effect reaches all resources of the kind.
    func checkIsNotDenied(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: String?) throws(NodeError) {
        for grant in currentRequest.caller.grants?.all ?? []
        where grant.isDenial && grant.verb == verb && grant.kind == kind {
            if let name, !grant.pattern.matches(JSONText.canonical(name).span.bytes) { continue }
            throw NodeError(
                .forbidden,
                "\(currentRequest.caller.rights.subject.shown) has the grant `\(grant)`, which forbids this")
        }
    }

    /// Refuses a caller who has no grants.
    package func checkIsKnown() throws(NodeError) {
        guard currentRequest.caller.grants?.all.isEmpty ?? false else { return }
        guard !currentRequest.caller.isAuthenticated else {
            throw .forbidden("\(currentRequest.caller.rights.subject.shown) has no grants")
                .because(.grantMissing, advice: "an operator can add some with `hypha role set`")
        }
        throw NodeError(.unauthenticated, "this node requires authentication\(scopeOfAuthentication)").because(
            .tokenMissing,
            advice: "send a token as Authorization: Bearer (`hypha token create` creates one), or save it with `hypha "
                + "login URL`"
                + (cluster.hasKeys ? ". On a node's machine, `hypha login URL --data DIR` needs no token" : ""))
    }

    /// Explains a refusal by a node that serves local clients without a token.
    private var scopeOfAuthentication: String {
        settings.anonymous == .none ? "" : " from other machines and through proxies"
    }

    /// Refuses a request that the caller has no grant for.
    package func check(_ needs: [Need]) throws(NodeError) {
        try checkIsKnown()
        for need in needs { try check(need) }
    }

    func check(_ need: Need) throws(NodeError) {
        // Managing a cluster that has keys requires a credential.
        if !currentRequest.caller.isAuthenticated, need.isManagement, cluster.hasKeys { throw .needsKey }
        guard let grants = currentRequest.caller.grants else { return }
        if let pattern = need.pattern {
            try check(need.verb, need.kind, all: pattern)
        } else if let name = need.name {
            try check(need.verb, need.kind, name.text)
        } else if !grants.allowsSome(need.verb, need.kind) {
            throw lacking("\(need.verb) \(need.kind)")
        }
    }

    func lacking(_ grant: String) -> NodeError {
        let name = currentRequest.caller.rights.subject
        guard currentRequest.caller.isAuthenticated else {
            return NodeError(.unauthenticated, "this request needs the grant `\(grant)`, and has no credential")
                .because(
                    .tokenMissing, advice: "send a token as Authorization: Bearer (`hypha token create` creates one)")
        }
        return .lacking(grant, by: name.shown)
    }

    /// Refuses an event or message that the caller may not send.
    @inline(__always) func checkMayWrite<Draft: EventDraft>(_ draft: Draft, _ bytes: RawSpan) throws(NodeError) {
        guard !currentRequest.caller.isOperator else { return }
        try draft.withNames(bytes) { (address, agent) throws(NodeError) in
            try checkMayWrite(Draft.kind.grantKind, address, as: agent)
        }
    }

    private func checkMayWrite(_ kind: Grant.Kind, _ name: RawSpan, as agent: RawSpan) throws(NodeError) {
        guard let grants = currentRequest.caller.grants else { return }
        func show(_ text: RawSpan) -> String { (JSONText.text(canonical: text) ?? "").shown }
        if kind == .topic { try checkMayWrite(reportsOn: name) }
        if kind == .topic || kind == .scope, grants.allows(.relay, kind, name) {
            try checkIsNotDenied(.write, kind, JSONText.text(canonical: name))
            return try checkIsNotDenied(.act, .agent, JSONText.text(canonical: agent))
        }
        guard grants.allows(.write, kind, name) else { throw lacking("write \(kind) \(show(name))") }
        if grants.allows(.act, .agent, agent) { return }
        guard let own = currentRequest.caller.agent, agent.isEqual(to: own.canonical) else {
            throw lacking("act agent \(show(agent))")
        }
    }

    /// Refuses a topic on which the caller may not publish.
    func checkMayPublish(on topic: String) throws(NodeError) {
        guard !declarations.isReserved(JSONText.canonical(topic).span.bytes) else {
            throw .invalid("topic \(topic.shown): only nodes may publish on system topics; choose another topic")
        }
        try check(.write, .topic, topic)
        try checkMayWrite(reportsOn: JSONText.canonical(topic).span.bytes)
    }

    /// Whether a caller may publish at every address of a filter at which any client may.
    func mayPublish(all filter: Filter, _ caller: Caller) -> Bool {
        guard let grants = caller.grants else { return true }
        let (kind, pattern) = (filter.kind == .semp ? Grant.Kind.scope : .topic, filter.address ?? .everything)
        let isDenied = grants.all.contains {
            $0.isDenial && $0.verb == .write && $0.kind == kind && $0.pattern.overlaps(pattern)
        }
        let isGranted = [Grant.Verb.write, .relay].contains { grants.allows($0, kind, allUnreserved: pattern) }
        guard !isDenied, isGranted else { return false }
        return kind == .scope
            || declarations.reports.allSatisfy {
                !$0.isOpen || !pattern.overlaps($0.topics)
                    || grants.allows(.write, $0.kind, all: .everything)
                        && grants.allows(.manage, $0.kind, all: .everything)
            }
    }

    /// If the topic reports on resources (`Report`), requires the grants to write and manage all resources of that kind.
    private func checkMayWrite(reportsOn topic: RawSpan) throws(NodeError) {
        guard let report = declarations.report(on: topic) else { return }
        try check(.write, report.kind, all: .everything)
        try check(.manage, report.kind, all: .everything)
    }
}

extension NodeError {
    package static func lacking(_ grant: String, by caller: String) -> NodeError {
        .forbidden("\(caller) lacks the grant `\(grant)`").because(
            .grantMissing,
            advice: "an operator can issue a token that has it with `hypha token create --can`, and an agent of `hypha "
                + "run` declares it with `# hypha: can=GRANT` in its file")
    }

    fileprivate static var needsKey: NodeError {
        NodeError(
            .unauthenticated,
            "only the operator may do this, and the request has no token; run `hypha` with --data DIR on a node's "
                + "machine, or send the output of `hypha key show --token` as Authorization: Bearer")
    }
}
