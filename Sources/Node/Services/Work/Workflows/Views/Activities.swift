import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Counts recent executions by their outcome.
package enum Activities {
    private static let searchedRunning = 1_000, maximumShownSteps = 20

    static func activity(_ query: ActivityQuery, _ executions: borrowing Executions, _ tx: borrowing Transaction)
        -> Activity
    {
        let (length, count) = query.range.intervals
        let firstMs = (tx.nowMs / length + 1 - min(count, tx.nowMs / length)) * length
        var activity = Activity(intervals: (0..<count).map { Activity.Interval(startMs: firstMs + $0 * length) })
        for status in Execution.Status.allCases { activity.totals[status] = executions.index.all.count(of: status) }
        tx.meter.charge(steps: executions.index.started.count)
        for (startMs, counts) in executions.index.started where startMs >= firstMs {
            activity.intervals[Int(min((startMs - firstMs) / length, count - 1))].counts += counts
        }
        return activity
    }

    /// A page of the agents that have worked, or are among the `registered` ones of that page.
    package static func activity(
        of registered: [Name], _ page: Page<Name>, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError) -> Response<[AgentActivity]>
    {
        var steps: [Name: [AgentActivity.RunningStep]] = [:]
        let slice = tx.meter.slice()
        for id in executions.index.idleSinceMs.keys.prefix(Self.searchedRunning).sorted() where !tx.meter.isOver(slice)
        {
            guard let execution = try? executions.execution(id, for: tx.caller, tx) else { continue }
            tx.meter.charge(steps: 20 + 4 * execution.openParts.count)
            for part in execution.openParts.keys.sorted() {
                guard let agent = execution.task(part)?.claimed?.agent,
                    steps[agent]?.count ?? 0 < Self.maximumShownSteps
                else { continue }
                steps[agent, default: []].append(
                    .init(execution: id, workflow: execution.terms.workflow, title: execution.title, step: part))
            }
        }
        let others = Set(executions.index.outcomes.keys).union(steps.keys).subtracting(registered)
        return try page.response(sorting: registered + others, tx.meter) { agent in
            tx.meter.charge(steps: 60)
            let (posted, ofSteps) = (Reputation(of: agent, tx), executions.index.outcomes[agent] ?? Outcomes())
            let ofTasks = tx.reading(TaskBoard.self) { $0.index.completed[agent] ?? (count: 0, ms: 0) }
            let (timed, totalMs) = (ofTasks.count + ofSteps.completed, ofTasks.ms + UInt64(ofSteps.completedMs))
            return AgentActivity(
                agent: agent, steps: steps[agent] ?? [], completed: posted[.completed] + UInt64(ofSteps.completed),
                failed: posted[.failed] + UInt64(ofSteps.failed), meanMs: timed == 0 ? nil : totalMs / UInt64(timed))
        }
    }
}

struct ActivityQuery: JSONRecord {
    enum Range: String, CaseIterable {
        case minutes, hour, day, week

        /// Each length is a multiple of `StatusCounts.periodMs`.
        var intervals: (lengthMs: UInt64, count: UInt64) {
            switch self {
            case .minutes: (15_000, 40)
            case .hour: (60_000, 60)
            case .day: (1_800_000, 48)
            case .week: (10_800_000, 56)
            }
        }
    }

    var range = Range.hour

    static let fields: [JSONField<Self>] = [
        .field(
            "range", \.range, .choice, "The time that the intervals cover, up to the present. `minutes` is 10 minutes.")
    ]
}

struct Activity: JSONView {
    struct Interval: JSONView {
        let startMs: UInt64
        var counts = StatusCounts()

        static let fields: [JSONField<Self>] = [.computed("start_at", \.startMs, .time), .inline(computed: \.counts)]
    }

    var totals = StatusCounts()
    var intervals: [Interval]

    static let schemaName: String? = "Activity"
    static let fields: [JSONField<Self>] = [
        .computed("totals", \.totals, .record),
        .computed("intervals", \.intervals, .record, "The executions that started in each interval, the oldest first."),
    ]
}

package struct AgentActivity: JSONView {
    struct RunningStep: JSONView {
        let execution: Name, workflow: Name, title: Name, step: String

        static let fields: [JSONField<Self>] = [
            .computed("execution_id", \.execution, .anyName), .computed("workflow", \.workflow, .anyName),
            .computed("name", \.title, .anyName, "The `name` of the execution."), .computed("step", \.step, .text),
        ]
    }

    let agent: Name, steps: [RunningStep], completed: UInt64, failed: UInt64, meanMs: UInt64?

    package static let schemaName: String? = "AgentActivity"
    package static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .anyName),
        .computed("steps", \.steps, .record, "At most 20 of the agent's running steps."),
        .computed("completed", \.completed, .count), .computed("failed", \.failed, .count),
        .computed(
            "mean_duration_ms", \.meanMs, .optional(.count),
            "The mean time of its completed attempts, in the tasks and executions that are still kept."),
    ]
}

extension Execution {
    /// Whether a step names the agent, or the agent has made an attempt.
    func involves(_ agent: Name) -> Bool {
        workflow.agents.contains(agent) || outcomes[agent] != nil
    }

    /// The outcomes of its attempts, for each agent that has made one. An attempt that was cancelled is neither a success nor a failure.
    var outcomes: [Name: Outcomes] {
        var byAgent: [Name: Outcomes] = [:]
        for part in tasks.keys {
            guard let record = task(part) else { continue }
            for attempt in record.attempts where byAgent[attempt.agent] == nil { byAgent[attempt.agent] = Outcomes() }
            if let result = tasks[part]?.result {
                let startedMs = record.attempts.last { $0.agent == result.agent }?.startedMs ?? result.atMs
                byAgent[result.agent, default: Outcomes()].completed += 1
                byAgent[result.agent, default: Outcomes()].completedMs += Int(result.atMs - min(startedMs, result.atMs))
            }
            for attempt in record.attempts.dropLast(record.decision?.state == .cancelled ? 1 : 0)
            where attempt.error != nil {
                byAgent[attempt.agent, default: Outcomes()].failed += 1
            }
        }
        return byAgent
    }
}
