import CRDT
import Engine
import JSON
import Kit
import Spending

/// The model calls of one finished part of an execution.
package struct PartUsage: Sendable {
    package let part: String
    package let agent: Name
    package let endMs: UInt64
    package let calls: [Usage]
}

/// The model calls of executions.
extension Workflows {
    /// The most calls of one part that a node records.
    private static let maximumCalls = 1_000

    /// Records a model call with the part that `task` names, if there is one.
    ///
    /// - Returns: Whether it is the first call of its execution.
    package mutating func record(_ usage: Usage, for task: Name, _ tx: inout Transaction) throws(NodeError) -> Bool {
        guard let (id, part) = Self.part(task, tx) else { return false }
        let isFirst = try execution(id, for: tx.caller, tx).usages.isEmpty
        let field = Stored(.execution, ExecutionField.own(ExecutionField.usage, part, tx), .list(of: .json))
        let earlier = try field.value(of: id, tx) ?? []
        let call = usage.json.merging(["model": .name(usage.model)])
        try tx.put(DocumentKind.execution.name(id), [field.set(earlier.suffix(Self.maximumCalls - 1) + [call])])
        return isFirst
    }

    /// The newest executions that match, without a check of grants.
    package func newestExecutions(
        _ limit: Int, where matches: (_ workflow: Name, _ created: HybridTimestamp, _ isCompleted: Bool) -> Bool
    ) -> [Name] { index.all.newest(limit, before: nil) { matches($0.workflow, $0.created, $0.status == .completed) } }

    /// The finished parts of an execution in the order of their names; nil if the caller cannot read it.
    package mutating func usage(of id: Name, _ tx: borrowing Transaction) -> (workflow: Name, parts: [PartUsage])? {
        do throws(NodeError) {
            let known = try execution(id, for: tx.caller, tx)
            let parts = known.results.keys.sorted().compactMap { part in
                known.result(part).map {
                    PartUsage(part: part, agent: $0.agent, endMs: $0.atMs, calls: Usage.all(in: known.usage(part)))
                }
            }
            return (known.terms.workflow, parts)
        } catch {
            if error.isUnreadableValue { tx.report(error, while: "reading the costs of execution \(id.shown)") }
            return nil
        }
    }

    /// The steps of a workflow that name their agent.
    package mutating func agentSteps(
        of name: Name, _ tx: borrowing Transaction
    ) throws(NodeError) -> [(id: String, agent: Name)] {
        try workflow(name, tx).1.steps.compactMap { step in step.agentName.map { (step.id, $0) } }
    }
}
