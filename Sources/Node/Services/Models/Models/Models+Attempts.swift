import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit
import Spending
import Work

/// The provider's side of a model call: admission, the gateway's frames, and accounting.
extension Models {
    /// How long a call waits for peers to transfer shares of a budget.
    private static let transferMs: UInt64 = 2_000
    /// The output that each choice of a stream is assumed to gain after its gateway's last report.
    private static let unseenTokensPerSecond = 300

    mutating func offer(_ id: RequestID, to target: Pool.Target, _ tx: inout Transaction) {
        guard let call = calls[id] else { return }
        lastNumber += 1
        let (number, now) = (lastNumber, tx.now)
        let retry = pool.gateways[target.gateway]?.announcement.retry ?? call.retry
        attempts[number] = Attempt(
            call: id, target: target, agent: call.agent, payers: call.payers, worker: call.worker, since: now)
        update(id) { ($0.phase, $0.retry, $0.attempts) = (.attempting(number), retry, $0.attempts + 1) }
        waiting.remove(id)
        setCounted(number, true)
        var offer = call.offer
        (offer.route, offer.bodyBytes) = (target.route, call.body.count)
        send(.offer(offer), number, to: target.gateway, &tx)
        guard offer.lookup == nil else {
            attempts[number]?.phase = .lookingUp
            return
        }
        pool.gateways[target.gateway]?.uploads.append((number, call.body[...]))
        upload(to: target.gateway, &tx)
    }

    private mutating func setCounted(_ number: UInt64, _ isCounted: Bool) {
        guard let attempt = attempts[number], attempt.isCounted != isCounted else { return }
        attempts[number]?.isCounted = isCounted
        pool.count(number, at: attempt.target, change: isCounted ? 1 : -1)
        if !isCounted { isDirty = true }
    }

    mutating func handle(_ frame: GatewayFrame, of number: UInt64, _ tx: inout Transaction) {
        if case .end(let ending) = frame {
            if let attempt = attempts[number], let call = attempt.call.flatMap({ calls[$0] }) {
                pool.learn(from: call, at: attempt.target, ending.failure, now: tx.now)
            }
            return end(number, ending, &tx)
        }
        if case .progress(let usage) = frame {
            attempts[number]?.progress = (usage, tx.now)
            return
        }
        if case .extend(let tokens) = frame, let attempt = attempts[number], case .running = attempt.phase {
            do throws(NodeError) { try tx.atomically { try extend(number, by: tokens, &$0) } } catch {
                // Even an attempt that would run on without its client has to stop.
                send(.cancel, number, to: attempt.target.gateway, &tx)
                if let id = attempt.call { fail(id, CallError(error), &tx) }
            }
            return
        }
        guard let attempt = attempts[number], let id = attempt.call else { return }
        switch (frame, attempt.phase) {
        case (.estimate(let estimate), .offered) where calls[id]?.purpose == .estimate:
            respond(to: id, with: estimate, at: attempt.target, &tx)
        case (.estimate(let estimate), .offered):
            attempts[number]?.receipt = estimate.receipt
            attempts[number]?.phase = .admitting(estimate, shortSince: nil)
            // Calls that are already waiting come first.
            guard waiting.isEmpty else {
                waiting.insert(id)
                return isDirty = true
            }
            var blocked: PassingSizes = [:]
            do throws(CallError) { try admit(number, &blocked, &tx) } catch { fail(id, error, &tx) }
        case (.keepAlive(let headers), .running):
            guard calls[id]?.head?.isStream ?? true else { return }
            var head = GatewayFrame.Head.eventStream
            head.headers = headers
            beginStream(id, head, &tx)
            tx.clients.relay(id, chunk: Array(": keep-alive\n\n".utf8))
        case (.head(let head), .running), (.head(let head), .lookingUp):
            update(id) { ($0.head, $0.response) = (head, []) }
            guard head.isStream else { return }
            update(id) { ($0.phase, $0.body) = (.responding(number), []) }
            beginStream(id, head, &tx)
        case (.data(let bytes), .running), (.data(let bytes), .lookingUp): relay(bytes, to: id, &tx)
        default: break
        }
    }

    // MARK: - Admission

    /// If a call waits for a budget, so do later ones of the same agent and task, unless they have fewer tokens than this.
    /// Calls without a length limit reserve far more, so they queue apart.
    typealias PassingSizes = [[Name]: Int]

