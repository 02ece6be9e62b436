import JSON
import Kit

extension Workflows {
    private static let tag = Tag(name: "Workflows", label: "workflows")
    private static let name = Operation.Parameter.path("name", .wanted, "The workflow's name.")
    private static let id = Operation.Parameter.path("id", .wanted, "The execution's id.")
    private static let execution = Schema.named("Execution")
    private static let unknown = Operation.Answer.refusal(404, "There is none of that name.")
    private static let definition = Operation.Content(schema: .named("Workflow"))
    private static let defined: [Operation.Answer] = [
        .created("A new version.", .named("DefinedWorkflow")), .ok("It was known.", .named("DefinedWorkflow")),
        .refusal(507, "There are too many workflows."),
    ]
    private static let ended: [Operation.Answer] = [
        .ok("It has ended.", execution), Operation.Answer(status: 202, about: "It goes on.", schema: execution),
        .refusal(409, "Another execution has this id."), .refusal(507, "Too many are under way."),
    ]
    private static func report(
        _ word: String, _ summary: String, _ about: String, _ body: [Schema.Property], _ verb: WorkflowRequest.Verb
    ) -> Endpoint<WorkflowRequest> {
        Endpoint(
            method: .post, path: "/api/tasks/{id}/\(word)", tag: tag, summary: summary, about: about,
            parameters: [.path("id", .wanted, "The task's id.")],
            body: Operation.Content(schema: .object(body, isOpen: false)),
            answers: [
                .ok("It is noted.", .object([.required("id", .text()), .required("status", .text())])), unknown,
                .refusal(409, "Somebody else has the task."),
            ], make: { path, _, _ in .report(path["id"] ?? "", verb) })
    }

    private static func wish(_ word: String, _ summary: String, _ state: Execution.Status) -> Endpoint<WorkflowRequest>
    {
        Endpoint(
            method: .post, path: "/api/executions/{id}/\(word)", tag: tag, summary: summary, parameters: [id],
            answers: [.ok("The execution.", execution), unknown, .refusal(409, "It has ended.")],
            make: { path, _, _ in .wish(path["id"] ?? "", state) })
    }

    package static let routes: [Endpoint<WorkflowRequest>] = workflowRoutes + scheduleRoutes + dashboardRoutes
    package static let schemas: [NamedSchema] = workflowSchemas + scheduleSchemas + dashboardSchemas

