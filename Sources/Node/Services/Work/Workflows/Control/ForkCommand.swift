import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// A fork is a new execution that reuses the results of another, to continue after an undo or to try an alternative.
enum ForkCommand {
    struct Fork: JSONRecord {
        var id: Name = ""
        var from = ""
        var newID: Name?
        var input: JSONValue?
        var trace: TraceContext?, forTask: Name?
        var outputs: [(key: Name, value: JSONValue)] = []

        static let fields: [JSONField<Self>] = [
            .execution(\.id),
            .required("from", \.from, .text(bytes: 1...2_048), "The first step or operation that runs again."),
            .ifSet("input", \.input, .json, "The input; by default that of the original execution."),
            .field("outputs", \.outputs, .entries(of: .json), "Outputs that replace the results of these steps."),
            .newExecutionID(\.newID), .traceparent(\.trace), .forTask(\.forTask),
        ]

        /// A hash of the original's id, `from` and `outputs`.
        var digest: Basis {
            let replaced: [(key: String, value: JSONValue)] = outputs.map { (key: $0.key.text, value: $0.value) }
            let all: [JSONValue] = [.name(id), .string(from), .object(replaced)]
            return Basis(meaningOf: JSONValue.array(all))
        }
    }

    static func fork(_ request: Fork, _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> Response<ExecutionView>
    {
        let (id, from) = (request.id, request.from)
        // A retry does not depend on the original, which may have been deleted since.
        if let new = request.newID, tx.documents.exists(DocumentKind.execution.name(new)) {
            let original = request.input == nil ? try executions.find(id, for: tx.caller, tx) : nil
            guard let known = try executions.find(new, for: tx.caller, tx), known.terms.forkDigest == request.digest,
                known.terms.input.means(request.input ?? original?.terms.input ?? known.terms.input)
            else { throw .conflict("execution \(new.shown) already exists and is not this fork; choose another id") }
            try tx.check(.start, .task, known.terms.workflow)
            return .ok(ExecutionViews.view(of: known, executions, tx))
        }
        let old = try executions.execution(id, for: tx.caller, tx)
        // A fork repeats steps without the checks before them, so it needs the same right as a retry.
        try Executions.checkMayControl(old, tx)
        let hasSameData = request.outputs.isEmpty && request.input?.means(old.terms.input) != false
        // Replaced data could bypass a check, or the condition of an approval.
        if try executions.definitions.runsAsStored(old.workflow, named: old.terms.workflow, tx), !hasSameData {
            throw .forbidden(
                "only a caller who may change workflow \(old.terms.workflow.shown) can replace the input or outputs in "
                    + "a fork; leave them out, or start a new execution")
        }
        let steps = old.workflow.steps
        let point = try ForkPoint(from, in: old, hasSameData: hasSameData)
        // That step and all its dependents run again.
        var isNew = steps.indices.map { $0 == point.step }
        for at in old.workflow.order where steps[at].dependsOn.contains(where: { isNew[$0] }) { isNew[at] = true }
        // A partitioned node may have deleted the old execution and then its version, so the fork has its own copy.
        let definition = old.terms.definition ?? old.workflow.definition.json
        let forker = Author(tx.caller, tx)
        let definers = old.terms.applying(
            try DefinerReplacements.replacements(for: old, forker: forker, &executions, tx)
        ).definers
        var terms = ExecutionTerms(
            workflow: old.terms.workflow, version: old.terms.version, input: request.input ?? old.terms.input,
            by: tx.caller.name ?? "", author: forker,
            definers: definers, definition: definition, timeoutMs: old.terms.timeoutMs,
            labels: old.terms.labels, concurrencyKey: old.terms.concurrencyKey, conversation: old.terms.conversation,
            trace: request.trace, forkOf: id, forkDigest: request.digest)
        try executions.mandate(of: terms, tx).check(old.workflow, tx)
        if let wait = try ExecutionStarters.inheritStarters(of: request.forTask, into: &terms, &executions, &tx) {
            return wait
        }
        // An approval was given for the old execution, so the fork asks again.
        var visited: [Name: Bool] = [:]
        let asks = try steps.map { (step) throws(NodeError) in try Self.asks(step.work, &visited, &executions, tx) }
        var results = old.begunParts.sorted().compactMap { part -> (part: String, result: PartResult)? in
            guard let known = old.part(part), !known.isUndo, !asks[known.step] else { return nil }
            let isOtherElement = known.step == point.step && point.part != nil && point.part != part
            guard !isNew[known.step] || isOtherElement else { return nil }
            // A step that is undone has to be done again.
            let isUndone = old.reversal != nil && steps[known.step].undo != nil && old.failure("undo.\(part)") == nil
            guard !isUndone else { return nil }
            return old.result(part).map { (part, $0) }
        }
        for (name, value) in request.outputs {
            let step = name.text
            guard let at = old.workflow.numbers[step] else {
                throw .invalid(field: "outputs", "execution \(id.shown) has no step \(step.shown)")
            }
            guard !asks[at] else {
                throw .forbidden("outputs: step \(step) needs an approval, which the fork requests again; leave it out")
            }
            results.removeAll { $0.part == step }
            let token = old.result(step)?.token ?? FencingToken.next(after: nil, by: tx.cluster.me)
            results.append((step, PartResult(token: token, agent: terms.by, value: value)))
        }
        var journals = point.journals.filter { !$0.entries.isEmpty }
        for at in journals.indices {
            var kept: [JournalEntry] = []
            for entry in journals[at].entries {
                let ended = entry.status == .open ? try completed(detached: entry, &executions, tx) ?? entry.gap : entry
                kept.append(try isApproval(ended, &visited, &executions, tx) ? ended.gapWithOutcome : ended)
            }
            journals[at].entries = kept
        }
        let new = request.newID ?? Name(tx.newID().text)
        if let wait = try Response<ExecutionView>.waitToCreate(
            .execution, id: request.newID, concurrencyKey: terms.concurrencyKey, &tx)
        {
            return wait
        }
        let startKey = Name(terms.key)
        let fields = results.map { part, result in
            var free = result
            free.start = startKey
            (free.basis, free.childEnding) = (nil, nil)
            return DocumentMap.Change.set(field: ExecutionField.result.own(part, tx), value: free.stored)
        }
        let stamp = try executions.begin(new, terms, fields: fields, &tx)
        if !journals.isEmpty { try copy(journals, of: old, to: new, &executions, &tx) }
        try Executions.requestKey(for: new, terms, old.workflow, &tx)
        return .created(try ExecutionViews.view(of: new, for: tx.caller, &executions, tx), stamp: stamp)
    }

    /// A detached call with the result that its caller has never collected; nil unless its child has completed.
    private static func completed(
        detached call: JournalEntry, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError)
        -> JournalEntry?
    {
        guard let id = call.child, executions.index.all[id]?.status == .completed else { return nil }
        var call = call
        let output = try executions.execution(id, for: .node, tx).output
        (call.status, call.value) = (.completed, output == .null ? nil : output)
        guard call.encoded().count > Executions.maximumValueBytes else { return call }
        (call.status, call.value, call.error) = (.failed, nil, Executions.oversizedOutput)
        return call
    }

    /// Writes the first commits of a new fork's journals.
    private static func copy(
        _ journals: [(part: String, entries: [JournalEntry])], of old: Execution, to id: Name,
        _ executions: inout Executions, _ tx: inout Transaction
    ) throws(NodeError) {
        let fork = try executions.execution(id, for: .node, tx)
        let bases = ForkCommand.expectedBases(following: old, fork)
        for (part, entries) in journals {
            guard let (at, _, _) = fork.parse(part) else { continue }
            let isStrict = fork.workflow.steps[at].settings.isStrict
            for (commit, value) in JournalLine().commits(
                adding: entries, token: .lowest, isStrict: isStrict, atMs: tx.nowMs)
            {
                let field = ExecutionField.taskPrefix(part, bases[at]) + commit.field
                try tx.put(
                    DocumentKind.execution.name(id), [.set(field: field, value: value)], for: fork.terms.owner)
                executions.index.reserve(value.count, for: id, of: fork.terms.account)
            }
        }
    }

    /// Whether an operation is an approval, or a call of a workflow that contains one. This reads no child, because a
    /// journal may have thousands whose details are on the disk.
    private static func isApproval(
        _ entry: JournalEntry, _ known: inout [Name: Bool], _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError) -> Bool
    {
        guard let call = entry.child else { return false }
        if let workflow = executions.index.children[call]?.keys.min().flatMap({ executions.index.all[$0]?.workflow }) {
            return try asks(.workflow(workflow), &known, &executions, tx)
        }
        let isByAgent = executions.index.all[call]?.outcomes.isEmpty == false
        return !isByAgent && entry.value?["approved"] != nil && entry.value?["by"] != nil
    }

    /// Whether work is an approval, or a workflow that contains one at any depth. `known` has the workflows seen so
    /// far.
    private static func asks(
        _ work: Step.Work, _ known: inout [Name: Bool], depth: Int = 0, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) throws(NodeError) -> Bool {
        guard case .workflow(let name) = work else { return if case .approval = work { true } else { false } }
        if let answer = known[name] { return answer }
        try tx.meter.require(steps: 1_000, for: "looking for approvals in the workflows of this execution")
        // A workflow that is unknown, too deep or part of a cycle may contain one.
        known[name] = true
        guard depth < Executions.maximumDepth, let (_, child) = try? executions.definitions.workflow(name, tx) else {
            return true
        }
        for step in child.steps where try asks(step.work, &known, depth: depth + 1, &executions, tx) { return true }
        known[name] = false
        return false
    }

    /// For a new fork: the basis that each step will have if the steps before it end as they did in the original. If they
    /// end differently, a journal that was copied under that basis is void.
    static func expectedBases(following old: Execution, _ execution: Execution) -> [Basis] {
        var expected = execution
        for at in execution.workflow.order {
            if !execution.steps[at].isOver { expected.steps[at] = old.steps[at] }
            expected.steps[at].basis = expected.basisFromDependencies(of: at, Fuel()).tagged(
                execution.undoTag(ofStep: at))
        }
        return expected.steps.map(\.basis)
    }
}