    /// Starts an attempt if its limits and budgets allow it, and otherwise leaves its call waiting.
    mutating func admit(_ number: UInt64, _ blocked: inout PassingSizes, _ tx: inout Transaction) throws(CallError) {
        guard let id = attempts[number]?.call, case .admitting? = attempts[number]?.phase else { return }
        do throws(NodeError) {
            var isStarted = try hasPermit(number, id, &tx)
            if isStarted { isStarted = try reserveAndStart(number, id, &blocked, &tx) }
            setCounted(number, isStarted)
            if isStarted { waiting.remove(id) } else { waiting.insert(id) }
        } catch {
            throw CallError(error)
        }
    }

    private func limitKeys(of call: ModelCall, _ route: ModelRoute, others: [Name], _ tx: borrowing Transaction)
        -> [Name]
    {
        let models = ([call.model] + ([route.model] + others).flatMap(\.modelSpellings)).map { LimitScope(.model, $0) }
        let scopes = [LimitScope(.cluster, ""), LimitScope(.provider, route.provider)] + models
        return call.endpoint.isCount
            ? [] : Limits.applying(to: scopes + call.payers.names.map { LimitScope(.agent, $0) }, tx)
    }

    private mutating func hasPermit(_ number: UInt64, _ id: RequestID, _ tx: inout Transaction) throws(NodeError)
        -> Bool
    {
        guard let attempt = attempts[number], let call = calls[id], case .admitting(let estimate, _) = attempt.phase
        else {
            return false
        }
        guard let permit = attempt.permit else {
            let keys = limitKeys(of: call, attempt.target.route, others: estimate.otherModels, tx)
            guard !keys.isEmpty else { return true }
            // With the margin, a rate limit would refuse requests of a fraction of its size.
            var counted = estimate
            (counted.marginTokens, counted.otherTokens) = (0, TokenUsage())
            attempts[number]?.permit = try limits.request(keys, for: counted, &tx)
            return false
        }
        switch limits.decision(on: permit) {
        case .granted: return true
        case .waiting where tx.now.milliseconds(since: attempt.since) < Self.queueMs: return false
        case .waiting:
            counters.overLimit += 1
            throw NodeError(
                .rateLimited,
                "the call waited too long under a limit on concurrency or tokens; see GET /api/model-limits",
                retrySeconds: 5)
        case .refused(let error):
            counters.overLimit += 1
            // Another route may be under other limits.
            cancel(number, &tx)
            fallBack(id, from: attempt.target, CallError(error), isFinal: true, tx)
            return false
        }
    }

    private mutating func reserveAndStart(
        _ number: UInt64, _ id: RequestID, _ blocked: inout PassingSizes, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        guard let attempt = attempts[number], let call = calls[id],
            case .admitting(let estimate, let shortSince) = attempt.phase
        else { return false }
        let payer = call.payers.names + [call.worker?.task ?? "", estimate.needsCap ? "open" : ""]
        let size = estimate.tokens(length: estimate.outputTokens).total
        guard size < blocked[payer] ?? .max else { return false }
        let allowances =
            !call.isCharged ? [] : try tx.allowances(for: call.payers, under: call.executions)
        var (allowed, cap) = (estimate, Int?.none)
        if estimate.needsCap, case .granted(let tokens)? = attempt.permit.map(limits.decision) {
            allowed.outputTokens = (tokens - estimate.inputTokens) / estimate.choices
        }
        let prices = try prices(of: call, at: attempt.target, with: estimate.otherModels, &tx)
        attempts[number]?.prices = prices
        if !allowances.isEmpty {
            let (usable, problem) = try routes(of: call, allowances, &tx)
            if let problem, !usable.contains(where: { $0.candidate.target == attempt.target }) { throw problem }
            for model in estimate.otherModels {
                let refusals = allowances.compactMap { $0.refusal(of: model, at: prices.others[model]) }
                if let refusal = refusals.first { throw refusal }
            }
            let (ceiling, queuedMs) = (prices.highest?.ceiling, attempt.queuedMs ?? tx.nowMs)
            attempts[number]?.queuedMs = queuedMs
            func reserve(_ urgency: Spending.Urgency) throws(NodeError) -> Spending.Verdict {
                try tx.atomically { tx in
                    let verdict = try tx.with(Spending.self) {
                        try $0.reserve(allowed, at: ceiling, from: allowances, urgency, &$1)
                    }
                    if case .reserved(let reservation, _) = verdict { try record(reservation, of: number, &tx) }
                    return verdict
                }
            }
            let isOverdue = tx.now.milliseconds(since: attempt.since) >= Self.queueMs
            let urgency: Spending.Urgency =
                isOverdue ? .overdue(sinceMs: queuedMs, waiting: waiting.count) : .waiting(sinceMs: queuedMs)
            switch try reserve(urgency) {
            case .reserved(_, let needed): cap = needed
            case .refused(let error): throw error
            case .awaitingPeers where tx.now.milliseconds(since: shortSince ?? tx.now) < Self.transferMs:
                attempts[number]?.phase = .admitting(estimate, shortSince: shortSince ?? tx.now)
                blocked[payer] = 0
                return false
            case .awaitingRefunds(_, let shortfall) where !isOverdue:
                attempts[number]?.phase = .admitting(estimate, shortSince: nil)
                // Much smaller calls may pass, until those that have passed are all that this call waits for.
                let passed = attempts.compactMap { $0.key > number ? $0.value.reservation : nil }
                blocked[payer] = shortfall.isCovered(by: passed) ? 0 : size / 4
                return false
            case .awaitingPeers(let error), .awaitingRefunds(let error, _):
                guard case .reserved(_, let needed) = try reserve(.immediate(waiting: waiting.count)) else {
                    throw error
                }
                cap = needed
            }
        }
        attempts[number]?.phase = .running(estimate)
        if allowed.outputTokens < estimate.outputTokens { cap = cap ?? allowed.outputTokens }
        // A reservation must survive a crash of this node before the provider can bill it.
        send(.start(outputTokens: cap), number, to: attempt.target.gateway, waitsForDisk: !allowances.isEmpty, &tx)
        return true
    }

