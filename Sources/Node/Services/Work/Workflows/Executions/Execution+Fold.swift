import CRDT
import JSON
import ServiceKit

/// Derives the state of the steps from the fields.
extension Execution {
    /// The progress through the elements of a `for_each` or of its undo. At most `max_parallel` of them are open.
    struct Window: Sendable {
        let isUndo: Bool
        var openCount = 0
        /// The indices of the unfinished elements that are not open yet. `order` may also have finished ones.
        var pending: Set<Int>, order: ArraySlice<Int>
    }

    /// Computes everything from the fields, in time proportional to the number of parts.
    mutating func fold(_ meter: Meter) {
        let (fuel, questionFuel) = (Fuel(), Fuel())
        defer {
            meter.charge(steps: fuel.used + questionFuel.used + 20 * steps.count + 10 * (tasks.count + decisions.count))
        }
        steps = .init(repeating: StepState(), count: workflow.steps.count)
        (openParts, windows, end, outcome, finalOutput, expiredWaits) = ([:], [:], nil, nil, .null, [])
        (suspendedStatus, reversal, voidUndos, repeatedUndos, questions) = (nil, nil, [:], [], [:])
        changes.isWide = true
        var parts = [[String]](repeating: [], count: steps.count)
        var undoParts: [(name: String, step: Int)] = []
        for name in begunParts {
            guard let (at, isUndo, _) = parse(name) else { continue }
            if isUndo { undoParts.append((name, at)) } else { parts[at].append(name) }
        }
        var evidence = Evidence(hasBegunUndo: hasBegunCleanup || undoParts.contains { isBegunUndo($0.name) })
        for at in workflow.order {
            let tag = undoTag(ofStep: at)
            let basis: Basis =
                workflow.isLost(at)
                ? lostBasis(of: parts[at], tag: tag) : basisFromDependencies(of: at, fuel).tagged(tag)
            steps[at].basis = basis
            for name in parts[at] { setAsideVoid(name, keeping: basis) }
            do throws(NodeError) {
                steps[at] = try begin(at, fuel)
                if steps[at].hasBegun {
                    if workflow.steps[at].isApproval {
                        for part in self.parts(ofStep: at) { bindApproval(part, keeping: basis, questionFuel) }
                    }
                    sortParts(ofStep: at, fuel)
                }
            } catch {
                steps[at] = StepState(status: .failed, error: SecretScrubber.clean(error.message))
                steps[at].code = WorkFailure.Code(error)
            }
            steps[at].basis = basis
            if steps[at].status != .skipped { steps[at].handled = handledFailures(before: at) }
            guard steps[at].status == .failed else { continue }
            noteExpiredWaits(parts[at], of: at)
            guard workflow.steps[at].onFailure == .fail else { continue }
            let version = parts[at].reduce(0) { $0 + (failure($1)?.version ?? 0) }
            evidence.failures.append(
                ExecutionEnd(
                    status: .failed, error: "\(workflow.steps[at].id): \(steps[at].error ?? "failed")",
                    cause: failure(ofStep: at),
                    basis: basis.adding(at).adding(version).adding(steps[at].digest)))
        }
        reversal = findReversal(evidence)
        for at in steps.indices where reversal != nil {
            findVoidWork(in: parts[at], ofStep: at, fuel)
            guard workflow.steps[at].undo?.work.isApproval == true else { continue }
            for part in self.undoParts(ofStep: at) {
                bindApproval(part, keeping: basis(ofPart: part.name, step: at), questionFuel)
            }
        }
        for (name, at) in undoParts { setAsideVoid(name, keeping: basis(ofPart: name, step: at)) }
        conclude(evidence)
        followReceivers(tasks.keys)
    }

    /// Follows the changes of parts that leave their steps unfinished: a claim, a heartbeat, or the end of an element of a
    /// `for_each`. The last of these lets the step's *window*, its set of open elements, take the next ones.
    ///
    /// - Returns: False if the changes may have further consequences. `fold` must then replace the half-updated state.
    mutating func advanceWindows(after changed: Set<String>, _ meter: Meter) -> Bool {
        var moved: Set<Int> = []
        for name in changed {
            guard let part = openParts[name] ?? part(name) else { return false }
            setAsideVoid(name, keeping: basis(part))
            switch progress(of: part) {
            case .unfinished: continue
            case .decisive: return false
            case .elementEnded(let index):
                windows[part.step]?.pending.remove(index)
                if openParts.removeValue(forKey: name) != nil { windows[part.step]?.openCount -= 1 }
                moved.insert(part.step)
            }
        }
        let fuel = Fuel()
        defer { meter.charge(steps: fuel.used + 20 * changed.count) }
        for at in moved { changes.parts.formUnion(fillWindow(ofStep: at, fuel)) }
        return moved.allSatisfy { windows[$0]?.openCount != 0 }
    }

    /// The consequences of a write about one part.
    private enum Progress {
        /// It is still open, or still waits for its turn.
        case unfinished
        /// It leaves its window, and the rest of its step is unaffected.
        case elementEnded(index: Int)
        /// It may change the state of a step or of the execution.
        case decisive
    }

