import JSON
import ServiceKit

/// Compensation after a failure, a cancellation or a deadline (Garcia-Molina and Salem, "Sagas", SIGMOD 1987).
///
/// The execution first waits for the running attempts of steps with an undo, and then undoes every finished part. A
/// result that arrives even later makes the ending void until it is undone too. Work that a merge has made void was
/// done all the same, so it is undone as well.
extension Execution {
    /// The result of a part on a basis that no longer holds.
    struct VoidWork: Sendable {
        let step: Int, index: Int?
        let basis: Basis
        let value: JSONValue
        /// Nil unless the element is known: a list that comes from other steps may have been a different one.
        var item: JSONValue?
    }

    /// Replaces the open parts with the attempts to wait for, or else with the next undos.
    mutating func openUndos() {
        (openParts, windows) = (Dictionary(draining().map { ($0.name, $0) }) { first, _ in first }, [:])
        if openParts.isEmpty, let (at, parts) = undoing() { open(parts, ofStep: at, Fuel()) }
    }

    /// Whether a part is an undo that was assigned to an agent, or whose child or wait has started, on any basis. Once
    /// true, it stays true.
    func isBegunUndo(_ part: String) -> Bool {
        guard parse(part)?.isUndo == true else { return false }
        guard let records = tasks[part]?.records.values else { return decisions[part] != nil }
        return records.contains { Execution.wasHandedOut($0) }
    }

    static func wasHandedOut(_ record: TaskRecord) -> Bool {
        record.claims.contains { !$0.agent.isEmpty } || !record.attempts.isEmpty
    }

    /// The result that an undo has to reverse, even if it came after the part had failed.
    func resultToUndo(_ part: String) -> JSONValue? { result(part)?.value ?? task(part)?.lateResult?.output.value }

    /// The tag of every basis of a step. A result with another tag comes from a lost `ExecutionStart` with another
    /// input, list or undo, so this step's undo cannot reverse it.
    func undoTag(ofStep at: Int) -> Basis { requestDigest.adding(workflow.steps[at].undoLineage) }

    /// The result of a part on each basis that no longer holds and has the step's tag, in a fixed order.
    func voidResults(of part: String, step at: Int) -> [(basis: Basis, value: JSONValue)] {
        var found: [Basis: JSONValue] = [:]
        for (basis, record) in tasks[part]?.records ?? [:] where basis != steps[at].basis {
            found[basis] = (record.result ?? record.lateResult)?.output.value
        }
        for case (let basis?, let all) in Dictionary(grouping: voidResults[part] ?? [], by: \.basis) {
            // The answer to another question has the basis that holds.
            guard basis != steps[at].basis else { continue }
            let revision = voidDecisions[part]?.filter { $0.basis == basis }.map(\.revision).max() ?? 0
            found[basis] = all.counting(revision: revision)?.value
        }
        // A basis does not cover `when`, so a list that another side has worked through may now be skipped.
        if workflow.steps[at].forEach != nil, steps[at].items == nil, hasWorkToUndo(part, ofStep: at) {
            found[steps[at].basis] = resultToUndo(part)
        }
        let tag = undoTag(ofStep: at)
        found = found.filter { $0.key.hasTag(tag) }
        return found.map { ($0.key, $0.value) }.sorted { $0.0.text < $1.0.text }
    }

    /// The bases on which a result for a `VoidClaim` may be stored, so that it is undone. There are none if it may come
    /// from work that the step's undo cannot reverse, or if the execution has ended for good.
    func undoableBases(of part: String, _ agent: Name, _ token: FencingToken) -> [Basis] {
        guard let (at, isUndo, _) = parse(part), !isUndo, workflow.steps[at].undo != nil else { return [] }
        if let end, end.status == .completed || end.isAbort { return [] }
        let tag = undoTag(ofStep: at)
        var bases = voidBases(of: part, agent, token)
        guard bases.allSatisfy({ $0.hasTag(tag) }) else { return [] }
        // A request event takes no response once its task has a late result.
        if case .request = workflow.steps[at].work { return bases }
        if task(part)?.attempts.contains(where: { $0.covers(agent, token) }) == true { bases.append(steps[at].basis) }
        return bases
    }

    /// Fills `voidUndos` and `repeatedUndos`. A part that was finished on several bases has one undo for each, under the
    /// same name. The name refers to a claimed undo if there is one. Otherwise it refers to the first unfinished undo,
    /// and if all have ended, to a failed one.
    mutating func findVoidWork(in parts: [String], ofStep at: Int, _ fuel: Fuel) {
        guard workflow.steps[at].undo != nil else { return }
        let found = parts.map { part in
            (part, voidResults(of: part, step: at).filter { needsUndo($0.value, ofStep: at) })
        }
        .filter { !$0.1.isEmpty }
        let items = found.isEmpty ? [] : fixedItems(ofStep: at, fuel)
        for (part, void) in found {
            let (undo, index) = ("undo." + part, parse(part)?.index)
            let current = steps[at].basis
            let bases = (hasWorkToUndo(part, ofStep: at) ? [current] : []) + void.map(\.basis).filter { $0 != current }
            if bases.count > 1 { repeatedUndos.insert(undo) }
            var (unfinished, failed): (Basis?, Basis?) = (nil, nil)
            // A late result must not take the name from a running undo, whose report would then be refused.
            let claimed: [Basis] = bases.filter { tasks[undo]?.records[$0]?.claimed != nil }
            for basis in claimed + bases where unfinished == nil {
                setAsideVoid(undo, keeping: basis)
                if !isOver(undo) { unfinished = basis } else if failure(undo) != nil { failed = basis }
            }
            guard let work = void.first(where: { $0.basis == unfinished ?? failed ?? bases[0] }) else { continue }
            let item = index.flatMap { items.indices.contains($0) ? items[$0] : nil }
            voidUndos[undo] = VoidWork(step: at, index: index, basis: work.basis, value: work.value, item: item)
        }
    }

