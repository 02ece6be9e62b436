import JSON
import Kit
import Soorma

extension SoormaTracker {
    package static let routes: [Endpoint<SoormaTrackerRequest>] = [
        route(
            .get, "tracker/plans/{plan_id}", "How far a plan is", "", [planID],
            [.ok("How far it is.", .named("PlanProgress")), unknownPlan]
        ) { path, _ in .plan(path["plan_id"] ?? "") },
        route(
            .get, "tracker/plans/{plan_id}/actions", "The actions of a plan",
            "What the plan asked others to do, in that order.", [planID],
            [.ok("The actions.", .array(.named("TaskExecution"))), unknownPlan]
        ) { path, _ in .actions(plan: path["plan_id"] ?? "") },
        route(
            .get, "tracker/plans/{plan_id}/timeline", "The events of a plan",
            "The newest 2,000, the oldest of them first.",
            [planID],
            [
                .ok(
                    "The events.",
                    .object([
                        .required("trace_id", .text()),
                        .required(
                            "events",
                            .array(
                                .object([
                                    .required("event_id", .uuid), .required("event_type", .text()),
                                    .required("timestamp", .time), .required("parent_event_id", .optional(.text())),
                                ]))),
                    ])), unknownPlan,
            ]
        ) { path, _ in .timeline(plan: path["plan_id"] ?? "") },
        route(
            .get, "tracker/plans/{plan_id}/sub-plans", "The plans that are parts of a plan",
            "The oldest first; an empty list for an unknown plan.", [planID],
            [.ok("The plans.", .array(.named("PlanExecution")))]
        ) { path, _ in .subPlans(plan: path["plan_id"] ?? "") },
        route(
            .get, "tracker/sessions/{session_id}/plans", "The plans of a session",
            "The oldest first; an empty list for an unknown session.",
            [.path("session_id", .wanted, "The session's id; a slash is written `%2F`.")],
            [.ok("The plans.", .array(.named("PlanExecution")))]
        ) { path, _ in .sessionPlans(path["session_id"] ?? "") },
        route(
            .get, "tracker/metrics", "How an agent fares",
            "From its events among the newest 16,384 entries of this node's logs.",
            [
                .query("agent_id", .text(), "The agent's id, or the name under which it publishes.", isRequired: true),
                .query(
                    "period", .text(pattern: "^[0-9]{1,6}[smhdw]$"), "How far back: `15m`, `1h`, `7d`; `7d` by default."
                ),
            ],
            [
                .ok(
                    "What became of its tasks.",
                    .object([
                        .required("agent_id", .text()), .required("period", .text()), .required("total_tasks", .count),
                        .required("completed_tasks", .count), .required("failed_tasks", .count),
                        .required("avg_duration_seconds", .number()), .required("success_rate", .number(0...1)),
                    ])), .refusal(404, "Nothing is known of this agent."),
            ]
        ) { _, query in
            guard let agent = query["agent_id"], !agent.isEmpty else {
                throw query.refusal("agent_id", "an agent's id", "")
            }
            return .metrics(agent: agent, period: query["period"] ?? "7d")
        },
        route(
            .get, "tracker/delegation-groups/{group_id}", "How far a group of sub-tasks is",
            "For as long as the task that waits for the group exists.", [.path("group_id", .wanted, "The group's id.")],
            [
                .ok(
                    "How far it is.",
                    .object([
                        .required("group_id", .text()), .required("parent_task_id", .text()),
                        .required("plan_id", .optional(.text())), .required("total_tasks", .count),
                        .required("completed_tasks", .count), .required("created_at", .time),
                    ])), .refusal(404, "No task has such a group."),
            ]
        ) { path, _ in .delegationGroup(path["group_id"] ?? "") },
        route(
            .post, "plans", "Begin a plan (SDK 0.7)",
            "The memory service has the plan from then on. Beginning it again replaces its goal.",
            body: .object([
                .required("plan_id", .name), .orNull("agent_id", .name), .orNull("goal", .text()),
                .orNull("tasks", .array(.any)), .orNull("metadata", .object([])),
            ]),
            [
                .ok("It has begun.", .object([.required("plan_id", .text()), .required("success", .boolean())])),
                .refusal(507, "There are as many plans as may be."),
            ]
        ) { _, _ in .startPlan },
        route(
            .get, "plans/{plan_id}", "How far a plan is (SDK 0.7)", "The same as `/v1/tracker/plans/{plan_id}`.",
            [planID],
            [.ok("How far it is.", .named("PlanProgress")), unknownPlan]
        ) { path, _ in .plan(path["plan_id"] ?? "") },
        route(
            .post, "plans/{plan_id}/progress", "Report how far a task is (SDK 0.7)",
            "Published as a bus event of type `task.progress` on the topic `task-events`.",
            [.path("plan_id", .name, "The plan's id.")],
            body: .object([
                .required("task_id", .name), .required("status", .name), .orNull("progress", .number(0...1)),
                .orNull("message", .text()), .maybe("data", .any), .orNull("agent_id", .name),
            ]),
            [
                .ok(
                    "It is published.",
                    .object([
                        .required("plan_id", .text()), .required("task_id", .text()), .required("success", .boolean()),
                    ]))
            ]
        ) { path, _ in .progress(plan: path["plan_id"] ?? "") },
    ]

    private static let tag = Tag(name: "Soorma: tracker", label: "soorma_tracker", asksWho: false, isSoorma: true)
    private static let planID = Operation.Parameter.path("plan_id", .wanted, "The plan's id; a slash is written `%2F`.")
    private static let unknownPlan = Operation.Answer.refusal(404, "Nothing is known of this plan.")

    private static func route(
        _ method: Method, _ path: String, _ summary: String, _ about: String = "",
        _ parameters: [Operation.Parameter] = [], body: Schema? = nil, _ answers: [Operation.Answer],
        _ make: @escaping @Sendable (_ path: [String: String], _ query: Query) throws -> TrackerRequest
    ) -> Endpoint<SoormaTrackerRequest> {
        Endpoint(
            method: method, path: "/v1/\(path)", tag: tag, summary: summary, about: about, parameters: parameters,
            body: body.map { Operation.Content(schema: $0) }, answers: answers,
            make: { SoormaTrackerRequest(try make($0, $1), Tenancy($2)) })
    }

    private static let planStatus = Schema.text(
        about: "`pending`, `running`, `paused`, `completed`, `failed`, or a word of the planner's own.")

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "PlanProgress",
            schema: .object([
                .required("plan_id", .text()), .required("status", planStatus), .required("started_at", .time),
                .required("completed_at", .optional(.time)), .required("task_count", .count),
                .required("completed_tasks", .count), .required("failed_tasks", .count),
                .required("current_state", .optional(.text())),
            ])),
        NamedSchema(
            name: "TaskExecution",
            schema: .object([
                .required("task_id", .text()), .required("event_type", .text()),
                .required(
                    "state",
                    .text(choices: [
                        "pending", "running", "delegated", "waiting", "completed", "failed", "cancelled",
                    ])),
                .required("started_at", .time), .required("completed_at", .optional(.time)),
                .required("duration_seconds", .optional(.number())), .required("progress", .optional(.number(0...1))),
            ])),
        NamedSchema(
            name: "PlanExecution",
            schema: .object([
                .required("plan_id", .text()), .required("parent_plan_id", .optional(.text())),
                .required("session_id", .optional(.text())), .required("goal_event", .text()),
                .required("status", planStatus), .required("current_state", .optional(.text())),
                .required("trace_id", .text()), .required("started_at", .time),
                .required("completed_at", .optional(.time)),
            ])),
    ]
}
