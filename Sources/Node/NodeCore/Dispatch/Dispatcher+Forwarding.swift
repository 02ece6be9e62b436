import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Requests that a coordinator decides (`Coordination`).
extension Dispatcher {
    // MARK: - At the receiving node

    /// Keeps a request until its coordinator has decided it, or until the proposal in `decided` is confirmed.
    mutating func forward(
        _ job: Job, _ body: RawSpan, to coordinator: Coordinator, decided: Decision? = nil, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        // Check the memory limit for documents before forwarding. Some requests are exempt from it, and only the node
        // that received the request knows which.
        if !coordinator.freesMemory { try engine.quotas.checkCapacity(engine.learning, engine.kernel) }
        let attachment = coordinator.attachment?.encoded() ?? []
        guard attachment.count <= ForwardFrame.maximumBodyBytes else {
            throw NodeError(
                .tooLarge, "the data for \(coordinator.subject) is too large to forward to its coordinator")
        }
        let inputBytes = 12 * Meter.steps(toParse: body)
        if let refusal = forwarded.pool.refusal(of: job, bytes: body.byteCount + inputBytes + attachment.count) {
            counters.forwardsRefused += 1
            throw .poolIsFull("too many requests are waiting for their coordinators", refusal)
        }
        counters.forwards += 1
        let number = forwarded.newNumber(random: engine.kernel.rng.next())
        forwarded[number] = ForwardedRequests.Entry(
            job: job, body: body.array, attachment: attachment, coordinator: coordinator,
            read: coordinator.after ?? engine.kernel.cluster.log.vector,
            deadline: reaction.now.advanced(milliseconds: engine.kernel.settings.ackTimeoutMs),
            answer: decided.map { ($0, engine.kernel.lastOwnEntry) }, nextAttempt: reaction.now, inputBytes: inputBytes)
        if decided == nil { attempt(number, &engine, &reaction) } else { decidedAt = reaction.now }
    }

    /// Sends a request to its coordinator, or decides it if that is this node and it is ready.
    private mutating func attempt(_ number: UInt64, _ engine: inout Engine, _ reaction: inout Reaction) {
        guard var entry = forwarded[number] else { return }
        entry.noteAttempt(at: reaction.now)
        defer { forwarded[number] = entry }
        guard entry.coordinator.node == engine.kernel.replica else {
            if entry.unanswered > 0, let until = entry.awaitedUntil, reaction.now < until { return }
            let (key, parameters) =
                switch entry.job.source {
                case .route(let endpoint, let parameters): (endpoint.key, parameters)
                case .command(let command): (command.key, RequestParameters())
                }
            let request = ForwardFrame.Forwarded(
                key: key, parameters: parameters, caller: engine.kernel.currentRequest.caller, body: entry.body,
                attachment: entry.attachment, read: entry.read)
            if send(.request(number, request), to: entry.coordinator.node, &engine, &reaction) {
                entry.unanswered += 1
                entry.awaitedUntil = reaction.now.advanced(milliseconds: engine.kernel.settings.ackTimeoutMs / 5)
            }
            return
        }
        guard engine.kernel.allows(.coordinate), !entry.coordinator.awaitsLease(&engine, &reaction) else { return }
        guard let decision = decide(entry.job, entry.body, as: entry.coordinator, &engine, &reaction) else { return }
        entry.answer = (decision, engine.kernel.lastOwnEntry)
        decidedAt = reaction.now
    }

    /// Runs the handler on this node, which is the coordinator. An error also becomes a decision. Returns nil if the
    /// handler waits for a blob, so that the request is attempted again.
    private func decide(
        _ job: Job, _ body: [UInt8], as coordinator: Coordinator, _ engine: inout Engine, _ reaction: inout Reaction
    ) -> Decision? {
        let before = engine.kernel.lastOwnEntry
        do throws(NodeError) {
            try engine.kernel.checkWritable()
            // Background work confirms a strict decision.
            if coordinator.isStrict, !engine.kernel.allows(.decide) {
                throw .unavailable(
                    "\(coordinator.subject) is strict, and its coordinator \(engine.kernel.settings.name.shown) is in safe "
                        + "mode; restart a node without --safe-mode")
            }
            return try Decision(invoke(job, body.span.bytes, &engine, &reaction))
        } catch {
            if error == .blobIsSlow, engine.kernel.lastOwnEntry == before { return nil }
            engine.kernel.counters.noteIfUnreadable(error)
            return Decision(error, job.dialect)
        }
    }