    private static let workflowRoutes: [Endpoint<WorkflowRequest>] = [
        Endpoint(
            method: .get, path: "/api/workflows", tag: tag, summary: "The workflows", parameters: NamePage.parameters,
            answers: [
                .ok(
                    "Each with its newest definition.",
                    .array(.object([.required("name", .text()), .required("definition", .named("Workflow"))])))
            ], make: { _, query, _ in .workflows(try NamePage(query)) }),
        Endpoint(
            method: .post, path: "/api/workflows", tag: tag, summary: "Make a workflow, or a new version of it",
            about: "Executions under way go on with the version that they began with.", body: definition,
            answers: defined,
            make: { _, _, _ in .define(nil) }),
        Endpoint(
            method: .put, path: "/api/workflows/{name}", tag: tag, summary: "The same, with the name in the path",
            parameters: [name], body: definition, answers: defined, make: { path, _, _ in .define(path["name"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/workflows/{name}", tag: tag, summary: "Read a workflow", parameters: [name],
            answers: [.ok("Its newest definition.", .named("Workflow")), unknown],
            make: { path, _, _ in .workflow(path["name"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/workflows/{name}", tag: tag, summary: "Delete a workflow",
            about: "Executions under way cannot go on.", parameters: [name],
            answers: [.noContent("It is gone."), unknown],
            make: { path, _, _ in .remove(path["name"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/workflows/{name}/execute", tag: tag, summary: "Run a workflow",
            about: "With an `id` of the client's own it may be sent again, to any node.",
            parameters: [name, .waiting(60_000)],
            body: Operation.Content(
                schema: .object(
                    [.maybe("input", .any, "What the steps are given."), .orNull("id", .name)], isOpen: false),
                isRequired: false),
            answers: ended + [unknown],
            make: { path, query, _ in .execute(path["name"] ?? "", waitMs: try query.waitMs(default: 60_000)) }),
        Endpoint(
            method: .post, path: "/api/executions", tag: tag, summary: "Run a workflow that the request brings",
            about: "With an `id` of the client's own it may be sent again, to any node.",
            parameters: [.waiting(60_000)],
            body: Operation.Content(
                schema: .object(
                    [
                        .maybe("steps", .array(.object([]))), .maybe("input", .any), .orNull("id", .name),
                        .orNull("name", .text(), "Under which it is listed; `agents` unless told."),
                    ], isOpen: true)),
            answers: ended,
            make: { _, query, _ in .run(waitMs: try query.waitMs(default: 60_000)) }),
        Endpoint(
            method: .post, path: "/api/agents/{id}/execute", tag: tag, summary: "Run one agent",
            parameters: [.path("id", .wanted, "Its name or id."), .waiting(30_000)],
            body: Operation.Content(
                schema: .object([.maybe("input", .any, "What it is given."), .orNull("id", .name)], isOpen: false),
                isRequired: false),
            answers: ended + [.refusal(404, "There is no such agent.")],
            make: { path, query, _ in .runAgent(path["id"] ?? "", waitMs: try query.waitMs(default: 30_000)) }),
        Endpoint(
            method: .get, path: "/api/executions", tag: tag, summary: "Executions, the newest first",
            parameters: [
                .query("workflow", .text(), "Only those of this workflow."),
                .query(
                    "status", .text(choices: Execution.Status.allCases.map(\.rawValue)), "Only those of this status."),
                .query("before", .text(), "Only older ones than this: an execution's id, a stamp, or a time."),
                .limit(default: 100),
            ], answers: [.ok("Without their steps.", .array(execution))],
            make: { _, query, _ in
                let page = try query.page()
                return .executions(
                    workflow: query["workflow"], status: query["status"], before: page.before, limit: page.limit)
            }),
        Endpoint(
            method: .get, path: "/api/executions/{id}", tag: tag, summary: "One execution",
            about: "With its steps, and for what it waits.", parameters: [id, .waiting(0)],
            answers: [
                .ok("The execution.", execution),
                Operation.Answer(status: 202, about: "It goes on after `wait_ms`.", schema: execution), unknown,
            ],
            make: { path, query, _ in
                let ms = try query.waitMs(default: 0)
                return ms == 0 ? .execution(path["id"] ?? "") : .await(path["id"] ?? "", waitMs: ms)
            }),
        wish("cancel", "Cancel an execution", .cancelled),
        wish("pause", "Begin no further steps", .paused),
        wish("resume", "Go on after a pause", .running),
        Endpoint(
            method: .post, path: "/api/executions/{id}/fork", tag: tag, summary: "Begin anew from a step",
            about: "The new execution takes over what does not follow from that step.", parameters: [id],
            body: Operation.Content(
                schema: .object(
                    [
                        .required("from", .name, "The first step that is done again."),
                        .maybe("input", .any, "The input, if not the same."),
                        .maybe("outputs", .object([]), "What steps are taken to have given."),
                    ], isOpen: false)),
            answers: [.created("The new execution.", execution), unknown],
            make: { path, _, _ in .fork(path["id"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/executions/{id}/steps/{step}/answer", tag: tag, summary: "Answer a question",
            about: "Also before it was asked.", parameters: [id, .path("step", .name, "The step that asks.")],
            body: Operation.Content(
                schema: .object(
                    [.required("approved", .boolean()), .maybe("data", .any), .orNull("agent_id", .name)], isOpen: false
                )),
            answers: [
                .ok("The execution.", execution), unknown, .refusal(403, "Others are asked."),
                .refusal(409, "It was answered otherwise."),
            ], make: { path, _, _ in .answer(path["id"] ?? "", step: path["step"] ?? "") }),
        report(
            "checkpoint", "Note how far a task has come", "The next attempt is given `value`.",
            [.required("token", .integer(1...(1 << 53 - 1))), .maybe("value", .any), .orNull("agent_id", .name)],
            .checkpoint),
        report(
            "log", "Log a line about a task", "Without secrets, as with `POST /api/logs`.",
            [
                .required("message", .text()), .orNull("level", .text()), .maybe("metadata", .any),
                .orNull("agent_id", .name),
            ], .log),
        report(
            "output", "Publish what an agent has to say on the way",
            "Events of type `chunk` on the topic `tasks.ID.output`, at most five a second for each task.",
            [
                .maybe("text", .text()), .maybe("data", .any, "Instead of `text`."),
                .orNull("token", .integer(1...(1 << 53 - 1))),
                .orNull("agent_id", .name),
            ], .output),
        report(
            "ask", "Ask whoever wants the task done",
            "An event of type `question` on the topic `tasks.ID.output`. The answer is an event on `tasks.ID.input`.",
            [
                .required("question", .anyOf([.text(), .object([])])), .orNull("token", .integer(1...(1 << 53 - 1))),
                .orNull("agent_id", .name),
            ], .ask),
        Endpoint(
            method: .post, path: "/api/tasks/claim", tag: tag, summary: "Wait for work",
            about: "Steps of workflows and posted tasks that the agent can do. On `/ws` they come by themselves.",
            body: Operation.Content(
                schema: .object(
                    [
                        .orNull("agent_id", .name, "The agent; else whoever asks."),
                        .orNull("max", .integer(1...1_000), "At most so many; 1 unless told."),
                        .orNull("wait_ms", .integer(0...600_000)),
                    ], isOpen: false), isRequired: false),
            answers: [.ok("Tasks, none if there are none in time.", .array(.named("Work")))],
            make: { _, _, _ in .claim }),
    ]

    private static let workflowSchemas: [NamedSchema] = [
        NamedSchema(
            name: "Workflow",
            schema: .object([
                .maybe("name", .text()), .maybe("steps", .array(.object([])), "See docs/guides/workflows.md."),
                .maybe("agents", .array(.text()), "A short form: these agents, one after the other."),
                .maybe("mode", .text(choices: ["sequential", "parallel", "adaptive"])),
                .maybe("entryPoint", .text()), .maybe("decide", .text()),
            ])),
        NamedSchema(
            name: "DefinedWorkflow",
            schema: .object([.required("name", .text()), .required("version", .text()), .required("message", .text())])),
        NamedSchema(
            name: "Execution",
            schema: .object([
                .required("executionId", .text()), .required("workflowName", .text()),
                .required("status", .text(choices: Execution.Status.allCases.map(\.rawValue))),
                .required("startedAt", .time), .required("completedAt", .optional(.time)),
                .required("duration", .optional(.integer()), "In milliseconds."),
                .required("output", .any, "Of the last step; of each by its id if there are several."),
                .required("error", .optional(.object([.required("message", .text())]))),
                .maybe("agentId", .uuid, "Of the only agent."), .maybe("tokenUsage", .object([])),
                .required("author", .text(), "The caller with whose grants its steps run."), .maybe("forkOf", .text()),
                .maybe("input", .any), .maybe("stepResults", .object([])),
                .maybe("steps", .array(.object([]))),
                .maybe(
                    "waiting", .array(.object([.required("step", .text()), .required("why", .text())])),
                    "For what it waits, in words."),
            ])),
        NamedSchema(
            name: "Work",
            schema: .object([
                .required("id", .text()), .maybe("execution_id", .text()), .maybe("workflow", .text()),
                .maybe("step", .text()), .maybe("description", .text(), "Of a posted task."),
                .maybe("created_by", .text()),
                .maybe("capability", .optional(.text()), "For which the agent was chosen."),
                .required("attempt", .integer()), .required("token", .integer()),
                .required("input", .any),
                .required("checkpoint", .any, "What an earlier attempt noted."), .required("deadline", .time),
                .maybe("prompt", .object([]), "For a gateway: the model and the prompt that the agent is."),
            ])),
    ]
}
