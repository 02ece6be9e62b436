import Access
import CRDT
import Engine
import JSON
import ServiceKit

extension Tasks {
    package static let tag = Tag("Tasks")

    /// The response shows the task, so changing it also needs the right to read it.
    /// The handlers check the grants for the task's id, or for the workflow of a step (`check`).
    private static let asPoster: [Need] = [.start(), .use(.task)], asWorker: [Need] = [.work(), .use(.task)]
    private static let statuses: KeyValuePairs = [
        200: "The updated task.", 403: "The agent lacks the named skills, or may not do this.",
        404: "Unknown task or agent.", 409: "The task is claimed by another agent or has ended, or the token is stale.",
        503: "The task is `strict` and this node is on the minority side, or its coordinator did not respond.",
    ]

    package static let routes = taskRoutes + reportRoutes + journalRoutes + [messageRoute, retryRoute, usageRoute]

    private static let taskRoutes: [Route<Self>] = [
        Route(
            .post, "/api/tasks", "Post a task", about: "With your own `id`, the request is safe to repeat.",
            tag: tag, needs: [.start()],
            statuses: [
                201: "The task.", 200: "A task with this id and content already exists.", 404: "Unknown agent.",
                409: "Another task has this id.", 507: "The limit for tasks, memory or blobs is reached.",
            ], audit: .exempt(.work),
            coordinated: .once { (new: NewTask) in new.terms.reward > 0 && !new.terms.id.isEmpty ? new.terms.id : nil }
        ) { try $0.post($1, &$2) }.idempotent(.byID),
        Route(
            .get, "/api/tasks", "List the posted tasks, the newest first", tag: tag, needs: [.use(.task)],
            statuses: [200: "Tasks, at most 8 MiB of them."]
        ) { try $0.registry.list($1, $2) },
        Route(
            .delete, "/api/tasks", "Delete finished tasks",
            about: "One task by its `id`, or up to 1,000 that ended before `end_at`. Callers can delete the tasks that "
                + "they have posted or may manage. A deleted id is no longer deduplicated.",
            tag: tag, needs: asPoster, traits: Workflows.deletes,
            statuses: [
                200: "The number of deleted tasks.", 404: "No task has this `id`.",
                409: "The task with this `id` has not ended, or still holds a reward or a concurrency key.",
            ], audit: .byHandler(["task.deleted"])
        ) { try $0.delete($1, &$2) }.with { $0.exampleParameter = "end_at" },
        Route(
            .get, "/api/tasks/{id}", "Read a task, or wait for its end",
            about:
                "With `wait_ms`, the request waits until the task ends, its agent asks a question, or the time is up.",
            tag: tag, needs: [.use(.task)], statuses: [200: "The task.", 404: "Unknown task."]
        ) { try $0.show($1, $2) },
        Route(
            .get, "/api/tasks/{id}/events", "Follow a task",
            about: """
                Its changes, and its agent's output and input, the oldest first. Send the `cursor` of the response with the next \
                request, to any node. With `wait_ms`, the response comes once there is a new event.
                """,
            tag: tag, needs: [.use(.task)], statuses: [200: "The events, and the task.", 404: "Unknown task."]
        ) { try $0.follow($1, &$2) },
        Route(
            .delete, "/api/tasks/{id}", "Cancel a task",
            about: "Only its poster, or a step's definer, may cancel it. It stays readable until it is deleted.",
            tag: tag, needs: asPoster, traits: .end, statuses: statuses, audit: .exempt(.work),
            coordinated: Coordination { (tasks: inout Self, cancel: Cancel, tx) in
                try tasks.registry.boundCoordinator(
                    of: cancel.target.task, needing: [.start, .use],
                    attaching: cancel.isForced ? [("author", Author(tx.caller, tx).json)] : [], tx)
            }
        ) { try $0.cancel($1.target.task, isForced: $1.isForced, &$2) },
        Route(
            .post, "/api/tasks/{id}/claim", "Claim a task",
            about:
                "A further claim by the same agent renews the lease. The agent's capabilities and available resources "
                + "must include all skills that the task requires.",
            tag: tag, needs: asWorker, traits: .end, statuses: statuses, audit: .exempt(.work),
            coordinated: Coordination { (tasks: inout Self, claim: Claim, tx) in
                let agent = try tx.agent(or: claim.action.agent)
                var coordinator = try tasks.registry.boundCoordinator(
                    of: claim.action.task, needing: [.work, .use], tx)
                var state = try tasks.registry.find(claim.action.task, tx)
                state?.applyDefaults(of: agent, tx)
                coordinator.isStrict = state?.terms.strict ?? false
                return coordinator
            } confirm: {
                try $2 == TaskPermits.awaitsPermit ? TaskPermits.repeatClaim($3) : $0.confirmed($1, $3)
            }
        ) { try $0.claim($1, &$2) },
        Route(
            .post, "/api/tasks/claim", "Wait for work",
            about: "Posted tasks and steps that the agent can do, by priority. On `/ws` they are pushed.", tag: tag,
            needs: [.work()], traits: RequestTraits(.write, needsWritable: false),
            statuses: [200: "The tasks; none if the time is up."], audit: .exempt(.work)
        ) { try $0.poll($1, &$2) },
        Route(
            .post, "/api/tasks/{id}/input", "Send input to a task's agent",
            about: "It is stored as the answer to the oldest pending question, or to the one that `step` names.",
            tag: tag, needs: asPoster, statuses: statuses, audit: .exempt(.work)
        ) { try TaskQuestions.tell($1, &$0.registry, &$2) }.with { $0.body?.isRequired = true },
        Route(
            .post, "/api/tasks/{id}/rate", "Rate a task's worker or poster",
            about:
                "The poster of a completed task rates the worker, and the worker rates the poster. Each can rate once.",
            tag: tag, needs: [.use(.task)], statuses: statuses, audit: .exempt(.work),
            coordinated: Coordination { (tasks: inout Self, rating: Rate, tx) in
                _ = try rating.action.sender(tx)
                let verb: Grant.Verb = tx.may(.work, .task, rating.action.task) ? .work : .start
                return try tasks.registry.boundCoordinator(of: rating.action.task, needing: [verb, .use], tx)
            }
        ) { try $0.rate($1, &$2) },
        Route(
            .post, "/api/tasks/{id}/bids", "Offer to do a task",
            about: "Only while the task accepts bids (`choose: bids`). A later bid replaces an earlier one.", tag: tag,
            needs: asWorker, statuses: statuses, audit: .exempt(.work)
        ) { try Market.bid($1, &$0.registry, &$2) },
        Route(
            .get, "/api/agents/{agent_id}/reputation", "Read an agent's reputation", tag: tag,
            needs: [.read(.agent, "{agent_id}")], statuses: [200: "Its counters.", 404: "Unknown agent."]
        ) { (_, query: AgentPath, tx) in .ok(try ReputationView(of: query.agent, tx)) },
    ]

