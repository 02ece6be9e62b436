import CRDT
import Engine
import JSON
import ServiceKit

extension Execution {
    /// A start, a journal or a part of an ending, that a client may have seen, and that a merge has changed.
    enum Overruled: Equatable {
        /// The status of an ending, or of an accepted cancellation.
        case status(Status)
        /// The output of an execution that is still completed.
        case output
        /// A lost `ExecutionStart`, or one of its steps with void work if `step` is not empty.
        case start(key: String, step: String, lost: String)
        case line(AbandonedLine, part: String)

        var isStart: Bool { if case .start = self { true } else { false } }

        var key: String {
            switch self {
            case .status(let status): status.rawValue
            case .output: "output"
            case .start(let key, let step, _): "start.\(key).\(step)"
            case .line(let line, _): line.key
            }
        }
    }

    var overruled: [Overruled] {
        var lost = overruledEnds.map(\.status)
        if end?.status == .completed, cancellation?.state == .cancelled { lost.append(.cancelled) }
        if lost.count > 1 { lost = Status.allCases.filter(lost.contains) }
        let endings: [Overruled] = lost.map(Overruled.status) + (hasOverruledOutput ? [.output] : [])
        return endings + overruledStarts
    }

    /// The elements of `overruled`, and the abandoned lines, that no node is known to have reported.
    var unreportedOverruled: [Overruled] {
        var found = overruled.filter { !reported.contains($0.key) }
        for part in branchedParts.sorted() {
            for line in task(part)?.abandonedLines(except: reported) ?? [] { found.append(.line(line, part: part)) }
        }
        return found
    }
}

/// Finds and reports the conflicts that a partition has left in an execution.
enum ExecutionConflicts {
    /// The results and timeouts since a time that a merge has overruled, for the report after a partition.
    static func conflicts(in parts: Set<String>, sinceMs: UInt64, _ execution: Execution) -> [Conflict] {
        var found: [Conflict] = []
        func describe(_ agent: Name, _ token: FencingToken) -> String {
            "done\(agent.isEmpty ? "" : " by \(agent)"), token \(token.rawValue)"
        }
        for part in parts.sorted() {
            let (kept, failure, task) = (execution.result(part), execution.failure(part), execution.task(part))
            func note(_ kind: Conflict.Kind, kept text: String? = nil, lost: String) {
                let progress =
                    execution.isRunning(part)
                    ? "running" : execution.decision(part) == nil && task == nil ? "not done" : "waiting"
                let state = text ?? kept.map { describe($0.agent, $0.token) } ?? failure?.reason ?? progress
                found.append(Conflict(kind: kind, subject: execution.id.text, detail: part, kept: state, lost: lost))
            }
            let repeated: Conflict.Kind = kept == nil ? .voidResult : .doubleExecution
            for other in ((execution.results[part] ?? []) + (execution.voidResults[part] ?? [])).sorted(by: {
                $0.stamp < $1.stamp
            })
            where other.stamp != kept?.stamp && other.atMs >= sinceMs {
                if !other.agent.isEmpty { note(repeated, lost: describe(other.agent, other.token)) }
                if other.isTimeout, kept?.isTimeout == false { note(.overruledTimeout, lost: "timeout") }
            }
            let lost =
                execution.tasks[part]?.records.flatMap {
                    $0.key == execution.tasks[part]?.basis ? $0.value.losingResults : $0.value.results
                } ?? []
            for other in lost.sorted(by: { ($0.token, $0.agent) < ($1.token, $1.agent) })
            where !other.isLate && other.writtenMs >= sinceMs {
                note(repeated, lost: describe(other.agent, other.token))
            }
            found +=
                task?.journalConflicts(in: execution.id, part: part, sinceMs: sinceMs, reported: execution.reported)
                ?? []
            guard failure == nil else { continue }
            let round = execution.round(ofPart: part)
            for other in execution.decisions[part] ?? []
            where other.round >= round && other.isProvisional && other.state == .failed && other.atMs >= sinceMs {
                note(.overruledTimeout, lost: other.reason ?? "timeout")
            }
            for other in task?.claims ?? []
            where other.round >= round && other.state == .failed && !other.isReported && other.atMs >= sinceMs {
                note(.overruledTimeout, lost: other.reason ?? "timeout")
            }
        }
        return found
    }

    static func reportOverruled(_ execution: Execution, _ tx: inout Transaction) throws(NodeError) {
        func conflict(_ kind: Conflict.Kind, _ detail: String, kept: String, lost: String) -> Conflict {
            Conflict(kind: kind, subject: execution.id.text, detail: detail, kept: kept, lost: lost)
        }
        for change in execution.unreportedOverruled {
            let found =
                switch change {
                case .status(let status):
                    conflict(.overruledEnding, "status", kept: execution.expectedStatus.rawValue, lost: status.rawValue)
                case .output: conflict(.overruledEnding, "output", kept: "its current output", lost: "another output")
                case .start(_, let step, let other):
                    conflict(.doubleStart, step, kept: execution.terms.workflowAndVersion, lost: other)
                case .line(let line, let part): line.conflict(in: execution.id, part: part)
                }
            try tx.report(found, in: DocumentKind.execution.name(execution.id), as: change.key)
        }
    }
}
