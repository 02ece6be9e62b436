import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit
import Spending
import Work

/// The client's side of a model call: its task, its routes, and its response.
extension Models {
    /// How long a call waits for this node to learn of its task, or for a gateway to connect.
    private static let lagMs: UInt64 = 2_000
    private static let ordinaryResponseBytes = 16 << 10

    mutating func begin(
        _ id: RequestID, _ offer: GatewayFrame.Offer, model: Name, body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.clients.checkOpen()
        if let refusal = openCalls.refusal(bytes: body.byteCount, to: tx.caller.owner) {
            throw .poolIsFull("this node has too many open model calls", refusal)
        }
        let task = tx.call.attachment as? ModelKey.TaskReference
        var offer = offer
        offer.model = model
        if offer.endpoint.isOfResponses || tx.settings.tenant != nil { offer.account = Self.responseAccount(tx) }
        offer.caller =
            "\(tx.settings.tenant ?? "")/\(tx.caller.isAuthenticated ? tx.caller.owner.key : tx.caller.agent ?? "")"
        lastNumber += 1
        calls[id] = ModelCall(
            number: lastNumber, model: model, caller: tx.caller, offer: offer, body: body.array,
            phase: task.map { .identifying($0) } ?? .routing(notBefore: tx.now), since: tx.now,
            agent: tx.caller.agent ?? Name(tx.caller.subject ?? "operator"), payers: Payers(tx.caller))
        openCalls.add(1, bytes: body.byteCount, to: tx.caller.owner)
        counters.calls += 1
        // The call continues in `serveCalls`, once the engine has deferred its response.
        waiting.insert(id)
        arrived.append(id)
    }

    /// Continues waiting calls in the order of their arrival.
    mutating func continueWaiting(_ ids: [RequestID], _ tx: inout Transaction) {
        var blocked: PassingSizes = [:]
        let numbered = ids.map { (id: $0, number: calls[$0]?.number ?? 0) }
        for (id, _) in numbered.sorted(by: { $0.number < $1.number }) {
            guard let phase = calls[id]?.phase else { continue }
            tx.meter.beginUnit()
            do throws(CallError) {
                if case .identifying(let task) = phase { try identify(id, task, &tx) }
                if case .routing(let notBefore)? = calls[id]?.phase, notBefore <= tx.now { try route(id, &tx) }
                if case .attempting(let number) = phase { try admit(number, &blocked, &tx) }
            } catch {
                fail(id, error, &tx)
            }
        }
    }

    // MARK: - Before an attempt

    /// Finds the caller's claim on the task that it names.
    private mutating func identify(_ id: RequestID, _ task: ModelKey.TaskReference, _ tx: inout Transaction)
        throws(CallError)
    {
        guard var call = calls[id] else { return }
        do throws(NodeError) {
            let agent = call.agent
            guard
                let worker = try tx.with(
                    Tasks.self, { try TaskUsage.worker(agent, of: task.id, token: task.token, &$0.registry, $1) })
            else {
                guard tx.now.milliseconds(since: call.since) >= Self.lagMs else { return }
                throw .forbidden(
                    "the API key names the task \(task.id.shown), which \(agent.shown) has not claimed; name a task of "
                        + "this agent, or none")
            }
            (call.agent, call.worker, call.phase, call.since) = (
                worker.agent, worker, .routing(notBefore: tx.now), tx.now
            )
            // A gateway does not pay for the prompts that it runs.
            call.payers = worker.starters + (worker.agent == agent ? call.payers : Payers([worker.agent]))
            call.executions = tx.reading(Workflows.self) { Costs.ancestry(of: worker.execution, $0.executions) }
            calls[id] = call
        } catch {
            // The call keeps waiting while the details of a finished task are read.
            if error != .blobIsSlow { throw CallError(error) }
        }
    }

    /// Refuses a route that a `not` grant of the caller, or of the starter of its work, excludes.
    func checkIsNotDenied(_ route: ModelRoute, requestedAs model: Name, to call: ModelCall, _ tx: inout Transaction)
        throws(NodeError)
    {
        let names = route.model.modelSpellings
        for name in names { try tx.acting(as: call.caller) { try $0.checkIsNotDenied(.use, .model, name) } }
        for grant in call.worker?.modelDenials ?? []
        where ([model] + names).contains(where: { grant.pattern.matches($0.canonical.span.bytes) }) {
            throw .forbidden("the caller who started this work has the grant `\(grant)`, which forbids this")
        }
    }

