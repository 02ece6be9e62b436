import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The output and input of a running task (`hypha.tasks.ID.output` and `hypha.tasks.ID.input`), and requests that wait
/// for a task.
extension Tasks {
    // MARK: - Waiting

    /// Responds at once, or when the task is over or its agent asks a question.
    mutating func show(_ query: Read, _ tx: borrowing Transaction) throws(NodeError) -> Response<TaskView> {
        let state = try registry.readable(query.task, tx)
        let view = registry.view(of: state, tx).withTotals(registry.workflows.executions.index, tx)
        guard query.waitMs > 0, !state.needsAttention(at: tx.nowMs) else { return .ok(view) }
        return .wait(for: TaskRegistry.attention(query.task), ms: query.waitMs, else: .ok(view))
    }

    /// Responds with the events of a task after the cursor, or waits for the next one.
    mutating func follow(_ query: Follow, _ tx: inout Transaction) throws(NodeError) -> Response<TaskEvents> {
        let (task, waitMs) = (query.read.task, query.read.waitMs)
        let state = try registry.readable(task, tx)
        let view = registry.view(of: state, tx)
        var covered = VersionVector()
        if let cursor = query.cursor {
            do throws(DecodeError) { covered = try tx.events.vector(ofCursor: cursor) } catch {
                throw .badQuery("cursor", "expected the cursor of an earlier response, unchanged (\(error))")
            }
        }
        let (events, next) = try TaskFeed.page(of: state, after: covered, tx)
        let found = TaskEvents(task: view, events: events, cursor: tx.events.cursor(after: next), hasMore: next != nil)
        guard events.isEmpty, next == nil, waitMs > 0 else { return .ok(found) }
        followedUntil = max(followedUntil ?? tx.now, tx.call.startedAt.advanced(milliseconds: UInt64(waitMs)))
        return .wait(
            for: .correlation(task), TaskFeed.key(topic: TaskFeed.topic(of: task, .input)), ms: waitMs, else: .ok(found)
        )
    }
}
