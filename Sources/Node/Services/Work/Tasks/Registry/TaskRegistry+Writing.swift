import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

extension TaskRegistry {
    /// The work of writing a decision and publishing its event, in steps of the `Meter`.
    private static let stepsPerDecision = 500

    static func decider(of state: TaskState, decides: Bool, _ tx: inout Transaction) -> TaskDecider {
        let document = WorkID(kind: state.address.kind, key: state.address.key)
        return TaskDecider(state, ClusterView(&tx, decides: decides, isStrict: state.terms.strict, about: document))
    }

    /// Runs at the coordinator. Returns the stamp of the write, if there is one.
    @discardableResult
    mutating func decide(
        _ input: TaskDecider.Input, _ state: TaskState, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        var decider = Self.decider(of: state, decides: true, &tx)
        return try apply(input, to: &decider, &tx)
    }

    mutating func respond(
        deciding input: TaskDecider.Input, _ state: TaskState, _ tx: inout Transaction
    ) throws(NodeError) -> Response<TaskView> {
        let stamp = try decide(input, state, &tx)
        return .ok(try view(of: state.id, tx), stamp: stamp)
    }

    /// Passes an input to a task's state machine, and writes and publishes its effects together. After an error,
    /// `decider` is unchanged. Returns the stamp of the write, if there is one.
    @discardableResult
    mutating func apply(
        _ input: TaskDecider.Input, to decider: inout TaskDecider, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        var (next, effects) = (decider, [TaskDecider.Effect]())
        try next.handle(input, into: &effects)
        guard !effects.isEmpty else { return nil }
        tx.meter.charge(steps: Self.stepsPerDecision)
        let isLimited = if case .complete = input { true } else { false }
        let (stamp, refusal) = try tx.atomically { try write(effects, next.state, isLimited: isLimited, &$0) }
        decider = next
        if let refusal { try apply(.reject(refusal.message, .init(refusal)), to: &decider, &tx) }
        return stamp
    }

    /// `refusal` is the error with which a step could not be dispatched.
    private mutating func write(
        _ effects: [TaskDecider.Effect], _ state: TaskState, isLimited: Bool, _ tx: inout Transaction
    ) throws(NodeError) -> (stamp: HybridTimestamp?, refusal: NodeError?) {
        var fields = FieldChanges()
        for case .set(let field, let value) in effects { fields.set(field, value) }
        let stamp = try put(
            fields.changes(of: state.address.document, in: tx.documents), in: state, isLimited: isLimited, &tx)
        var refusal: NodeError?
        for effect in effects {
            switch effect {
            case .count(let merit, let agent, let by, let note):
                // An agent earns nothing with its own tasks, and a step counts only if it is rated.
                let isOutcome = merit == .completed || merit == .failed
                if agent == state.terms.createdBy && state.agent == agent || isOutcome && !state.earnsReputation {
                    break
                }
                try Reputation.count(merit, of: agent, about: state.id, by: by, note: note, &tx)
                if isOutcome { try SkillSignals.mark(merit, of: agent, state.terms, &tx) }
            case .publish(var event):
                let by = event.by.flatMap { $0.isEmpty ? nil : $0 } ?? Name(tx.settings.name)
                event.by = by
                try publish(event.kind.rawValue, about: state, source: by, Decided(state, event), &tx)
                countAttempt(endedBy: event, of: state, tx)
                guard state.id.isStep else { break }
                do throws(NodeError) { try Steps.announce(event, of: state.id, &workflows.executions, &tx) } catch {
                    refusal = error
                }
            case .set: break
            }
        }
        return (stamp, refusal)
    }

    private mutating func countAttempt(endedBy event: TaskEvent, of state: TaskState, _ tx: borrowing Transaction) {
        guard event.kind == .completed || event.kind == .failed, let agent = event.agent,
            let startedMs = state.result?.startedMs
                ?? state.record.attempts.last(where: { $0.agent == agent })?.startedMs
        else { return }
        attemptMetrics.count(
            agent, isCompleted: event.kind == .completed, durationMs: tx.nowMs - min(tx.nowMs, startedMs),
            nowMs: tx.nowMs)
    }

    /// Writes a field of a task. With `isLimited`, the value comes from a client, and an execution may refuse it.
    @discardableResult
    func put(
        _ change: DocumentMap.Change, in state: TaskState, isLimited: Bool = true, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp { try put([change], in: state, isLimited: isLimited, &tx) }

    func put(
        _ changes: [DocumentMap.Change], in state: TaskState, isLimited: Bool, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        if isLimited, state.id.isStep {
            try Steps.reserve(changes.map(state.address.prefixed), for: state.id, &workflows.executions, tx)
        }
        return try Self.write(changes, in: state, &tx)
    }

    @discardableResult
    static func write(_ changes: [DocumentMap.Change], in state: TaskState, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp
    {
        let address = state.address
        let changes = changes.map(address.prefixed)
        guard state.offer != nil else {
            // A result is stored for the poster, and only the poster can delete it.
            return try tx.put(address.document, changes, for: Owner(tx.documents.owner(of: address.document)))
        }
        return try tx.put(address.document, changes)
    }

    mutating func publish(
        _ type: String, about state: TaskState, source: Name, _ data: some JSONView,
        _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.publish(
            topic: TaskEvent.topic, type, source: source, correlation: state.id, subject: state.subject,
            readers: state.readers, data)
        published[type, default: 0] += 1
    }

    /// Fails a step whose input cannot be computed. The agent's node computes it again, and must not fail then.
    mutating func hasValidInput(_ decider: inout TaskDecider, _ tx: inout Transaction) throws(NodeError) -> Bool {
        do throws(NodeError) { _ = try input(of: decider.state, tx) } catch {
            try apply(.reject(error.message, .init(error)), to: &decider, &tx)
            return false
        }
        return true
    }

    /// Runs at the coordinator while no agent holds the task, so that the entry cannot branch the journal.
    func carryOut(_ resumption: BugPause.Resumption, of state: TaskState, _ tx: inout Transaction) throws(NodeError) {
        try tx.atomically { tx in
            if resumption.accepts { try Self.append([.acceptance], to: state, &tx) }
            try put(TaskField.pause.set(nil), in: state, isLimited: false, &tx)
        }
    }

    /// The `data` of a `TaskEvent`.
    struct Decided: JSONView {
        private let subject: EventSubject, event: TaskEvent

        static let fields: [JSONField<Self>] = [.inline(computed: \.subject), .inline(computed: \.event)]

        init(_ state: TaskState, _ event: TaskEvent) { (subject, self.event) = (EventSubject(state), event) }
    }

    /// Appends entries of the node's own, such as `accept` and `reset`, to the line that counts. Call it at the task's
    /// coordinator. No limit applies, so that an operator can always continue a task.
    @discardableResult
    static func append(_ entries: [JournalEntry], to state: TaskState, _ tx: inout Transaction)
        throws(NodeError) -> JournalCommit.ID
    {
        let (commit, field, value) = JournalCommit.appending(
            entries, to: state.record.line, token: state.highest?.token ?? .lowest, isStrict: state.terms.strict,
            atMs: tx.nowMs)
        try write([.set(field: field, value: value)], in: state, &tx)
        return commit.id
    }
}