    /// Retries requests, responds to those whose decision this node has applied, and fails those that timed out.
    mutating func advanceForwarded(_ engine: inout Engine, _ reaction: inout Reaction) {
        defer { decidedAt = nil }
        for number in forwarded.due(reaction.now) {
            guard let entry = forwarded[number], reaction.now < entry.deadline else { continue }
            resume(entry.job, &engine, &reaction) { (dispatcher, engine, reaction) throws(NodeError) in
                do throws(NodeError) {
                    // If the request needs no coordinator any more, this node runs the handler.
                    let found = try dispatcher.locate(entry.job, &engine, &reaction)
                    if found?.node != entry.coordinator.node, entry.unanswered > 0 {
                        // The previous coordinator may have decided. Its successor would run the request again, and
                        // refuse a conditional write that has in fact succeeded.
                        guard !engine.kernel.isResponsive(entry.coordinator.node) else {
                            dispatcher.forwarded[number]?.noteAttempt(at: reaction.now)
                            return nil
                        }
                        guard entry.coordinator.failsOver else {
                            throw NodeError(
                                .outcomeUnknown,
                                "\(engine.kernel.shownName(entry.coordinator.node)) is no longer the coordinator of "
                                    + "\(entry.coordinator.subject), but may have applied the request; retry with the "
                                    + "same id")
                        }
                        dispatcher.forwarded[number]?.unanswered = 0
                    }
                    dispatcher.forwarded[number]?.coordinator =
                        found ?? Coordinator(engine.kernel.replica, of: entry.coordinator.subject)
                } catch {
                    guard error != .blobIsSlow else {
                        dispatcher.forwarded[number]?.noteAttempt(at: reaction.now)
                        return nil
                    }
                    dispatcher.withdraw(number, &engine, &reaction)
                    throw error
                }
                dispatcher.attempt(number, &engine, &reaction)
                return nil
            }
        }
        for number in forwarded.answered.sorted() { conclude(number, &engine, &reaction) }
        let timeoutMs = engine.kernel.settings.ackTimeoutMs
        for number in forwarded.due(reaction.now) {
            guard let entry = forwarded[number], entry.deadline <= reaction.now else { continue }
            counters.forwardTimeouts += 1
            if entry.coordinator.fallsBack, entry.answer == nil, engine.kernel.allows(.coordinate) {
                resume(entry.job, &engine, &reaction) { (dispatcher, engine, reaction) in
                    let decision = dispatcher.decide(entry.job, entry.body, as: entry.coordinator, &engine, &reaction)
                    guard let decision, decision.head.status < 300 else { return nil }
                    dispatcher.withdraw(number, &engine, &reaction)
                    return decision
                }
            }
            let outcome = entry.coordinator.guarantee ?? "the request may still have taken effect"
            giveUp(number, &engine, &reaction) { node, subject in
                entry.answer != nil && entry.coordinator.needsLease
                    ? "no majority has stored the decision of \(node) about \(subject) within \(timeoutMs) ms; "
                        + "\(entry.coordinator.guarantee ?? "it may still take effect"). Retry at a node on the majority side"
                    : "\(node), the coordinator of \(subject), did not respond within \(timeoutMs) ms; \(outcome). "
                        + "Retry in a moment: if that node is dead, another one takes over"
            }
        }
    }