    /// The prices of a route, and of the other models that the request names. The provider gets those names as they are.
    ///
    /// - Throws: 403 or 400 unless the caller could also call each of those models at that provider.
    func prices(of call: ModelCall, at target: Pool.Target, with others: [Name], _ tx: inout Transaction)
        throws(NodeError) -> CallPrices
    {
        var prices: [Name: Price] = [:]
        for model in others {
            let route = ModelRoute(provider: target.route.provider, model: model)
            try tx.acting(as: call.caller) { try $0.check(.use, .model, model) }
            try checkIsNotDenied(route, requestedAs: model, to: call, &tx)
            let served = pool.candidates(for: model, tx) + pool.candidates(for: Name(route.description), tx)
            guard served.contains(where: { $0.target == Pool.Target(gateway: target.gateway, route: route) }) else {
                throw .invalid(
                    "the request also names the model \(model.shown), which the gateway does not serve at "
                        + "\(route.provider.shown); leave it out, or give it a route in the gateway's file")
            }
            prices[model] = try tx.price(of: route)
        }
        return CallPrices(own: try tx.price(of: target.route), others: prices)
    }

    /// The routes that the call may still try in this round or a later one. `problem` says why others were left out.
    func routes(
        of call: ModelCall, _ allowances: [Allowance], _ tx: inout Transaction
    ) throws(NodeError) -> (usable: [(candidate: Pool.Candidate, price: Price?)], problem: NodeError?) {
        var (usable, problem) = ([(candidate: Pool.Candidate, price: Price?)](), NodeError?.none)
        for candidate in pool.candidates(for: call.model, call: call, tx)
        where !call.excluded.contains(candidate.target) {
            let route = candidate.target.route
            do throws(NodeError) {
                try checkIsNotDenied(route, requestedAs: call.model, to: call, &tx)
            } catch {
                problem = problem ?? error
                continue
            }
            let price = try tx.price(of: route)
            if let refusal = allowances.compactMap({ $0.refusal(of: route.model, at: price) }).first {
                problem = refusal
            } else {
                usable.append((candidate, price))
            }
        }
        return (usable, problem)
    }

    /// Offers the call to its best route, or leaves it waiting for one.
    private mutating func route(_ id: RequestID, _ tx: inout Transaction) throws(CallError) {
        guard let call = calls[id] else { return }
        let candidates: [Pool.Candidate], problem: NodeError?
        do throws(NodeError) {
            let allowances = !call.isCharged ? [] : try tx.allowances(for: call.payers, under: call.executions)
            if let stop = allowances.lazy.compactMap(\.stop).first { throw stop }
            calls[id]?.offer.isBudgeted = !allowances.isEmpty
            let found = try routes(of: call, allowances, &tx)
            (candidates, problem) = (found.usable.map(\.candidate), found.problem)
        } catch {
            throw CallError(error)
        }
        let waitedMs = tx.now.milliseconds(since: call.since)
        if try awaitsDiscovery(id, candidates, &tx) { return }
        guard !candidates.isEmpty else {
            if let problem { throw CallError(problem) }
            if let failure = call.failure { throw failure }
            // A gateway may be about to connect, if it or this node has just started.
            let lacksGateway = call.server.map { pool.provider(at: $0) == nil } ?? pool.gateways.isEmpty
            if lacksGateway, waitedMs < Self.lagMs { return }
            if let server = call.server { throw CallError(missingServer(server, for: call.model)) }
            throw CallError(missingRoute(for: call.model, tx))
        }
        let untried = candidates.filter { !call.tried.contains($0.target) && !$0.isAsleep }
        if call.purpose == .estimate, let best = untried.first { return offer(id, to: best.target, &tx) }
        let hasHealthy = untried.contains(where: \.isHealthy)
        let free = untried.filter { !$0.isFull && ($0.isHealthy || !hasHealthy) }
        if let target = pool.chooseWithoutInterrupting(from: free, for: call, tx) { return offer(id, to: target, &tx) }
        if !untried.isEmpty || candidates.allSatisfy(\.isAsleep) {
            guard waitedMs >= Self.queueMs else { return }
            throw CallError(
                NodeError(
                    .rateLimited, "all providers of \(call.model.shown) stayed busy; retry later", retrySeconds: 5))
        }
        guard call.round < call.retry.attempts else {
            throw call.failure ?? CallError(missingRoute(for: call.model, tx))
        }
        let pauseMs = max(call.retryAfterMs, call.retry.delaysMs.prefix(call.round).last ?? 0)
        update(id) { ($0.round, $0.tried, $0.retryAfterMs) = ($0.round + 1, [], 0) }
        let resumeAt = tx.now.advanced(milliseconds: UInt64(pauseMs))
        update(id) { ($0.phase, $0.since) = (.routing(notBefore: resumeAt), tx.now) }
    }