    private struct AgentPath: JSONRecord {
        var agent: Name = ""

        static let fields: [JSONField<Self>] = [.required("agent_id", \.agent, .anyName, "The agent's id.")]
    }

    struct Cancel: JSONRecord {
        var target = TaskTarget(), isForced = false

        static let fields: [JSONField<Self>] = [
            .inline(\.target), .field("force", \.isForced, .bool, "Skip the cleanup that its journal has asked for."),
        ]
    }

    struct Deletion: JSONRecord {
        var task: Name?, beforeMs: UInt64?, filter = TaskFilter()

        static let fields: [JSONField<Self>] = [
            .field("id", \.task, .optional(.name), "Only the task with this id."),
            .field("end_at", \.beforeMs, .optional(.time), "Only tasks that ended before this time."),
            .inline(\.filter),
        ]

        func validate() throws(NodeError) {
            if task == nil, beforeMs == nil { throw .invalid(field: "end_at", "required, unless `id` names one task") }
        }

        func matches(_ task: TaskSummary) -> Bool { task.endedMs ?? .max < beforeMs ?? .max && filter.matches(task) }
    }

    struct Read: JSONRecord {
        private var target = TaskTarget()
        var waitMs = 0

        var task: Name { target.task }

        static let fields: [JSONField<Self>] = [.inline(\.target), .waitMs(\.waitMs)]
    }

    struct Follow: JSONRecord {
        var read = Read(), cursor: String?

        static let fields: [JSONField<Self>] = [
            .inline(\.read),
            .field("cursor", \.cursor, .optional(.text), "Only later events; by default all retained events."),
        ]
    }

    struct Claim: JSONRecord {
        var action = TaskAction(), leaseMs: UInt64?

        static let fields: [JSONField<Self>] = [
            .inline(\.action),
            .field("lease_ms", \.leaseMs, .optional(.integer(AttemptSettings.leases)), "The task's value by default."),
        ]
    }

    struct Rate: JSONRecord {
        var action = TaskAction(), value = 0, note: String?

        static let fields: [JSONField<Self>] = [
            .inline(\.action), .required("rating", \.value, .integer(-1...1), "1 for good, -1 for bad."),
            .field("note", \.note, .optional(.shortText), "The reason, which is shown with the reputation."),
        ]

        func validate() throws(NodeError) {
            if value == 0 { throw .invalid(field: "rating", "required: 1 for work done well, -1 for work done badly") }
        }
    }
}
