import JSON
import Kit
import Soorma

extension SoormaMemory {
    package static let routes =
        taskContextRoutes + planContextRoutes + planRoutes + sessionRoutes + workingRoutes + searchRoutes
    package static let schemas = memorySchemas + searchSchemas

    private static let tag = Tag(name: "Soorma: memory", label: "soorma_memory", asksWho: false, isSoorma: true)

    /// A route below `/v1/memory`; all of them take a tenant and a user.
    static func route(
        _ method: Method, _ path: String, _ summary: String, _ about: String = "",
        _ parameters: [Operation.Parameter] = [], body: Operation.Content? = nil, _ answers: [Operation.Answer],
        _ make: @escaping @Sendable ([String: String], Query, Tenancy) throws -> SoormaMemoryRequest
    ) -> Endpoint<SoormaMemoryRequest> {
        let tenancy = [
            Operation.Parameter(
                name: "X-Tenant-ID", place: .header, schema: .text(length: 0...256),
                about: "Whose it is; without one it belongs to the default tenant."),
            Operation.Parameter(
                name: "X-User-ID", place: .header, schema: .text(length: 0...256),
                about: "Which of the tenant's users asks; `?user_id=` says it too."),
        ]
        return Endpoint(
            method: method, path: "/v1/memory/\(path)", tag: tag, summary: summary, about: about,
            parameters: parameters + tenancy, body: body, answers: answers,
            make: { try make($0, $1, Tenancy($2)) })
    }

    private static func body(_ schema: String) -> Operation.Content { Operation.Content(schema: .named(schema)) }

    private static let task = Operation.Parameter.path("task_id", .wanted, "The task.")
    private static let plan = Operation.Parameter.path("plan_id", .wanted, "The plan.")
    private static let limit = Operation.Parameter.limit(default: 20)

    private static let tooLong = Operation.Answer.refusal(
        413,
        """
        A value is longer than \(MemoryChanges.maximumValueBytes >> 10) KiB, or the whole document than \
        \(MemoryChanges.maximumBytes >> 10) KiB.
        """)
    private static let full = Operation.Answer.refusal(507, "There is no room for more.")
    private static let noContext = Operation.Answer.refusal(404, "There is no such context.")

    // MARK: - Contexts

    private static let taskContextRoutes: [Endpoint<SoormaMemoryRequest>] = [
        route(
            .post, "task-context", "Store what a worker knows of a task",
            """
            Creates a context or merges into it: sub-tasks and keys of the state that are not named stay, and a \
            sub-task that is over stays over, whatever is posted of it.
            """, body: body("NewTaskContext"), [.ok("The merged context.", .named("TaskContext")), tooLong, full]
        ) { _, _, tenancy in .memory(.storeTaskContext, tenancy) },
        route(
            .get, "task-context/{task_id}", "Read the context of a task", "", [task],
            [.ok("The context.", .named("TaskContext")), noContext]
        ) { path, _, tenancy in .memory(.taskContext(path["task_id"] ?? ""), tenancy) },
        route(
            .get, "task-context/by-subtask/{sub_task_id}", "Find the task that a sub-task belongs to",
            "If several contexts name the sub-task, the newest.", [.path("sub_task_id", .wanted, "The sub-task.")],
            [.ok("The context.", .named("TaskContext")), .refusal(404, "No context names it.")]
        ) { path, _, tenancy in .memory(.taskContextOf(subTask: path["sub_task_id"] ?? ""), tenancy) },
        route(
            .put, "task-context/{task_id}", "Change the context of a task",
            "Merges like `POST`; a key of the state that is null is removed.", [task], body: body("TaskContextUpdate"),
            [.ok("The merged context.", .named("TaskContext")), noContext, tooLong, full]
        ) { path, _, tenancy in .memory(.updateTaskContext(path["task_id"] ?? ""), tenancy) },
        route(
            .delete, "task-context/{task_id}", "Delete the context of a task", "", [task],
            [.noContent("It is gone."), noContext]
        ) { path, _, tenancy in .memory(.deleteTaskContext(path["task_id"] ?? ""), tenancy) },
    ]