    private func progress(of part: Part) -> Progress {
        if part.isDraining, cancellation(of: part) != nil, !isReopenedForCleanup(part) { return .unfinished }
        if tasks[part.name]?.records.values.contains(where: { $0.cancellation != nil }) == true { return .decisive }
        if part.isDraining || repeatedUndos.contains(part.name) { return .decisive }
        guard isOver(part.name) else { return openParts[part.name] != nil || isPending(part) ? .unfinished : .decisive }
        guard let index = part.index, windows[part.step]?.isUndo == part.isUndo else { return .decisive }
        let failsStep = !part.isUndo && workflow.steps[part.step].onFailure == .fail && error(of: part) != nil
        return failsStep ? .decisive : .elementEnded(index: index)
    }

    /// Whether a part waits for its turn in a `for_each`.
    func isPending(_ part: Part) -> Bool {
        guard let index = part.index, windows[part.step]?.isUndo == part.isUndo else { return false }
        return windows[part.step]?.pending.contains(index) == true
    }

    /// Opens the unfinished parts of a step, as far as `max_parallel` allows.
    mutating func open(_ parts: [Part], ofStep at: Int, _ fuel: Fuel) {
        guard parts[0].index != nil else { return openParts[parts[0].name] = named(parts[0], fuel) }
        let order = parts.compactMap(\.index)
        windows[at] = Window(isUndo: parts[0].isUndo, pending: Set(order), order: order[...])
        _ = fillWindow(ofStep: at, fuel)
    }

    /// Returns the parts that it has opened.
    private mutating func fillWindow(ofStep at: Int, _ fuel: Fuel) -> [String] {
        guard var window = windows.removeValue(forKey: at) else { return [] }
        var opened: [String] = []
        while window.openCount < workflow.steps[at].maximumParallel, let index = window.order.popFirst() {
            guard window.pending.remove(index) != nil else { continue }
            let part = named(part(ofStep: at, index: index, isUndo: window.isUndo), fuel)
            openParts[part.name] = part
            opened.append(part.name)
            window.openCount += 1
        }
        windows[at] = window
        return opened
    }

    /// The request and the step's definition count, so different work of a lost `ExecutionStart` is void.
    /// Outputs do not count, or a step would run again whenever both sides of a partition had done its predecessor. The
    /// list of a `for_each` counts, because a different list is different work.
    func basisFromDependencies(of at: Int, _ fuel: Fuel) -> Basis {
        let step = workflow.steps[at]
        var own = requestDigest.adding(step.digest)
        if case .approval(_, let approvers, _, _) = step.work, approvers.isEmpty { own = own.adding(terms.approver) }
        let basis: Basis = step.dependsOn.reduce(own) { $0.including(steps[$1].course) }
        guard !step.dependsOn.isEmpty, step.dependsOn.allSatisfy({ steps[$0].isOver }),
            let list = try? step.forEach?.value(in: scope(ofStep: at, fuel)).encoded()
        else { return basis }
        // If this exhausts the fuel, `begin` fails the step.
        try? fuel.spend(bytes: list.count)
        return basis.adding(Basis(digesting: list))
    }

    /// The digest of a question that cannot be rendered. Asking it fails its part.
    static let unknownQuestion = Basis.start

    /// Sets aside the requests and answers of an approval that were about another question.
    ///
    /// A basis ignores outputs, so a merge can change a question although its basis holds. The part is then open again.
    /// The question is no part of the basis, so the work of later steps counts again once it has the same outcome.
    private mutating func bindApproval(_ part: Part, keeping basis: Basis, _ fuel: Fuel) {
        guard case .approval(let question, _, _, _) = work(part) else { return }
        let text = try? question.render(in: scope(part, fuel), limit: Executions.maximumQuestionBytes)
        questions[part.name] = text.map { Basis(digesting: $0) } ?? Self.unknownQuestion
        setAsideVoid(part.name, keeping: basis)
    }

    /// Separates the fields of a part whose basis and question hold from the void ones.
    mutating func setAsideVoid(_ part: String, keeping basis: Basis) {
        if let all = tasks[part], all.basis != basis {
            tasks[part] = PartTasks(
                records: all.records, basis: basis, result: all.records[basis]?.result.map(PartResult.init))
        }
        func separate<Field>(
            _ valid: inout [String: [Field]], _ void: inout [String: [Field]], _ holds: (Field) -> Bool
        ) {
            guard let known = valid[part], void[part] != nil || !known.allSatisfy(holds) else { return }
            let all = known + (void[part] ?? [])
            (valid[part], void[part]) = (all.filter(holds), all.filter { !holds($0) })
        }
        let question = questions[part]
        func isCurrent(_ asked: Basis?) -> Bool { asked == nil || question == nil || asked == question }
        separate(&decisions, &voidDecisions) { $0.basis == basis && isCurrent($0.question) }
        separate(&results, &voidResults) { $0.basis ?? basis == basis && isCurrent($0.question) }
    }