    /// Responds to a request that has a decision, once this node has applied the coordinator's writes. A proposal is
    /// first passed to the route's `confirm`.
    private mutating func conclude(_ number: UInt64, _ engine: inout Engine, _ reaction: inout Reaction) {
        guard let entry = forwarded[number], let (decision, head) = entry.answer else { return }
        let hasRead = head.map { engine.kernel.cluster.log.hasRead($0.log, $0.sequence) } ?? true
        guard decision.isProposal else {
            // Wait until this node has applied the coordinator's writes, but at the deadline respond anyway, because
            // the decision is final. The response's `Hypha-Clock` covers those writes, so the client can still wait for
            // them.
            guard hasRead || entry.deadline <= reaction.now else { return }
            forwarded[number] = nil
            return finish(entry.job, decision, head: head, &engine, &reaction)
        }
        guard hasRead else { return }
        let (job, body) = (entry.job, entry.body)
        resume(job, &engine, &reaction) { (dispatcher, engine, reaction) throws(NodeError) in
            let outcome: Outcome?
            do throws(NodeError) {
                outcome = try engine.withTransaction(dispatcher.services, call: job.call, &reaction) {
                    (tx) throws(NodeError) in
                    try job.invocation.confirm((try? JSONValue(decision.body)) ?? .null, &tx)
                }
            } catch {
                guard error != .blobIsSlow else { return nil }
                dispatcher.withdraw(number, &engine, &reaction)
                throw error
            }
            guard var outcome else { return nil }
            if case .wait(var wait) = outcome {
                // `confirm` wants to wait for a change, but that change may have happened while the request was
                // forwarded and not yet registered as waiting. So also retry after a pause that grows with the
                // request's age.
                let pauseMs = min(max(reaction.now.milliseconds(since: job.call.startedAt) / 4, 20), 1_000)
                wait.retryAt = reaction.now.advanced(milliseconds: pauseMs)
                outcome = .wait(wait)
            }
            guard case .reply(var head, let json) = outcome else {
                dispatcher.withdraw(number, &engine, &reaction)
                return try dispatcher.settle(outcome, job, body.span.bytes, &engine, &reaction)
            }
            dispatcher.forwarded[number] = nil
            if head.stamp == nil, let stamp = decision.head.stamp { head.stamp = stamp }
            return Decision(head, body: json)
        }
    }

    /// Drops a request, and notifies its coordinator that no proposal for it will be used.
    mutating func withdraw(_ number: UInt64, _ engine: inout Engine, _ reaction: inout Reaction) {
        guard let node = forwarded[number]?.coordinator.node else { return }
        forwarded[number] = nil
        if node != engine.kernel.replica { send(.withdrawal(number), to: node, &engine, &reaction) }
    }

    private mutating func giveUp(
        _ number: UInt64, _ engine: inout Engine, _ reaction: inout Reaction,
        because message: (_ node: String, _ subject: String) -> String
    ) {
        guard let entry = forwarded[number] else { return }
        withdraw(number, &engine, &reaction)
        let error = NodeError(
            entry.coordinator.guarantee == nil ? .outcomeUnknown : .unavailable,
            message(engine.kernel.shownName(entry.coordinator.node), entry.coordinator.subject))
        finish(entry.job, Decision(error, entry.job.dialect), head: nil, &engine, &reaction)
    }

    mutating func stopForwarding(because reason: String, _ engine: inout Engine, _ reaction: inout Reaction) {
        for number in forwarded.numbers {
            let outcome = forwarded[number]?.coordinator.guarantee.map { "and \($0)" } ?? "so the outcome is unknown"
            giveUp(number, &engine, &reaction) { node, subject in
                "\(reason) before \(node) made a decision about \(subject), \(outcome); "
                    + "send the request again to another node"
            }
        }
        decisions = RememberedDecisions()
    }

    // MARK: - Frames

    /// Returns false if the peer is unreachable.
    @discardableResult
    private func send(
        _ frame: ForwardFrame, to peer: ReplicaID, _ engine: inout Engine, _ reaction: inout Reaction
    ) -> Bool {
        engine.kernel.send(.forward, to: peer, &reaction) { frame.encode(into: &$0) }
    }