    private static let planContextRoutes: [Endpoint<SoormaMemoryRequest>] = [
        route(
            .post, "plan-context", "Store what a planner knows of a plan", "Creates a context or writes what differs.",
            body: body("NewPlanContext"), [.ok("The context.", .named("PlanContext")), tooLong, full]
        ) { _, _, tenancy in .memory(.storePlanContext, tenancy) },
        route(
            .get, "plan-context/{plan_id}", "Read the context of a plan", "", [plan],
            [.ok("The context.", .named("PlanContext")), noContext]
        ) { path, _, tenancy in .memory(.planContext(path["plan_id"] ?? ""), tenancy) },
        route(
            .get, "plan-context/by-correlation/{correlation_id}", "Find the plan that a correlation id belongs to",
            "If several plans have it, the one with the newest context.",
            [.path("correlation_id", .wanted, "The correlation id.")],
            [.ok("The context.", .named("PlanContext")), .refusal(404, "No context names it.")]
        ) { path, _, tenancy in .memory(.planContextOf(correlation: path["correlation_id"] ?? ""), tenancy) },
        route(
            .put, "plan-context/{plan_id}", "Change the context of a plan", "Members that are not named stay.", [plan],
            body: body("PlanContextUpdate"), [.ok("The context.", .named("PlanContext")), noContext, tooLong]
        ) { path, _, tenancy in .memory(.updatePlanContext(path["plan_id"] ?? ""), tenancy) },
        route(
            .delete, "plan-context/{plan_id}", "Delete the context of a plan", "", [plan],
            [.noContent("It is gone."), noContext]
        ) { path, _, tenancy in .memory(.deletePlanContext(path["plan_id"] ?? ""), tenancy) },
    ]

    // MARK: - Plans and sessions

    private static let planRoutes: [Endpoint<SoormaMemoryRequest>] = [
        route(
            .post, "plans", "Create a plan", "If the plan exists already, this writes what differs.",
            body: body("NewPlan"),
            [.ok("The plan.", .named("Plan")), tooLong, full]
        ) { _, _, tenancy in .memory(.createPlan, tenancy) },
        route(
            .get, "plans", "List plans, the newest first", "Those of the user; without a user those of all users.",
            [
                .query("status", .text(), "Only plans of this status."),
                .query("session_id", .text(), "Only plans of this session."), limit,
            ], [.ok("The plans, at most 16 MiB of them.", .array(.named("Plan")))]
        ) { _, query, tenancy in
            .memory(
                .plans(status: query["status"], session: query["session_id"], limit: try query.page(default: 20).limit),
                tenancy)
        },
        route(
            .put, "plans/{plan_id}", "Set the status of a plan",
            "It counts until the plan's context is given another one.",
            [plan], body: body("PlanUpdate"), [.ok("The plan.", .named("Plan")), .refusal(404, "Unknown plan.")]
        ) { path, _, tenancy in .memory(.updatePlan(path["plan_id"] ?? ""), tenancy) },
        route(
            .delete, "plans/{plan_id}", "Delete a plan, its context and its working memory", "", [plan],
            [.noContent("All is gone."), .refusal(404, "None of them exists.")]
        ) { path, _, tenancy in .memory(.deletePlan(path["plan_id"] ?? ""), tenancy) },
    ]

    private static let sessionRoutes: [Endpoint<SoormaMemoryRequest>] = [
        route(
            .post, "sessions", "Create a session", "If the session exists already, this writes what differs.",
            body: body("NewMemorySession"), [.ok("The session.", .named("MemorySession")), tooLong, full]
        ) { _, _, tenancy in .memory(.createSession, tenancy) },
        route(
            .get, "sessions", "List sessions, the most recently used first",
            "Those of the user; without a user those of all users.", [limit],
            [.ok("The sessions, at most 16 MiB of them.", .array(.named("MemorySession")))]
        ) { _, query, tenancy in .memory(.sessions(limit: try query.page(default: 20).limit), tenancy) },
    ]

    // MARK: - Working memory

    private static let key = Operation.Parameter.path("key", .name, "1 to 1,024 bytes; slashes need not be escaped.")

    private static let workingRoutes: [Endpoint<SoormaMemoryRequest>] = [
        route(
            .put, "working/{plan_id}/{key...}", "Set a key of a plan's working memory", "", [plan, key],
            body: body("WorkingValue"), [.ok("The key and its value.", .named("WorkingMemory")), tooLong, full]
        ) { path, _, tenancy in .memory(.setWorking(plan: path["plan_id"] ?? "", key: path["key"] ?? ""), tenancy) },
        route(
            .get, "working/{plan_id}/{key...}", "Read a key of a plan's working memory", "", [plan, key],
            [.ok("The key and its value.", .named("WorkingMemory")), .refusal(404, "The key has no value.")]
        ) { path, _, tenancy in .memory(.working(plan: path["plan_id"] ?? "", key: path["key"] ?? ""), tenancy) },
        route(
            .delete, "working/{plan_id}/{key...}", "Delete a key of a plan's working memory", "", [plan, key],
            [
                .ok(
                    "It is gone, whether or not it existed.",
                    .object([
                        .required("success", .boolean()), .required("deleted", .boolean(), "Whether it existed."),
                        .required("message", .text()),
                    ]))
            ]
        ) { path, _, tenancy in .memory(.deleteWorking(plan: path["plan_id"] ?? "", key: path["key"] ?? ""), tenancy) },
        route(
            .delete, "working/{plan_id}", "Delete a plan's working memory", "", [plan],
            [
                .ok(
                    "It is gone.",
                    .object([
                        .required("success", .boolean()), .required("countDeleted", .count, "How many keys it had."),
                        .required("message", .text()),
                    ]))
            ]
        ) { path, _, tenancy in .memory(.deleteWorking(plan: path["plan_id"] ?? "", key: nil), tenancy) },
    ]