    /// The list of a step if it is the same on every basis; otherwise empty.
    private func fixedItems(ofStep at: Int, _ fuel: Fuel) -> [JSONValue] {
        guard let list = workflow.steps[at].forEach, list.names.isSubset(of: ["input", "execution"]) else { return [] }
        return (try? list.value(in: scope(ofStep: at, fuel)))?.elements ?? []
    }

    /// A rejected approval has a result, but no effect.
    private func needsUndo(_ result: JSONValue, ofStep at: Int) -> Bool {
        !workflow.steps[at].isApproval || result["approved"] == .bool(true)
    }

    /// Whether a part was finished on the basis that holds. A fork does not undo the work of the original.
    private func hasWorkToUndo(_ part: String, ofStep at: Int) -> Bool {
        let isInherited = results[part]?.contains { $0.basis == nil } == true
        guard !isInherited, let value = resultToUndo(part) else { return false }
        return needsUndo(value, ofStep: at)
    }

    /// The running attempts of steps with an undo, the children that have not ended, and the parts that clean up.
    private func draining() -> [Part] {
        let fuel = Fuel()
        let awaited = steps.indices.filter { workflow.steps[$0].undo != nil || workflow.steps[$0].work.isChild }
        let running = awaited.flatMap { parts(ofStep: $0) }.filter { isRunning($0.name) }
        return (running + partsToCleanUp).map { part in
            var part = named(part, fuel)
            part.isDraining = true
            return part
        }
    }

    /// The part, if the execution is being undone and has stopped waiting for the part's child.
    func abandonedPart(_ name: String) -> Part? {
        guard reversal != nil, decision(name)?.state == .waiting, openParts[name] == nil, result(name) == nil else {
            return nil
        }
        guard var part = part(name), work(part).isChild, !part.isUndo else { return nil }
        part.isDraining = true
        return part
    }

    /// Whether an agent that was asked by an event may still answer, with work that would have to be undone.
    var awaitsLateAnswers: Bool {
        guard reversal != nil else { return false }
        return steps.indices.contains { at in
            guard case .request = workflow.steps[at].work, workflow.steps[at].undo != nil else { return false }
            return parts(ofStep: at).contains { task($0.name)?.results.isEmpty == true }
        }
    }

    /// The undos of a step's finished parts.
    func undoParts(ofStep at: Int) -> [Part] {
        guard workflow.steps[at].undo != nil else { return [] }
        let finished = parts(ofStep: at).filter { hasWorkToUndo($0.name, ofStep: at) }.map(\.index)
        let void = voidUndos.values.filter { $0.step == at }.map(\.index)
        return Set(finished + void).map { part(ofStep: at, index: $0, isUndo: true) }.sorted()
    }

    /// The undos to do next: those of one step at a time, in reverse order.
    private func undoing() -> (step: Int, parts: [Part])? {
        for at in workflow.order.reversed() {
            let unfinished = undoParts(ofStep: at).filter { !isOver($0.name) }
            if !unfinished.isEmpty { return (at, unfinished.reversed()) }
        }
        return nil
    }

    /// The state of a step's undo, and its first error; nil if nothing is to be undone.
    func undo(ofStep at: Int) -> (status: StepStatus, error: String?)? {
        if workflow.steps[at].work.isChild,
            let error = parts(ofStep: at).lazy.compactMap({ decision($0.name)?.undoError }).first
        {
            return (.failed, error)
        }
        guard reversal != nil, case let all = undoParts(ofStep: at), !all.isEmpty
        else { return nil }
        if let failed = all.lazy.compactMap({ failure($0.name) }).first { return (.failed, failed.reason) }
        if all.allSatisfy({ result($0.name) != nil }) { return (.completed, nil) }
        return (all.contains { startMs($0.name) != nil } ? .running : .pending, nil)
    }

    /// Why it has not completed, followed by the undos that have failed.
    var error: String? {
        end?.error.map { [$0, undoError].compactMap { $0 }.joined(separator: "; ") }
    }

    /// The first cleanups and undos that have failed; nil if there are none.
    var undoError: String? {
        var failed = cleanupErrors
        failed += steps.indices.compactMap { at in
            undo(ofStep: at)?.error.map { "the undo of \(workflow.steps[at].id) has failed: \($0)" }
        }
        return failed.isEmpty ? nil : failed.prefix(10).joined(separator: "; ")
    }

}
