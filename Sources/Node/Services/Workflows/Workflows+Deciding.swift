import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Lets executions go on for which this node decides.
extension Workflows {
    mutating func check(_ key: Name, _ timerMs: UInt64?, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        refreshWorkers(tx)
        workers.stopWaiting(key)
        index.release(key)
        let execution: Execution
        do throws(NodeError) { execution = try self.execution(key, for: .node, tx) } catch {
            index.note(key, nil)
            expiredWaits.note(key, [])
            for other in workers.note(key, [:], orphans: [], tx) { goOn(other) }
            guard error.status == 404 else { throw error }
            return .onChange
        }
        let name = DocumentKind.execution.name(key)
        noteSeats(key, execution, tx)
        reviewChildren(of: execution, tx)
        let keptUntilMs = execution.end.flatMap {
            documents.keptUntilMs(key, dueMs: $0.atMs + Self.keptMs, keptMs: Self.keptMs, tx)
        }
        // An execution that has ended is removed by whichever node is its coordinator by then.
        var dueMs = keptUntilMs ?? execution.end.map { $0.atMs + Self.keptMs }
        if tx.cluster.canDecide, let since = tx.cluster.partitionedSinceMs {
            for conflict in execution.conflicts(sinceMs: since) { tx.cluster.noteConflict(conflict) }
        }
        if Self.coordinates(name, tx), tx.cluster.canDecide {
            if execution.end != nil, keptUntilMs == nil {
                _ = try? tx.cluster.forgetFinished(name)
                return .unchanged
            }
            let isStrict = execution.end == nil && execution.workflow.steps.contains(where: \.isStrict)
            var decider = ExecutionDecider(
                execution, ClusterView(&tx, decides: true, isStrict: isStrict, dueMs: timerMs))
            var retryMs: UInt64?
            do throws(NodeError) {
                // The write comes back as a change of the document. Lists and agents must not wait for the last of many.
                var hasWritten = try markOrphan(key, execution, &tx)
                if !hasWritten { hasWritten = try revise(decider, key, &tx) }
                if !hasWritten, execution.end == nil { hasWritten = try decide(&decider, key, &tx) }
                if hasWritten {
                    follow(key, execution, &tx)
                    return .unchanged
                }
            } catch {
                tx.log(.warning, "execution \(key.shown): \(error.message)")
                retryMs = tx.nowMs + 1_000
            }
            dueMs = retryMs ?? keptUntilMs ?? decider.dueMs
        }
        follow(key, execution, &tx)
        return NextCheck(atMs: dueMs, isLive: execution.end == nil)
    }

    /// Decides the next steps of an execution and writes them. Returns whether it wrote anything.
    ///
    /// An execution that cannot continue fails at once, without undoing anything: its authors have lost their access, or
    /// a write was refused that would be refused again.
    ///
    /// - Throws: 503 if this node cannot write now.
    private mutating func decide(
        _ decider: inout ExecutionDecider, _ key: Name, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let execution = decider.execution
        do throws(NodeError) {
            let mandate = try mandate(of: execution.terms, tx)
            if let end = Self.cancellation(ofStrayRun: execution, tx) {
                return try carryOut([end], of: decider, key, mandate, &tx)
            }
            // The decider's own claims count, too. They may exceed the limit for results a little.
            try execution.checkCapacity(for: [], added: -Execution.maximumWeight / 4)
            var facts = facts(execution, mandate, tx)
            for part in execution.open where decider.cluster.majority.isHere {
                guard let claim = execution.claim(part.name), claim.isProposal else { continue }
                let field = "\(ExecutionField.claim.rawValue)/\(claim.node)/\(part.name)"
                if tx.cluster.isStoredByMajority(field, of: .execution, execution.id) {
                    facts.stored.insert(part.name)
                }
            }
            let effects = decider.check(facts)
            listen(key, execution)
            return try carryOut(effects, of: decider, key, mandate, &tx)
        } catch {
            guard error.status != 503 else { throw error }
            let end = ExecutionDecider.Effect.end(ExecutionEnd(status: .failed, error: error.message))
            return try carryOut([end], of: decider, key, Mandate(callers: []), &tx)
        }
    }

    /// Notes the topics on which an execution waits for events.
    private mutating func listen(_ key: Name, _ execution: Execution) {
        for part in execution.open {
            switch execution.work(part) {
            case .event:
                listening[part.target ?? "", default: []].insert(key)
                if let topic = part.target, let pattern = topic.wildcardPattern { patterns[topic] = pattern }
            case .request: listening[Self.answerTopic, default: []].insert(key)
            case .agent, .capability, .workflow, .approval, .pause: continue
            }
        }
    }

    /// Notes who does what of an execution, besides what was just given. Others may go on with whoever is free.
    mutating func noteSeats(
        _ key: Name, _ execution: Execution, given: [String: ConsumerID] = [:], _ tx: borrowing Transaction
    ) {
        var (seats, orphans) = (given, Set<Name>())
        for part in execution.open where given[part.name] == nil {
            guard let claim = execution.claim(part.name), claim.state == .running, !claim.agent.isEmpty else {
                continue
            }
            if let seat = claim.seat, workers.workers[seat] != nil {
                seats[part.name] = seat
            } else {
                orphans.insert(claim.agent)
            }
        }
        for other in workers.note(key, seats, orphans: orphans, tx) { goOn(other) }
    }

