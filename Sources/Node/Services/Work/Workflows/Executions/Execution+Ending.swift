import CRDT
import JSON
import ServiceKit

/// Decides how an execution ends.
///
/// The coordinators on both sides of a partition may each write an ending. An ending holds while its reason follows from
/// the merged fields, and the earliest one that holds counts. Three rules keep this in line with the agents' work:
///
/// - An undo or a cleanup that was handed out is a point of no return. No completion holds after it, even if a merge overrules the
///   timeout or the cancellation that led to it.
/// - The exception is the cleanup of a step that has a result from another side. The result's line of the journal counts,
///   so that side's completion counts too.
/// - A failure or cancellation that counts is suspended while finished work remains to be undone. It keeps its rank
///   meanwhile, so a later completion on another side does not replace it.
extension Execution {
    /// Why an execution undoes its steps instead of completing. If several reasons apply, the first case counts.
    enum Reversal: Equatable, Sendable {
        /// A client or its schedule has cancelled it.
        case cancelled(by: Name, atMs: UInt64)
        /// Its deadline has passed.
        case expired(atMs: UInt64)
        /// Its parent no longer needs it.
        case orphaned(atMs: UInt64)
        case stepFailed
        /// A merge has overruled one of the other reasons, but an undo had already been handed out.
        case undoBegun

        /// When the running attempts were told to stop; nil if they may finish.
        var cancelledMs: UInt64? {
            switch self {
            case .cancelled(_, let atMs), .expired(let atMs), .orphaned(let atMs): atMs
            case .stepFailed, .undoBegun: nil
            }
        }

        var status: Status {
            switch self {
            case .cancelled, .orphaned: .cancelled
            case .expired, .stepFailed, .undoBegun: .failed
            }
        }
    }

    /// The facts that `fold` has derived from the parts, against which the written endings are tested.
    struct Evidence {
        /// An ending for each failed step that fails the execution, in the order of the steps.
        var failures: [ExecutionEnd] = []
        var hasBegunUndo = false
    }

    /// The basis of the ending for `Reversal.undoBegun`.
    private static let undoBegunBasis = Basis.start.adding(-1)

    /// Whether its running attempts and children are told to stop.
    var isCancelled: Bool { reversal?.cancelledMs != nil }

    /// The time by which it must end; nil if there is none, if it only undoes its steps, or while a restore has paused it.
    var deadlineMs: UInt64? {
        let applies =
            switch reversal {
            case nil: true
            case .stepFailed, .undoBegun: openParts.first?.value.isDraining == true
            case .cancelled, .expired, .orphaned: false
            }
        return applies && !isPausedByRestore ? expiresMs : nil
    }

    /// The written endings whose status the execution does not have and is not heading for.
    var overruledEnds: [ExecutionEnd] {
        let expected = expectedStatus
        return ends.values.filter { $0.status != expected }
    }

    /// Its final status, or the one that it will have after its undos; `running` if that is open.
    var expectedStatus: Status { end?.status ?? suspendedStatus ?? reversal?.status ?? .running }

    func findReversal(_ evidence: Evidence) -> Reversal? {
        if let cancellation {
            guard cancellation.state == .cancelled else { return .expired(atMs: cancellation.atMs) }
            return .cancelled(by: cancellation.by, atMs: cancellation.atMs)
        }
        if let orphanedMs { return .orphaned(atMs: orphanedMs) }
        if !evidence.failures.isEmpty { return .stepFailed }
        return evidence.hasBegunUndo ? .undoBegun : nil
    }

