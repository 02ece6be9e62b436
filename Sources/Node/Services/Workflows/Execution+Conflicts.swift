import CRDT
import Engine
import JSON
import Kit
import Tasks

extension Execution {
    /// The statuses of the endings and of the cancellation that a merge has overruled, sorted. A client may have seen any
    /// of them.
    var overruled: [Status] {
        var all = overruledEnds.map(\.status)
        if end?.status == .completed, cancellation?.state == .cancelled { all.append(.cancelled) }
        return all.count < 2 ? all : Status.allCases.filter(all.contains)
    }

    /// The statuses in `overruled` that no node is known to have reported.
    func unreportedEndings(_ tx: borrowing Transaction) -> [Status] {
        overruled.filter { !tx.isReported($0.rawValue, in: DocumentKind.execution.name(id)) }
    }

    func reportEndings(_ tx: inout Transaction) throws(NodeError) {
        for status in unreportedEndings(tx) {
            let conflict = Conflict(
                kind: .overruledEnding, subject: id.text, detail: "status", kept: expectedStatus.rawValue,
                lost: status.rawValue)
            try tx.report(conflict, in: DocumentKind.execution.name(id), as: status.rawValue)
        }
    }

    /// The results and timeouts since a time that a merge has overruled, for the report after a partition.
    func conflicts(in parts: Set<String>, sinceMs: UInt64) -> [Conflict] {
        var found: [Conflict] = []
        func describe(_ agent: Name, _ token: FencingToken) -> String {
            "done\(agent.isEmpty ? "" : " by \(agent)"), token \(token.rawValue)"
        }
        for part in parts.sorted() {
            let (kept, failure, task) = (result(part), failure(part), task(part))
            func note(_ kind: Conflict.Kind, kept text: String? = nil, lost: String) {
                let progress =
                    isRunning(part) ? "running" : decision(part) == nil && task == nil ? "not done" : "waiting"
                let state = text ?? kept.map { describe($0.agent, $0.token) } ?? failure?.reason ?? progress
                found.append(Conflict(kind: kind, subject: id.text, detail: part, kept: state, lost: lost))
            }
            let repeated: Conflict.Kind = kept == nil ? .voidResult : .doubleExecution
            for other in ((results[part] ?? []) + (voidResults[part] ?? [])).sorted(by: { $0.stamp < $1.stamp })
            where other.stamp != kept?.stamp && other.atMs >= sinceMs {
                if !other.agent.isEmpty { note(repeated, lost: describe(other.agent, other.token)) }
                if other.isTimeout, kept?.isTimeout == false { note(.overruledTimeout, lost: "timeout") }
            }
            let lost =
                tasks[part]?.records.flatMap {
                    $0.key == tasks[part]?.basis ? $0.value.losingResults : $0.value.results
                } ?? []
            for other in lost.sorted(by: { ($0.token, $0.agent) < ($1.token, $1.agent) })
            where !other.isLate && other.writtenMs >= sinceMs {
                note(repeated, lost: describe(other.agent, other.token))
            }
            guard failure == nil else { continue }
            for other in decisions[part] ?? []
            where other.isProvisional && other.state == .failed && other.atMs >= sinceMs {
                note(.overruledTimeout, lost: other.reason ?? "timeout")
            }
            for other in task?.claims ?? [] where other.state == .failed && !other.isReported && other.atMs >= sinceMs {
                note(.overruledTimeout, lost: other.reason ?? "timeout")
            }
        }
        return found
    }
}
