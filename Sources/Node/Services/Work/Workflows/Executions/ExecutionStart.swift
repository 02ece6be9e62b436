import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// One of the requests that have started an execution.
///
/// There are several if nodes that could not reach each other have started one id with different workflows, versions or
/// inputs. Each is kept in a field of its own. The start under which the execution first ended counts, so a retry
/// cannot reopen it. Until there is an ending the latest counts, because a client retries after a failed request.
///
/// A `Basis` covers the request and the step's definition, so the work of a lost start counts only if it is the same
/// work. The rest is void and is reported. The usual rules undo it if its undo is the same (`Execution.undoTag`). For
/// that, the steps that only a lost version has are added to the workflow as skipped steps.
struct ExecutionStart: Sendable {
    /// See `ExecutionTerms.key`.
    let key: Name
    let terms: ExecutionTerms
    let workflow: Workflow

    private static let stored = Table(.execution, "terms", ExecutionTerms.jsonType)
    fileprivate static let ends = Table(.execution, ExecutionField.end.rawValue, ExecutionEnd.jsonType)

    /// The stored starts of an execution. The first one counts.
    static func ranked(in fields: [DocumentMap.Field], _ meter: Meter) throws(NodeError) -> [Table<ExecutionTerms>
        .Entry]
    {
        let starts = try stored.entries(in: fields).sorted { $0.field.stamp > $1.field.stamp }
        meter.charge(steps: starts.map(\.field).parseSteps)
        guard starts.count > 1 else { return starts }
        let firstEnd = try ends.entries(in: fields).min { $0.field.stamp < $1.field.stamp }
        let ended: Name? = firstEnd?.value.start
        return starts.filter { $0.key == ended } + starts.filter { $0.key != ended }
    }
}

extension ExecutionTerms {
    /// A hash of the work that was requested, without the version of the workflow.
    ///
    /// A child's input is left out: it comes from its parent's results, which do not count for a `Basis` either.
    var requestDigest: Basis {
        let request: [JSONValue] = [.name(workflow), parent == nil ? input : JSONValue.null]
        return Basis(meaningOf: JSONValue.array(request)).adding(forkDigest ?? Basis.start)
    }

    /// A hash of the caller who, besides operators, may answer an approval without `by`. It is left out for a call,
    /// which each attempt at the parent's step may start as another caller.
    var approver: Basis {
        guard call == nil, let account = definer.account else { return Basis.start }
        let names: [JSONValue] = [.name(account), .name(definer.subject)]
        return Basis(digesting: JSONValue.array(names))
    }

    /// The name of its field, after the prefix. Of two starts with the same key, the later overwrites the earlier, so
    /// the key covers everything in the terms on which a `Basis` depends.
    var key: String { startKey(withRequest: requestDigest).text }

    /// `key`, for a caller that already has the `requestDigest`.
    func startKey(withRequest request: Basis) -> Name {
        let versionDigest = Basis(digesting: JSONValue.string(version))
        return Name(request.adding(versionDigest).adding(approver).text)
    }

    var workflowAndVersion: String { "workflow \(workflow), version \(version)" }
}

extension Execution {
    /// - Parameter starts: At least one, in the order of `ExecutionStart.ranked`.
    init(
        _ id: Name, starts: [ExecutionStart], created: HybridTimestamp, _ fields: [DocumentMap.Field], _ meter: Meter
    ) throws(NodeError) {
        let fields = OriginalTimes.applied(to: fields)
        var (terms, workflow) = (starts[0].terms, starts[0].workflow)
        // An undo is rendered with the input that counts, so the steps of a different request are only reported.
        for lost in starts.dropFirst() where lost.terms.requestDigest == starts[0].terms.requestDigest {
            guard workflow.addUndoableSteps(of: lost.workflow) else { continue }
            // The added undos must not gain the rights of other authors.
            terms.definers += [lost.terms.author] + lost.terms.definers
            terms.definers = terms.definers(adding: starts[0].terms.definer)
        }
        try self.init(id, terms, workflow, created: created, fields, meter)
        lostStarts = Array(starts.dropFirst())
    }

    /// Whether a new field may change which start or round counts, so that the execution has to be read again.
    func mayChangeStart(_ field: DocumentMap.Field) -> Bool {
        field.name.utf8.starts(with: ExecutionField.termsPrefix.utf8) || field.name == ExecutionField.incarnation.name
            || field.name.utf8.starts(with: ExecutionRetry.stored.prefix.utf8)
            || OriginalTimes.isTable(field.name)
            || !lostStarts.isEmpty && field.name.utf8.starts(with: ExecutionStart.ends.prefix.utf8)
    }

    /// Each lost start, and its steps with work that has begun and does not count. A step has a report of its own,
    /// because its fields may arrive later.
    var overruledStarts: [Overruled] {
        guard !lostStarts.isEmpty else { return [] }
        var begun: [String: Set<Basis>] = [:]
        for part in begunParts {
            let step = String(part.prefix { $0 != "." })
            begun[step, default: []].formUnion(begunBases(of: part))
        }
        for at in 0..<workflow.ownStepCount { begun[workflow.steps[at].id]?.remove(steps[at].basis) }
        var found: [Overruled] = []
        for start in lostStarts {
            let request = start.terms.requestDigest.adding(incarnation: incarnation)
            let hasOtherInput = request != requestDigest && !start.terms.input.means(terms.input)
            let lost = start.terms.workflowAndVersion + (hasOtherInput ? ", with another input" : "")
            found.append(.start(key: start.key.text, step: "", lost: lost))
            for step in start.workflow.steps where step.work.isTask || step.work.isChild || step.undo != nil {
                let tag = request.adding(step.undoLineage)
                guard let bases = begun[step.id], bases.contains(where: { $0.hasTag(tag) }) else { continue }
                found.append(.start(key: start.key.text, step: step.id, lost: lost))
            }
        }
        return found
    }

    /// The bases on which a part was handed out, begun or finished. They may repeat, and are in no fixed order.
    func begunBases(of part: String) -> [Basis] {
        var found: [Basis] = []
        for (basis, record) in tasks[part]?.records ?? [:] {
            if Execution.wasHandedOut(record) || !record.results.isEmpty { found.append(basis) }
        }
        for decision in decisions[part] ?? [] { found.append(decision.basis) }
        for decision in voidDecisions[part] ?? [] { found.append(decision.basis) }
        found += (results[part] ?? []).compactMap(\.basis)
        found += (voidResults[part] ?? []).compactMap(\.basis)
        return found
    }

    /// The basis for a step of a lost start: one on which it was begun, so that a running attempt can still report the
    /// result that has to be undone.
    func lostBasis(of parts: [String], tag: Basis) -> Basis {
        var found: [Basis] = []
        for part in parts { found += begunBases(of: part).filter { $0.hasTag(tag) } }
        return found.min { $0.text < $1.text } ?? .start
    }
}
