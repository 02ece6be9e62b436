import Engine
import JSON
import ServiceKit

extension Tasks {
    package func measureAgents(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        registry.attemptMetrics.measure(into: &out, tx)
    }

    package func measure(into out: inout MetricsWriter) {
        out.family("tasks", .gauge, "Posted tasks, by status.")
        for status in TaskState.Status.allCases {
            out.sample(["status": status.rawValue], registry.board.index.all.count(of: status))
        }
        out.gauge(
            "tasks_timed", "Claims, pauses and deadlines whose timeout this node coordinates.",
            registry.documents.timedCount)
        out.gauge("workers", "Connections over which agents receive tasks.", registry.board.workers.count)
        out.gauge(
            "tasks_waiting", "Tasks and steps for which this node waits for an agent with capacity.",
            registry.board.workers.waitingCount)
        out.gauge(
            "steps_waiting_since_seconds",
            "The Unix time since which the oldest step has waited for an agent; 0 if none waits.",
            Int((registry.board.workers.stepWaitingSinceMs ?? 0) / 1_000))
        out.counter(
            "tasks_assigned_total", "Tasks and steps that this node has assigned to agents.", assigner.counters.given)
        out.counter(
            "tasks_lost_total", "Tasks and steps taken from agents that had disconnected.", assigner.counters.lost)
        out.counter(
            "task_commits_total", "Commits that workers have appended to journals here.", journals.counters.commits)
        out.counter("task_commit_entries_total", "Entries in those commits.", journals.counters.entries)
        out.counter(
            "task_commit_conflicts_total", "Appends refused because the journal had changed.", journals.counters.changed
        )
        out.counter("tasks_posted_total", "Tasks accepted from clients.", registry.published["TaskPosted"] ?? 0)
        out.counter("tasks_claimed_total", "Claims granted by this node.", registry.published["TaskClaimed"] ?? 0)
        out.counter("tasks_completed_total", "Results accepted by this node.", registry.published["TaskCompleted"] ?? 0)
        out.counter(
            "tasks_failed_total", "Failed attempts recorded by this node.", registry.published["TaskFailed"] ?? 0)
        out.counter(
            "tasks_revoked_total", "Claims and results revoked by this node.", registry.published["TaskRevoked"] ?? 0)
    }
}