    private mutating func noteExpiredWaits(_ names: [String], of at: Int) {
        guard case .event = workflow.steps[at].work else { return }
        let fuel = Fuel()
        for name in names.sorted() {
            guard failure(name)?.isProvisional == true, let decision = decision(name),
                let part = part(name).map({ named($0, fuel) })
            else { continue }
            expiredWaits.append((part, decision.untilMs))
        }
    }

    private func handledFailures(before at: Int) -> Set<Int> {
        var handled: Set<Int> = []
        for other in workflow.steps[at].rescues where steps[other].status == .failed { handled.insert(other) }
        for other in workflow.steps[at].dependsOn { handled.formUnion(steps[other].handled) }
        return handled
    }

    /// Decides whether a step has to wait, is skipped, or begins.
    private func begin(_ at: Int, _ fuel: Fuel) throws(NodeError) -> StepState {
        guard !workflow.isLost(at) else { return StepState(status: .skipped) }
        let step = workflow.steps[at]
        let before = step.dependsOn.map { (number: $0, view: steps[$0]) }
        guard before.allSatisfy(\.view.isOver) else { return StepState() }
        // A step that handles failures runs if one of those steps has failed. Their other dependents are skipped.
        let isNeeded = step.rescues.isEmpty || step.rescues.contains { steps[$0].status == .failed }
        // A failure blocks all later steps, also through skipped ones, until they rejoin the step that has handled it.
        var blockers = before.reduce(into: Set<Int>()) { $0.formUnion($1.view.blockers) }.subtracting(
            handledFailures(before: at))
        for (number, other) in before where other.status == .failed {
            let isTolerated = step.rescues.contains(number) || workflow.steps[number].onFailure == .goOn
            if !isTolerated { blockers.insert(number) }
        }
        try fuel.spend(steps: before.count * blockers.count / 16)
        let isCutOff = !before.isEmpty && before.allSatisfy { $0.view.status == .skipped }
        guard isNeeded, blockers.isEmpty, !isCutOff else { return StepState(status: .skipped, blockers: blockers) }
        if let when = step.when, try !when.holds(in: scope(ofStep: at, fuel)) { return StepState(status: .skipped) }
        guard let list = step.forEach else { return StepState(hasBegun: true) }
        let value = try list.value(in: scope(ofStep: at, fuel))
        if value.isBlobReference { throw .insideBlob("for_each") }
        guard let items = value.elements, items.count <= Workflow.maximumParts else {
            throw .evaluation(
                "for_each: expected an array of at most \(Workflow.maximumParts) elements, found \(value.phrase)")
        }
        try fuel.spend(steps: 10 * items.count)
        return StepState(hasBegun: true, items: items)
    }

    /// Why a part counts as failed. That includes an approval that was not given.
    func error(of part: Part) -> String? {
        guard let result = result(part.name) else { return failure(part.name)?.reason }
        guard workflow.steps[part.step].isApproval, result.value["approved"] != .bool(true) else { return nil }
        return result.value["by"]?.string.map { "rejected by \($0.isEmpty ? "an operator" : $0)" }
            ?? "no approval arrived in time"
    }

    /// Ends a step that has begun, or opens its parts. The first failure ends it, unless its `on_fail` lets the other
    /// elements finish.
    private mutating func sortParts(ofStep at: Int, _ fuel: Fuel) {
        let (step, parts) = (workflow.steps[at], parts(ofStep: at))
        var (state, errors, unfinished) = (steps[at], [Int: String](), [Part]())
        for (index, part) in parts.enumerated() {
            let result = result(part.name)
            if let result { state.digest = state.digest.adding(result.digest) }
            errors[index] = error(of: part)
            if result == nil, errors[index] == nil { unfinished.append(part) }
        }
        if let first = errors.min(by: { $0.key < $1.key }), step.onFailure == .fail || unfinished.isEmpty {
            (state.status, state.error) = (.failed, first.value)
            if step.forEach != nil, step.onFailure != .fail {
                state.errors = parts.indices.map { .optional(errors[$0]) }
                state.error = "\(errors.count) of \(parts.count) elements failed; element \(first.key): \(first.value)"
            }
        } else if unfinished.isEmpty {
            state.status = .completed
        } else {
            return open(unfinished, ofStep: at, fuel)
        }
        // The steps that handle a failure can read the other elements' results, and the response to a rejected
        // approval.
        if state.status == .completed || step.isApproval || state.errors != nil {
            let values = parts.map { result($0.name)?.value ?? .null }
            state.output = step.forEach == nil ? values[0] : .array(values)
        }
        steps[at] = state
    }

    /// The status that clients see.
    func status(ofStep at: Int) -> StepStatus {
        guard steps[at].hasBegun, !steps[at].isOver else { return steps[at].status }
        let names = parts(ofStep: at).map(\.name)
        if names.contains(where: { openParts[$0] != nil && isRunning($0) }) { return .running }
        if names.contains(where: { openParts[$0]?.isDraining == true }) { return .waiting }
        guard end == nil, reversal == nil else { return .cancelled }
        return names.contains { !isOver($0) && (decision($0) != nil || task($0)?.decision != nil) }
            ? .waiting : .pending
    }
}
