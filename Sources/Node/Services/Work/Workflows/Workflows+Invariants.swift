import CRDT
import Engine
import JSON
import ServiceKit

extension Workflows {
    /// Larger executions are not compared with a fresh fold, which would make the work for a list quadratic.
    private static let maximumCheckedBytes = 64 << 10

    /// Checks the index's sums, and the execution that this input has last updated in place.
    package func checkInvariants(_ tx: borrowing Transaction) {
        precondition(
            executions.index.bytes >= 0 && executions.index.runningBytes.total >= 0,
            "the executions have \(executions.index.bytes) bytes, and the running ones \(executions.index.runningBytes.total)"
        )
        guard let (id, at) = executions.lastUpdate, at == tx.now, let cached = executions.cache[id] else { return }
        cached.checkInvariants()
        let name = DocumentKind.execution.name(id)
        var position = DocumentMap.ReadPosition()
        guard cached.byteCount <= Self.maximumCheckedBytes,
            executions.cache.version(of: id) == tx.documents.version(of: name),
            let fields = tx.documents.fields(of: name, after: &position),
            !fields.contains(where: { MovedDetails.isBookkeeping($0.name) }),
            let fresh = try? Execution(id, cached.terms, cached.workflow, created: cached.created, fields, Meter())
        else { return }
        let (updated, folded) = (cached.summary, fresh.summary)
        precondition(updated == folded, "execution \(id.shown) is cached as \(updated), but its fields give \(folded)")
    }
}

extension Execution {
    /// The derived state, which must not depend on the order or the batches in which the fields were read.
    struct Summary: Equatable {
        let status: Status, expectedStatus: Status, dueStatus: Status?
        let endStamp: HybridTimestamp?
        let reversal: Reversal?
        let steps: [StepStatus], courses: [Basis]
        let open: [String], draining: [String], bases: [Basis]
        let byteCount: Int, weight: Int
    }

    var summary: Summary {
        let open = open
        return Summary(
            status: status, expectedStatus: expectedStatus, dueStatus: outcome?.status, endStamp: end?.stamp,
            reversal: reversal, steps: steps.map(\.status), courses: steps.map { $0.course.adding($0.digest) },
            open: open.map(\.name), draining: open.filter(\.isDraining).map(\.name), bases: open.map(basis),
            byteCount: byteCount, weight: weight)
    }

    func checkInvariants() {
        let states = [end != nil, outcome != nil, !openParts.isEmpty].count { $0 }
        precondition(states == 1, "execution \(id.shown) must have an end, a due end or open parts: \(summary)")
        precondition(
            end?.status != .completed || reversal == nil && !begunParts.contains(where: isBegunUndo),
            "execution \(id.shown) is completed although it is undone: \(summary)")
        for (at, window) in windows {
            precondition(
                (1...workflow.steps[at].maximumParallel).contains(window.openCount),
                "step \(at) of execution \(id.shown) has \(window.openCount) open elements")
        }
    }
}
