import CRDT
import Engine
import JSON
import Kit

extension Tasks {
    /// Appends entries of the node's own, such as `accept` and `reset`, to the line that counts. Call it at the task's
    /// coordinator. No limit applies, so that an operator can always continue a task.
    @discardableResult
    package static func append(_ entries: [JournalEntry], to state: TaskState, _ tx: inout Transaction)
        throws(NodeError) -> JournalCommit.ID
    {
        let (commit, field, value) = JournalCommit.appending(
            entries, to: state.record.line, token: state.highest?.token ?? .lowest, isStrict: state.terms.strict,
            atMs: tx.nowMs)
        try write([.set(field: field, value: value)], in: state, &tx)
        return commit.id
    }
}