    // MARK: - Schemas

    private static let object = Schema.object([])
    /// A short text, which may be empty.
    private static let short = Schema.text(length: 0...1_024)
    private static let both = "Names may be written in snake_case, too."

    private static let memorySchemas: [NamedSchema] = [
        NamedSchema(
            name: "NewTaskContext",
            schema: .object([
                .required("taskId", .name, both), .required("eventType", .name), .orNull("planId", short),
                .orNull("responseEvent", short),
                .orNull("responseTopic", short, "`action-results` by default."), .orNull("data", object),
                .orNull("subTasks", .array(.name, length: 0...1_000)),
                .orNull(
                    "state", .object([.orNull("_sub_tasks", object, "What is known of each sub-task, by its id.")])),
                .orNull("userId", short, "The user of the request by default."),
            ])),
        NamedSchema(
            name: "TaskContextUpdate",
            schema: .object([
                .orNull("subTasks", .array(.name, length: 0...1_000), both),
                .orNull("state", .object([.orNull("_sub_tasks", object)])),
            ])),
        NamedSchema(
            name: "TaskContext",
            schema: .object([
                .required("tenantId", .text()), .required("userId", .optional(.text())), .required("taskId", .text()),
                .required("planId", .optional(.text())), .required("eventType", .text()),
                .required("responseEvent", .optional(.text())), .required("responseTopic", .text()),
                .required("data", object), .required("subTasks", .array(.text())), .required("state", object),
                .required("createdAt", .time), .required("updatedAt", .time),
            ])),
        NamedSchema(
            name: "NewPlanContext",
            schema: .object([
                .required("planId", .name, both), .required("goalEvent", .name), .orNull("sessionId", short),
                .orNull("goalData", object), .orNull("responseEvent", short),
                .orNull("state", object, "Its `status` is what plans show."), .orNull("currentState", short),
                .orNull("correlationIds", .array(short, length: 0...1_000)),
            ])),
        NamedSchema(
            name: "PlanContextUpdate",
            schema: .object([
                .orNull("state", object), .orNull("currentState", short),
                .orNull("correlationIds", .array(short, length: 0...1_000)),
            ])),
        NamedSchema(
            name: "PlanContext",
            schema: .object([
                .required("tenantId", .text()), .required("planId", .text()),
                .required("sessionId", .optional(.text())), .required("goalEvent", .text()),
                .required("goalData", object), .required("responseEvent", .optional(.text())),
                .required("state", object), .required("currentState", .optional(.text())),
                .required("correlationIds", .array(.text())), .required("createdAt", .time),
                .required("updatedAt", .time),
            ])),
        NamedSchema(
            name: "NewPlan",
            schema: .object([
                .required("planId", .name, both), .required("goalEvent", .name), .orNull("sessionId", short),
                .orNull("goalData", object), .orNull("parentPlanId", short),
            ])),
        NamedSchema(
            name: "PlanUpdate",
            schema: .object([
                .required("status", .name, "`running`, `completed`, `failed`, `paused`, or a word of one's own.")
            ])),
        NamedSchema(
            name: "Plan",
            schema: .object([
                .required("tenantId", .text()), .required("userId", .text()), .required("planId", .text()),
                .required("sessionId", .optional(.text())), .required("goalEvent", .text()),
                .required("goalData", object), .required("status", .text()),
                .required("parentPlanId", .optional(.text())), .required("createdAt", .time),
                .required("updatedAt", .time),
            ])),
        NamedSchema(
            name: "NewMemorySession",
            schema: .object([
                .required("sessionId", .name, both), .orNull("name", short), .orNull("metadata", object),
            ])),
        NamedSchema(
            name: "MemorySession",
            schema: .object([
                .required("tenantId", .text()), .required("userId", .text()), .required("sessionId", .text()),
                .required("name", .optional(.text())), .required("metadata", object), .required("createdAt", .time),
                .required("lastInteraction", .time),
            ])),
        NamedSchema(name: "WorkingValue", schema: .object([.required("value", .any)])),
        NamedSchema(
            name: "WorkingMemory",
            schema: .object([
                .required("id", .text()), .required("tenantId", .text()), .required("planId", .text()),
                .required("key", .text()), .required("value", .any), .required("updatedAt", .time),
            ])),
    ]
}
