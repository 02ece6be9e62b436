import Access
import CRDT
import Engine
import JSON
import Kit
import Tasks

/// One of the requests that have started an execution.
///
/// There are several if nodes that could not reach each other have started one id with different workflows, versions or
/// inputs. Each is kept in a field of its own. The start under which the execution first ended counts, so a retry
/// cannot reopen it. Until there is an ending the latest counts, because a client retries after a failed request.
///
/// The steps that only a lost version has are added to the workflow as skipped steps, so the usual rules undo them.
struct ExecutionStart: Sendable {
    /// See `ExecutionTerms.key`.
    let key: Name
    let terms: ExecutionTerms
    let workflow: Workflow

    private static let stored = Table(.execution, "terms", ExecutionTerms.jsonType)
    fileprivate static let ends = Table(.execution, ExecutionField.end.rawValue, ExecutionEnd.jsonType)

    /// The stored starts of an execution. The first one counts.
    static func ranked(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Table<ExecutionTerms>.Entry] {
        let starts = try stored.entries(of: id, tx).sorted { $0.field.stamp > $1.field.stamp }
        guard starts.count > 1 else { return starts }
        let firstEnd = try ends.entries(of: id, tx).min { $0.field.stamp < $1.field.stamp }
        let ended: Name? = firstEnd?.value.start
        return starts.filter { $0.key == ended } + starts.filter { $0.key != ended }
    }
}

extension ExecutionTerms {
    /// The name of its field, after the prefix. Of two starts with the same key, the later overwrites the earlier.
    ///
    /// A child's input is left out: it comes from its parent's results, which do not count for a `Basis` either.
    var key: String {
        let identity: [JSONValue] = [.name(workflow), .string(version), parent == nil ? input : JSONValue.null]
        return Basis(digesting: JSONValue.array(identity)).text
    }

    /// Whether two starts ask for the same work, possibly with different versions of the workflow.
    func isSameRequest(as other: ExecutionTerms) -> Bool {
        workflow == other.workflow && (parent != nil || input.means(other.input))
    }

    var workflowAndVersion: String { "workflow \(workflow), version \(version)" }
}

extension Execution {
    /// - Parameter starts: At least one, in the order of `ExecutionStart.ranked`.
    init(
        _ id: Name, starts: [ExecutionStart], created: HybridTimestamp, _ fields: [DocumentMap.Field], _ meter: Meter
    ) throws(NodeError) {
        var (terms, workflow) = (starts[0].terms, starts[0].workflow)
        // An undo is rendered with the input that counts, so the steps of a different request are only reported.
        for lost in starts.dropFirst() where lost.terms.isSameRequest(as: starts[0].terms) {
            guard workflow.addUndoableSteps(of: lost.workflow) else { continue }
            // The added undos must not gain the rights of other authors.
            terms.definers += [lost.terms.author] + lost.terms.definers
            terms.definers = terms.definers(adding: starts[0].terms.definer)
        }
        try self.init(id, terms, workflow, created: created, fields, meter)
        startKey = starts[0].key
        lostStarts = Array(starts.dropFirst())
    }

    /// Whether a new field may change which start counts, so that the execution has to be read again.
    func mayChangeStart(_ field: DocumentMap.Field) -> Bool {
        field.name.utf8.starts(with: ExecutionField.termsPrefix.utf8)
            || !lostStarts.isEmpty && field.name.utf8.starts(with: ExecutionStart.ends.prefix.utf8)
    }

    /// Each lost start, and its finished steps with an undo that the start that counts does not cover. A step has a
    /// report of its own, because its result may arrive later.
    var overruledStarts: [Overruled] {
        guard !lostStarts.isEmpty else { return [] }
        let finished = Set(begunParts.filter(hasAnyResult).map { part in String(part.prefix { $0 != "." }) })
        let covered = Set(workflow.steps.prefix(workflow.ownStepCount).filter { $0.undo != nil }.map(\.id))
        var found: [Overruled] = []
        for start in lostStarts {
            let isSameRequest = start.terms.isSameRequest(as: terms)
            // The inputs differ only in their spelling.
            if isSameRequest, start.terms.version == terms.version { continue }
            let hasOtherInput = !isSameRequest && !start.terms.input.means(terms.input)
            let lost = start.terms.workflowAndVersion + (hasOtherInput ? ", with another input" : "")
            found.append(.start(key: start.key.text, step: "", lost: lost))
            for step in start.workflow.steps where step.undo != nil && finished.contains(step.id) {
                if isSameRequest, covered.contains(step.id) { continue }
                found.append(.start(key: start.key.text, step: step.id, lost: lost))
            }
        }
        return found
    }

    /// Whether a part was finished on any basis.
    private func hasAnyResult(_ part: String) -> Bool {
        if results[part]?.isEmpty == false || voidResults[part]?.isEmpty == false { return true }
        return tasks[part]?.records.values.contains { !$0.results.isEmpty } ?? false
    }

    /// The basis for a step of a lost start: one on which it was begun, so that a running attempt can still report the
    /// result that has to be undone.
    func basis(ofLostParts parts: [String]) -> Basis {
        var found: [Basis] = []
        for part in parts {
            if let records = tasks[part]?.records { found += records.keys }
            for decision in decisions[part] ?? [] { found.append(decision.basis) }
            for decision in voidDecisions[part] ?? [] { found.append(decision.basis) }
            found += (results[part] ?? []).compactMap(\.basis)
            found += (voidResults[part] ?? []).compactMap(\.basis)
        }
        return found.min { $0.text < $1.text } ?? .start
    }
}
