import CRDT
import Gossip
import JSON

/// Access control. For every kind of request, events and documents pass these checks on their way into or out of the
/// log.
extension Engine {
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
    private func check(_ verb: Grant.Verb, _ kind: Grant.Kind, all pattern: AddressPattern) throws(NodeError) {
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

    private func check(_ need: Need) throws(NodeError) {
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

    /// Changes the rights of a session. Returns false if the session has to end instead: a queue group selects the
    /// events for a consumer when it joins, so a consumer must reconnect if its grants change.
    package mutating func change(_ session: SessionID, to caller: Caller, _ reaction: inout Reaction) -> Bool {
        let isConsumer = presence.mine[session]?.groups.isEmpty == false
        guard !isConsumer || sessions[session]?.caller.grants == caller.grants else {
            end(session, code: 1_012, "your grants have changed; connect again", &reaction)
            return false
        }
        sessions.setCaller(session, caller, into: &reaction.effects)
        return true
    }

    // MARK: - Events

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

    /// Calls `body` with the JSON of the event at a position. This is the only way for a service to read an event.
    ///
    /// Returns nil if the log no longer holds the event, or if the reader's grants hide it. The meter is charged for
    /// scanning the bytes; parse them with `meter.parse`.
    @discardableResult
    func readEvent<Result>(at position: Int, for reader: Caller, _ body: (RawSpan) -> Result?) -> Result? {
        meter.charge(steps: 1)
        guard holds(position) else { return nil }
        return readEvent(at: position) { json in
            meter.charge(steps: 4, bytes: 2 * json.byteCount)
            if let grants = reader.grants {
                guard let view = EventView(json), mayRead(view, json, with: grants, as: reader.ownNames) else {
                    return nil
                }
            }
            return body(json)
        }
    }

    /// Whether the event at a position is held and a reader may see it.
    func isReadable(_ position: Int, for reader: Caller) -> Bool {
        reader.isOperator ? holds(position) : readEvent(at: position, for: reader) { _ in true } ?? false
    }

    /// Whether a reader may see an event.
    func mayRead(_ event: EventView, _ json: RawSpan, for reader: Caller) -> Bool {
        reader.grants.map { mayRead(event, json, with: $0, as: reader.ownNames) } ?? true
    }

    /// Whether the grants allow reading an event. Always false for chat messages, which the chat service checks.
    func mayRead(_ event: EventView, _ json: RawSpan, with grants: Grants, as names: @autoclosure () -> [Name] = [])
        -> Bool
    {
        let address = json.extracting(event.address)
        switch event.kind {
        case .semp: return grants.allows(.read, .scope, address)
        case .bus:
            guard grants.allows(.read, .topic, address) else { return false }
            if event.isDeadLetter(json), !mayRead(contentOfDeadLetter: json, with: grants) { return false }
            if event.isChatReview(json), !grants.allowsActing(asAnyOf: ChatReview.reviewers(of: json)) { return false }
            if let readers = event.readersOnMixedTopic(json), !isAmong(readers, grants, as: names()) { return false }
            guard let report = declarations.report(on: address) else { return true }
            return report.allows(.read, event, json, with: grants) || takesPart(in: event, json, report, with: grants)
        case .message:
            // A broadcast is delivered to every agent's mailbox, so any caller who can act as an agent may read it.
            if address.isEqual(to: Self.broadcastName) {
                if grants.allowsSome(.act, .agent) { return true }
                if grants.allows(.read, .agent, address) { return true }
            }
            return grants.allows(.act, .agent, address)
                || grants.allows(.act, .agent, json.extracting(event.agent))
                || grants.allows(.read, .cluster, Self.audit.span.bytes)
        case .chat: return false
        }
    }

    /// The grant to read the audit log also covers all direct messages.
    private static let audit = Array("audit".utf8)
    private static let broadcastName = Array("broadcast".utf8)

    /// Refuses a filter that can match an address that the caller may not read. Some events need another check on
    /// delivery (`EnclosedEvent`, `ChatReview`, `EventReaders`).
    func checkMayRead(all filter: Filter) throws(NodeError) {
        let (kind, pattern) = (filter.kind == .semp ? Grant.Kind.scope : .topic, filter.address ?? .everything)
        try check(.read, kind, all: pattern)
        guard filter.kind == .bus else { return }
        for report in declarations.reports where pattern.overlaps(report.topics) {
            try check(.read, report.kind, all: report.names(on: pattern))
        }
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