    /// Reserves more for a stream that has outgrown the model's assumed maximum.
    private mutating func extend(_ number: UInt64, by tokens: TokenUsage, _ tx: inout Transaction) throws(NodeError) {
        guard let reservation = attempts[number]?.reservation else { return }
        let extended = try tx.with(Spending.self) { try $0.extend(reservation, by: tokens, &$1) }
        guard let extended else {
            throw NodeError(
                .budgetExceeded,
                "the response has exceeded its \(reservation.tokens.total) reserved tokens, and its budget cannot pay "
                    + "for more; set a length limit, or raise the budget")
        }
        try record(extended, of: number, &tx)
    }

    // MARK: - Ending

    /// Detaches an attempt from its call and stops it. A running one is counted when the gateway reports its end.
    mutating func cancel(_ number: UInt64, _ tx: inout Transaction) {
        guard let attempt = attempts[number] else { return }
        attempts[number]?.call = nil
        if runsToItsEnd(attempt, tx) { return }
        send(.cancel, number, to: attempt.target.gateway, &tx)
        if case .running = attempt.phase { return }
        end(number, GatewayFrame.Ending(), &tx)
    }

    /// Closing the provider's connection might not stop the billing, and the budgets would never learn the amount.
    private func runsToItsEnd(_ attempt: Attempt, _ tx: borrowing Transaction) -> Bool {
        guard case .running(let estimate) = attempt.phase, estimate.outlivesConnection,
            attempt.reservation?.isStopped(tx) == false
        else { return false }
        return attempts.count <= Self.maximumCalls
    }

    /// Ends an attempt without its gateway. If the provider was called, it may have billed anything, so the charge stays
    /// open for a late report, unless a stream `isStopped` by now.
    mutating func giveUp(_ number: UInt64, _ reason: String, isStopped: Bool = false, _ tx: inout Transaction) {
        var ending = GatewayFrame.Ending()
        ending.failure = AttemptFailure(.transient, reason, status: 503)
        if case .running(let estimate)? = attempts[number]?.phase {
            (ending.usage, ending.isEstimated) = (
                TokenUsage(promptTokens: estimate.typicalInputTokens, completionTokens: 0), true
            )
            if isStopped, let (seen, at) = attempts[number]?.progress, let reserved = attempts[number]?.reservation {
                let unseen = Int(tx.now.milliseconds(since: at)) * Self.unseenTokensPerSecond / 1_000 * estimate.choices
                let length = min(seen.completionTokens + unseen, reserved.tokens.completionTokens)
                ending.bound = TokenUsage(promptTokens: seen.promptTokens, completionTokens: length)
                // The prompt may have been written to the provider's cache.
                attempts[number]?.prices = CallPrices(own: reserved.price)
            }
        }
        end(number, ending, awaitsReport: ending.isEstimated && ending.bound == nil, &tx)
    }

