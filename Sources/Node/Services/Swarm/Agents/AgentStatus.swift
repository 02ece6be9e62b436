import Engine
import JSON
import Work

/// The status that clients see: the one that the agent has stored, or `busy` while it works.
///
/// `busy` is derived from the agent's claims and is never written. So it costs no write for each task, and an agent that
/// crashes at work does not stay busy.
package struct AgentStatus: Sendable {
    package static let busy = "busy"
    /// The stored statuses that a claim turns into `busy`. Any other, such as `offline`, says more than `busy` would.
    static let available = [AgentView.defaultStatus, "idle"]

    private let stored: String
    package let claimedTasks: Int

    package init(of agent: AgentView, _ tx: borrowing Transaction) {
        (stored, claimedTasks) = (agent.status, tx.reading(TaskBoard.self) { $0.claimedCount(by: agent.id) })
    }

    package var text: String { claimedTasks > 0 && Self.available.contains(stored) ? Self.busy : stored }

    /// Whether the status in a request is a derived one, because the client sends back an agent that it has read while
    /// that was at work. Storing it would leave the agent busy for ever.
    package static func isDerived(_ status: String?, claimedTasks: Int) -> Bool { status == busy && claimedTasks > 0 }
}

extension JSONField {
    package static func claimedTasks(_ status: @escaping @Sendable (Record) -> AgentStatus) -> Self {
        .computed("claimed_tasks", { status($0).claimedTasks }, .count, "The tasks and steps that the agent works on.")
    }
}