    /// Whether a call for a name without a route of its own waits for model lists. A local server may have gained the
    /// model, and a wildcard route may lead out of the network.
    private mutating func awaitsDiscovery(_ id: RequestID, _ candidates: [Pool.Candidate], _ tx: inout Transaction)
        throws(CallError) -> Bool
    {
        guard let call = calls[id], call.attempts == 0, call.server == nil, candidates.allSatisfy(\.isWildcard),
            candidates.isEmpty || !pool.hasServed(call.model)
        else { return false }
        let (now, busy) = (tx.now, pool.unpolledProvider(since: call.since))
        if let busy, call.purpose == .response, let route = candidates.first?.target.route,
            pool.isUnlisted(call.model, at: candidates)
        {
            guard now.milliseconds(since: call.since) < Self.queueMs else {
                throw CallError(
                    .unavailable(
                        "no provider lists \(call.model.shown), and \(busy.shown), which may have gained it, stayed too "
                            + "busy to list its models; give the name a route in the gateway's file, or request "
                            + "\(route.description.shown) to use that provider"))
            }
            // The gateways then poll in the first pause between two calls.
            if call.sawBusyServerAt == nil {
                _ = awaitsLists(since: now.advanced(milliseconds: Self.listFreshMs), from: \.discovers, &tx)
            }
            update(id) { $0.sawBusyServerAt = now }
            return true
        }
        // No list from the time when the server was busy counts as new.
        let start = call.sawBusyServerAt?.advanced(milliseconds: Self.listFreshMs) ?? call.since
        let needsWildcardLists = busy != nil || candidates.isEmpty
        return now < start.advanced(milliseconds: Self.listWaitMs)
            && awaitsLists(
                since: start, from: { $0.discovers || needsWildcardLists && $0.models[ModelRoute.wildcard] != nil }, &tx
            )
    }

    private func missingRoute(for model: Name, _ tx: borrowing Transaction) -> NodeError {
        if let gateway = pool.lostGateway(of: model, now: tx.now) {
            return .unavailable(
                "the gateway \(gateway.shown), which serves \(model.shown), is not connected to this node")
        }
        guard !pool.gateways.isEmpty else {
            return .unavailable("no model gateway is connected to this node; start one with `hypha llm`")
        }
        if let route = pool.withheldRoute(for: model) {
            let advice = "give the name a route in the gateway's file, or request \(route.description.shown)"
            guard let provider = pool.undiscoveredProvider else {
                return NodeError(
                    .notFound, "no provider lists \(model.shown); to use a provider anyway, \(advice)", field: "model")
            }
            return .unavailable(
                "no provider lists \(model.shown), and \(provider.shown), which may have it, is down; start that server. "
                    + "To use another provider, \(advice)")
        }
        let note =
            pool.unpolledProvider(since: tx.now).map { ", and gains the new ones of \($0.shown) once that is idle" }
            ?? ""
        return NodeError(
            .notFound, "there is no model \(model.shown); GET /v1/models lists the models\(note)", field: "model")
    }

    // MARK: - The response