    /// Moves a call away from a gateway that is asleep, if it has no first token and another gateway can take it.
    mutating func moveOn(from number: UInt64, _ tx: inout Transaction) {
        guard let attempt = attempts[number], let id = attempt.call, let call = calls[id],
            call.phase == .attempting(number),
            pool.candidates(for: call.model, call: call, tx).contains(where: {
                !$0.isAsleep && !call.excluded.contains($0.target)
            })
        else { return }
        if !runsToItsEnd(attempt, tx) { send(.cancel, number, to: attempt.target.gateway, &tx) }
        giveUp(number, "its gateway does not respond", &tx)
    }

    private mutating func end(
        _ number: UInt64, _ ending: GatewayFrame.Ending, awaitsReport: Bool = false, _ tx: inout Transaction
    ) {
        setCounted(number, false)
        guard let attempt = attempts.removeValue(forKey: number) else { return }
        isDirty = true
        if let id = attempt.call {
            switch ending.failure {
            case nil: finish(id, &tx)
            case let failure? where failure.kind == .busy:
                // Until the next status arrives, the provider counts as full.
                if let status = pool.gateways[attempt.target.gateway]?.providers[attempt.target.route.provider] {
                    pool.gateways[attempt.target.gateway]?.providers[attempt.target.route.provider]?.otherCalls =
                        status.concurrency ?? 0
                }
                let now = tx.now
                update(id) { $0.phase = .routing(notBefore: now) }
                waiting.insert(id)
            case let failure? where failure.kind == .invalid || calls[id]?.phase == .responding(number):
                fail(id, CallError(failure, of: attempt.target.route), &tx)
            case let failure?:
                update(id) { $0.retryAfterMs = max($0.retryAfterMs, failure.retryAfterMs ?? 0) }
                fallBack(
                    id, from: attempt.target, CallError(failure, of: attempt.target.route),
                    isFinal: failure.kind != .transient, tx)
            }
        }
        do throws(NodeError) {
            try tx.atomically { try account(for: attempt, ending, awaitsReport: awaitsReport, &$0) }
        } catch {
            tx.report(error, while: "counting a model call of \(attempt.agent.shown)")
        }
    }

    /// Returns a call to routing. With `isFinal`, later rounds skip the route too.
    private mutating func fallBack(
        _ id: RequestID, from target: Pool.Target, _ failure: CallError, isFinal: Bool, _ tx: borrowing Transaction
    ) {
        let now = tx.now
        counters.fallbacks += 1
        update(id) { call in
            if isFinal { call.excluded.insert(target) } else { call.tried.insert(target) }
            if failure.outranks(call.failure) { call.failure = failure }
            (call.phase, call.since, call.head, call.response) = (.routing(notBefore: now), now, nil, [])
        }
        waiting.insert(id)
        isDirty = true
    }

    /// Releases an attempt's permit, settles its reservation, and counts its usage. Budgets and costs get the same
    /// amount. Under a budget, an estimate is the most that the provider may have billed.
    private mutating func account(
        for attempt: Attempt, _ ending: GatewayFrame.Ending, awaitsReport: Bool, _ tx: inout Transaction
    ) throws {
        var (usage, isSent) = (TokenUsage?.none, false)
        if case .running = attempt.phase { (usage, isSent) = (ending.usage, ending.failure?.kind != .busy) }
        var price = attempt.prices.highest
        if usage != nil, ending.isEstimated, let reservation = attempt.reservation {
            (usage, price) = ending.bound.map { ($0, price) } ?? (reservation.tokens, reservation.price)
        }
        let model = attempt.target.route.model
        var parts = usage.map { [CallPart(model: model, tokens: $0, price: price)] } ?? []
        if let usage, !ending.isEstimated { parts = attempt.prices.parts(of: usage, by: model, ending.otherUsage) }
        let staysOpen = awaitsReport && attempt.charge != nil && attempt.receipt != nil
        if let id = attempt.charge {
            ownCharges.remove(id)
            charges.recheck(id)
        }
        // Each step runs even if an earlier one fails, because each also releases memory.
        let settling = Result {
            guard let reservation = attempt.reservation else { return }
            try tx.with(Spending.self) { try $0.settle(reservation, used: parts, &$1) }
            if !staysOpen, let name = attempt.charge.map(DocumentKind.modelCharge.name), tx.documents.exists(name) {
                try tx.put(name, [.remove])
            }
        }
        if let permit = attempt.permit { try limits.release(permit, tokens: isSent ? usage?.total ?? 0 : nil, &tx) }
        for part in staysOpen ? [] : parts {
            try tx.with(Tasks.self) {
                try TaskUsage.count(
                    part.usage, by: attempt.agent, payers: attempt.payers, for: attempt.worker,
                    isEstimated: ending.isEstimated, &$0.registry, &$1)
            }
        }
        try settling.get()
    }
}