    /// Finds the ending that counts, or else the open parts and the ending that is due.
    mutating func conclude(_ evidence: Evidence) {
        var completion: ExecutionEnd?
        if evidence.failures.isEmpty, !evidence.hasBegunUndo, steps.allSatisfy(\.isOver) {
            let basis = steps.prefix(workflow.ownStepCount).reduce(Basis.start) { $0.adding($1.course) }
            completion = ExecutionEnd(status: .completed, basis: basis)
            completion?.output = outputDigest
            finalOutput = lastOutputs
        }
        var holding = ends.values.filter { holds($0, evidence, completion: completion) }
        if holding.count > 1, holding.contains(where: { $0.status == .completed }), hasSupersededCleanup {
            holding.removeAll { $0.status != .completed }
        }
        let first = holding.earliest
        if first?.status == .completed { reversal = nil }
        if reversal != nil { openUndos() }
        // An execution that was aborted cannot run its undos, so it does not wait for them.
        end = reversal == nil || openParts.isEmpty ? first : holding.filter(\.isAbort).earliest
        if end != nil {
            (openParts, windows) = ([:], [:])
        } else if openParts.isEmpty {
            outcome = dueEnd(evidence, completion: completion)
        } else {
            suspendedStatus = first?.status
        }
    }

    /// Whether the reason for a written ending follows from the merged fields.
    private func holds(_ end: ExecutionEnd, _ evidence: Evidence, completion: ExecutionEnd?) -> Bool {
        guard let basis = end.basis else { return true }
        if end.isProvisional, let cancellation, cancellation.stamp < end.stamp { return false }
        switch (end.status, reversal) {
        case (.running, _), (.paused, _): return false
        case (.completed, _): return basis == completion?.basis
        // The execution cannot continue anyway, so it keeps the ending that clients have seen.
        case (.failed, .undoBegun), (.cancelled, .undoBegun): return true
        case (.cancelled, _): return isCancelled
        case (.failed, .expired) where basis == .start: return true
        case (.failed, _) where basis == Self.undoBegunBasis: return evidence.hasBegunUndo
        case (.failed, _): return evidence.failures.contains { $0.basis == basis }
        }
    }

    /// The ending that the coordinator has to write when no part is open.
    private func dueEnd(_ evidence: Evidence, completion: ExecutionEnd?) -> ExecutionEnd? {
        switch reversal {
        case .cancelled(let by, _): return ExecutionEnd(status: .cancelled, error: "cancelled by \(by)", basis: .start)
        case .orphaned: return ExecutionEnd(status: .cancelled, error: "its parent no longer needs it", basis: .start)
        case .expired:
            let error =
                evidence.failures.first?.error ?? "it did not end within its timeout_ms of \(terms.timeoutMs ?? 0)"
            let cause = evidence.failures.first?.cause ?? WorkFailure(.deadline, error)
            return ExecutionEnd(status: .failed, error: error, cause: cause, basis: .start)
        case .undoBegun:
            return ExecutionEnd(
                status: .failed, error: "an undo had begun on one side of a partition, so it could not continue",
                basis: Self.undoBegunBasis)
        case .stepFailed, nil:
            var due = evidence.failures.first ?? completion
            due?.isProvisional = begunParts.contains { result($0)?.isTimeout ?? failure($0)?.isProvisional ?? false }
            return due
        }
    }

    /// The steps whose outputs form the output of the execution.
    private var lastSteps: [Int] {
        let followed = workflow.steps.reduce(into: Set<Int>()) { $0.formUnion($1.dependsOn) }
        let last = steps.indices.filter { !followed.contains($0) && steps[$0].status != .skipped }
        guard last.isEmpty, let only = steps.lastIndex(where: { $0.status == .completed }) else { return last }
        return [only]
    }

    private var lastOutputs: JSONValue {
        let last = lastSteps
        return last.count == 1 ? steps[last[0]].output : .object(last.map { (workflow.steps[$0].id, steps[$0].output) })
    }

    private var outputDigest: Basis { lastSteps.reduce(.start) { $0.adding($1).adding(steps[$1].digest) } }

    /// Whether it is completed, but with another output than some node has completed it with.
    var hasOverruledOutput: Bool {
        guard end?.status == .completed else { return false }
        let digest = outputDigest
        return ends.values.contains { $0.status == .completed && $0.output != digest }
    }
}

extension Sequence<ExecutionEnd> {
    fileprivate var earliest: ExecutionEnd? { self.min { $0.stamp < $1.stamp } }
}