    /// Changes a call, and keeps `openCalls` up to date.
    mutating func update(_ id: RequestID, _ change: (inout ModelCall) -> Void) {
        guard let index = calls.index(forKey: id) else { return }
        let before = calls.values[index].byteCount
        change(&calls.values[index])
        openCalls.add(0, bytes: calls.values[index].byteCount - before, to: calls.values[index].caller.owner)
    }

    mutating func beginStream(_ id: RequestID, _ head: GatewayFrame.Head, _ tx: inout Transaction) {
        guard calls[id]?.isStreaming == false else { return }
        update(id) { $0.isStreaming = true }
        tx.clients.beginRelay(id, headers: head.lines)
    }

    mutating func relay(_ bytes: [UInt8], to id: RequestID, _ tx: inout Transaction) {
        if calls[id]?.head?.isStream == true { return tx.clients.relay(id, chunk: bytes) }
        let size = (calls[id]?.response.count ?? 0) + bytes.count
        // The call is paid for, so a response of ordinary size may exceed its caller's share.
        let owner = size <= Self.ordinaryResponseBytes ? .operator : calls[id]?.caller.owner ?? .anonymous
        let hasSpace = openCalls.refusal(of: 0, bytes: bytes.count, to: owner) == nil
        guard size <= Self.maximumResponseBytes, hasSpace else {
            return fail(
                id, CallError(.unavailable("the response is too large for this node's buffers"), status: 502), &tx)
        }
        update(id) { $0.response += bytes }
    }

    /// Completes the response after its last data.
    mutating func finish(_ id: RequestID, _ tx: inout Transaction) {
        guard let call = calls[id], let head = call.head else {
            return fail(id, CallError(.unavailable("the gateway sent no response"), status: 502), &tx)
        }
        if head.isStream {
            tx.clients.endRelay(id, isComplete: true)
        } else if call.isStreaming {
            // Keep-alives of an earlier attempt have begun a stream, so this response can no longer have its status.
            let message =
                "the provider responded with \(head.status): \(String(decoding: call.response.prefix(1_000), as: UTF8.self))"
            return fail(id, CallError(NodeError(.invalidRequest, message)), &tx)
        } else {
            tx.clients.relay(id, status: head.status, headers: head.lines, body: call.response)
        }
        remove(id, &tx)
    }

    /// Ends a call with an error. A stream gets an error event and no last chunk, so that no client takes it as complete.
    mutating func fail(_ id: RequestID, _ failure: CallError, _ tx: inout Transaction) {
        guard let call = calls[id] else { return }
        counters.failed += 1
        if failure.error.code == .budgetExceeded { counters.overBudget += 1 }
        if call.isStreaming {
            if call.head?.contentType.hasPrefix("text/event-stream") ?? true {
                tx.clients.relay(id, chunk: call.endpoint.errorEvent(failure.error))
            }
            tx.clients.endRelay(id, isComplete: false)
        } else {
            var headers = [("Content-Type", "application/json")]
            if call.attempts > 0 { headers.append(("Hypha-Attempts", "\(call.attempts)")) }
            if let seconds = failure.error.retrySeconds { headers.append(("Retry-After", "\(seconds)")) }
            // The SDKs would repeat a call that this node has already retried, or that no budget allows.
            if failure.error.retrySeconds == nil, failure.status != 503 || call.attempts > 0 {
                headers.append(("x-should-retry", "false"))
            }
            let body =
                call.purpose == .estimate
                ? failure.error.encoded()
                : (failure.response ?? call.endpoint.errorBody(failure.error, status: failure.status)).encoded()
            tx.clients.relay(id, status: failure.status, headers: headers, body: body)
        }
        remove(id, &tx)
    }

    /// Forgets a call, and cancels its attempt.
    mutating func remove(_ id: RequestID, _ tx: inout Transaction) {
        guard let call = calls.removeValue(forKey: id) else { return }
        openCalls.add(-1, bytes: -call.byteCount, to: call.caller.owner)
        waiting.remove(id)
        if let number = call.attempt { cancel(number, &tx) }
    }
}

extension GatewayFrame.Head {
    fileprivate var lines: [(name: String, value: String)] {
        [("Content-Type", contentType)] + headers.sorted { $0.key < $1.key }.map { ($0.key.text, $0.value) }
    }
}
