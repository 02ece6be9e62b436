import Engine
import JSON
import ServiceKit

extension Tasks {
    package func measureAgents(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        attemptMetrics.measure(into: &out, tx)
    }

    package func measure(into out: inout MetricsWriter) {
        out.family("tasks", .gauge, "Posted tasks, by status.")
        for status in TaskState.Status.allCases {
            out.sample(["status": status.rawValue], board.index.all.count(of: status))
        }
        out.gauge(
            "tasks_timed", "Claims, pauses and deadlines whose timeout this node coordinates.", documents.timedCount)
        out.gauge("workers", "Connections over which agents receive tasks.", board.workers.count)
        out.gauge(
            "tasks_waiting", "Tasks and steps for which this node waits for an agent with capacity.",
            board.workers.waitingCount)
        out.gauge(
            "steps_waiting_since_seconds",
            "The Unix time since which the oldest step has waited for an agent; 0 if none waits.",
            Int((board.workers.stepWaitingSinceMs ?? 0) / 1_000))
        out.counter("tasks_assigned_total", "Tasks and steps that this node has assigned to agents.", counters.given)
        out.counter("tasks_lost_total", "Tasks and steps taken from agents that had disconnected.", counters.lost)
        out.counter(
            "task_commits_total", "Commits that workers have appended to journals here.", journalCounters.commits)
        out.counter("task_commit_entries_total", "Entries in those commits.", journalCounters.entries)
        out.counter(
            "task_commit_conflicts_total", "Appends refused because the journal had changed.", journalCounters.changed)
        out.counter("tasks_posted_total", "Tasks accepted from clients.", published["TaskPosted"] ?? 0)
        out.counter("tasks_claimed_total", "Claims granted by this node.", published["TaskClaimed"] ?? 0)
        out.counter("tasks_completed_total", "Results accepted by this node.", published["TaskCompleted"] ?? 0)
        out.counter("tasks_failed_total", "Failed attempts recorded by this node.", published["TaskFailed"] ?? 0)
        out.counter("tasks_revoked_total", "Claims and results revoked by this node.", published["TaskRevoked"] ?? 0)
    }
}