    /// Updates the lists, and serves the agents and clients of this node.
    private mutating func follow(
        _ key: Name, _ execution: Execution, _ tx: inout Transaction
    ) {
        let (before, entry) = (index.all[key], ExecutionIndex.Entry(execution))
        index.note(key, entry)
        expiredWaits.note(key, execution.expiredWaits)
        if execution.isOrphan || !isUnneeded(key, execution, tx) { deliver(execution, &tx) }
        if let parent = entry.parent, before == nil || before?.ending != nil || entry.ending != nil {
            documents.recheck(parent.id)
        }
        guard execution.end != nil else { return }
        for topic in listening.keys where listening[topic]?.remove(key) != nil && listening[topic]?.isEmpty == true {
            (listening[topic], patterns[topic]) = (nil, nil)
        }
        tx.wake(Self.end(of: execution.id))
    }

    /// Finds the outcomes of children and events, and the parts that the authors may not do.
    private mutating func facts(
        _ execution: Execution, _ mandate: Mandate, _ tx: borrowing Transaction
    ) -> ExecutionDecider.Facts {
        var facts = ExecutionDecider.Facts(workers: workers.workers)
        var events = EventFinder(for: execution, mandate)
        let slice = tx.meter.slice()
        tx.meter.charge(steps: 20 * execution.open.count)
        for part in execution.open {
            let work = execution.work(part)
            do throws(NodeError) {
                if let problem = part.problem { throw .evaluation(problem) }
                try mandate.check(work, target: part.target, tx)
            } catch {
                facts.refusals[part.name] = error.message
                continue
            }
            guard let claim = execution.claim(part.name), claim.state != .failed else { continue }
            // Writing the outcomes that were found leads to another decision.
            guard facts.outcomes.isEmpty || !tx.meter.isOver(slice) else {
                facts.unknown.insert(part.name)
                continue
            }
            switch work {
            case .workflow: facts.outcomes[part.name] = outcome(ofChildFor: part, execution, tx)
            case .event:
                let event = events.take(for: part, tx)
                facts.outcomes[part.name] = event.map { .value($0) }
            case .request where claim.state == .running:
                let asked = Self.correlation(execution, part, claim.attempt)
                let answer = events.first(on: Self.answerTopic, correlation: asked, from: part.target, tx)
                guard let data = answer?["data"] else { continue }
                let hasFailed = data["status"]?.string == "failed" || data["success"] == .bool(false)
                facts.outcomes[part.name] =
                    hasFailed ? .failure(data["error"]?.plain ?? "failed") : .value(data["result"] ?? data)
            case .request, .agent, .capability, .approval, .pause: continue
            }
        }
        return facts
    }

    mutating func outcome(
        ofChildFor part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction
    ) -> ExecutionDecider.PartOutcome? {
        let id = Self.child(for: part, execution)
        guard index.all[id]?.status.isFinal == true,
            let child = try? self.execution(id, for: .node, tx),
            let end = child.end, let ending = child.ending, !child.isOrphan || part.isDraining
        else { return nil }
        // The id of a child is no cryptographic hash.
        guard child.terms.parent == "\(execution.id)/\(part.name)", child.terms.author == execution.terms.author else {
            return .failure("another execution has the id \(id) of its child; start it again under a new id")
        }
        return .child(end, output: child.output, ending: ending)
    }

    /// The topics on which agents are asked by events, and on which they answer.
    static let requestTopic: Name = "action-requests"
    static let answerTopic: Name = "action-results"

    /// The correlation id under which an agent is asked by an event: the id of the task, and which attempt it is after the first.
    static func correlation(_ execution: Execution, _ part: Execution.Part, _ attempt: Int) -> Name {
        "\(execution.id):\(part.name)\(attempt > 1 ? ":\(attempt)" : "")"
    }

    /// The id of the execution that does a part. Both sides of a partition start the same one if they have the same basis.
    static func child(for part: Execution.Part, _ execution: Execution) -> Name {
        let basis = execution.basis(part)
        return id(of: "\(execution.id)/\(part.name)\(basis == .start ? "" : "/\(basis.text)")")
    }

    /// Who can do a part. Where its agent is a model and a prompt, and no program takes work under that name, a gateway does it.
    func need(of part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction) -> Workers.Need {
        let need = Self.need(of: part, execution)
        guard let agent = need.agents.first, !workers.isThere(need, tx),
            tx.documents.exists(DocumentKind.prompt.name(agent))
        else { return need }
        return Workers.Need(skills: [AgentDirectory.gatewaySkill])
    }

    static func need(of part: Execution.Part, _ execution: Execution) -> Workers.Need {
        switch execution.work(part) {
        case .capability(let skill): Workers.Need(skills: [skill])
        case .agent: Workers.Need(agents: [part.target ?? ""])
        case .workflow, .approval, .pause, .event, .request: Workers.Need(agents: [""])
        }
    }
}