    mutating func receive(_ bytes: [UInt8], from peer: ReplicaID, _ engine: inout Engine, _ reaction: inout Reaction) {
        let frame: ForwardFrame?
        do throws(DecodeError) { frame = try ForwardFrame(bytes.span.bytes) } catch {
            counters.badFrames += 1
            return engine.kernel.closeLink(to: peer, "malformed forwarding frame (\(error))", &reaction)
        }
        switch frame {
        case .request(let number, let request):
            send(answer(request, number, of: peer, &engine, &reaction), to: peer, &engine, &reaction)
        case .decision(let number, let decision, let head):
            // Accept only one decision, and only from the node of the latest attempt.
            if let entry = forwarded[number], entry.coordinator.node == peer {
                if entry.answer == nil { forwarded[number]?.answer = (decision, head) }
            } else if decision.isProposal {
                send(.withdrawal(number), to: peer, &engine, &reaction)
            }
        case .withdrawal(let number):
            if decisions.removeProposal(for: number, of: peer) {
                engine.kernel.note(.withdrawn(by: peer, number: number))
            }
        // The request is sent again after a pause, to whichever node is its coordinator then.
        case .notNow(let number):
            guard let entry = forwarded[number], entry.coordinator.node == peer, entry.unanswered > 0 else { break }
            forwarded[number]?.unanswered -= 1
            forwarded[number]?.awaitedUntil = nil
        case nil: break
        }
    }

    // MARK: - At the coordinator

    private mutating func answer(
        _ request: ForwardFrame.Forwarded, _ number: UInt64, of peer: ReplicaID, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) -> ForwardFrame {
        if let (decision, head) = decisions.decision(for: number, of: peer) {
            return .decision(number, decision, head: head)
        }
        var decision: Decision?
        if engine.kernel.allows(.coordinate), engine.kernel.cluster.log.hasRead(request.read) {
            engine.work(for: request.caller, &reaction) { engine, reaction in
                decision = decide(request, for: .peer(peer, number: number), &engine, &reaction)
            }
        }
        guard let decision else {
            counters.turnedAway += 1
            return .notNow(number)
        }
        counters.decided += 1
        let (head, until) = (
            engine.kernel.lastOwnEntry, reaction.now.advanced(milliseconds: engine.kernel.settings.ackTimeoutMs * 2)
        )
        decisions.add(decision, head: head, for: number, of: peer, now: reaction.now, until: until)
        return .decision(number, decision, head: head)
    }

    /// Returns nil if this node is not the request's coordinator, or is not ready.
    private func decide(
        _ request: ForwardFrame.Forwarded, for client: Call.Client, _ engine: inout Engine, _ reaction: inout Reaction
    ) -> Decision? {
        let source: Job.Source? =
            router.endpoints.first { $0.key == request.key }.map { .route($0, request.parameters) }
            ?? router.commands.first { $0.key == request.key }.map { .command($0) }
        var call = Call(client: client, startedAt: reaction.now)
        call.attachment = try? JSONValue(request.attachment)
        let body = request.body
        guard let source else {
            let message =
                "the coordinator \(engine.kernel.settings.name.shown) runs Hypha \(engine.kernel.settings.release), which does "
                + "not have this request; upgrade that node"
            return Decision(NodeError.unavailable(message), .standard)
        }
        do throws(NodeError) {
            let job = try Job(source, call, body: body.span.bytes)
            try engine.kernel.check(job.needs)
            guard let coordinator = try locate(job, &engine, &reaction), coordinator.node == engine.kernel.replica,
                !coordinator.awaitsLease(&engine, &reaction)
            else { return nil }
            return decide(job, body, as: coordinator, &engine, &reaction)
        } catch {
            return error == .blobIsSlow ? nil : Decision(error, .standard)
        }
    }
}

extension Coordinator {
    fileprivate func awaitsLease(_ engine: inout Engine, _ reaction: inout Reaction) -> Bool {
        needsLease && engine.lease.isAwaited(for: document, &engine.peerWaits, &engine.kernel, &reaction)
    }
}
