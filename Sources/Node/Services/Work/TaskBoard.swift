import CRDT
import Engine
import JSON
import ServiceKit

/// The index of tasks, claims and workers at this node. `Tasks` keeps it up to date, and other services read it.
///
///     Tasks ──► Workflows ──► TaskBoard
///       └───────────────────────▲
///
/// Calls follow these arrows, and never lead back (docs/internals/architecture.md, "Tasks and steps").
package struct TaskBoard: Service, ~Copyable {
    /// The states of posted tasks. Their terms are those that were posted, without an agent's defaults.
    var posted = TaskCache()
    /// The summaries of posted tasks.
    var index = TaskIndex()
    var claims = TaskClaims()
    /// The tasks that have a pending question.
    var asking: [Name: AskingTask] = [:]
    package internal(set) var workers = Workers()

    package init() {}

    /// The number of posted tasks and steps that an agent has claimed.
    package func claimedCount(by agent: Name) -> Int { claims.tasks(of: agent).count }

    /// The agents that have claimed a task.
    package var workingAgents: [Name] { claims.agents }

    /// For `Change.everything`, after which all posted tasks that still exist are read again.
    mutating func forgetPostedTasks() {
        for agent in claims.agents {
            for task in claims.tasks(of: agent) where !task.isStep { claims.note(task, claimedBy: nil) }
        }
        (posted, index, asking) = (TaskCache(), TaskIndex(), [:])
    }
}

/// The tasks that each agent has claimed.
struct TaskClaims: Sendable {
    private var claimants: [Name: Name] = [:]
    private var tasksByAgent: [Name: Set<Name>] = [:]

    var agents: [Name] { Array(tasksByAgent.keys) }
    func tasks(of agent: Name) -> Set<Name> { tasksByAgent[agent] ?? [] }

    func checkInvariants() {
        let total = tasksByAgent.values.reduce(0) { $0 + $1.count }
        precondition(total == claimants.count, "agents have claimed \(total) tasks, but \(claimants.count) are claimed")
    }

    mutating func note(_ task: Name, claimedBy agent: Name?) {
        let old = exchange(&claimants[task], with: agent)
        guard old != agent else { return }
        if let old {
            tasksByAgent[old]?.remove(task)
            if tasksByAgent[old]?.isEmpty == true { tasksByAgent[old] = nil }
        }
        if let agent { tasksByAgent[agent, default: []].insert(task) }
    }
}
