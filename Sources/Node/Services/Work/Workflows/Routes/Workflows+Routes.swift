import CRDT
import Engine
import JSON
import ServiceKit

extension Workflows {
    package static let routes =
        definitionRoutes + executionRoutes + scheduleRoutes + traceRoutes + logRoutes + costRoutes
        + activityRoutes + deletionRoutes + resumeRoutes + restoreRoutes

    package static let tag = Tag("Workflows")
    static let traceTag = Tag("Traces and logs", label: "traces", readsAgent: false)
    static let unknown = "There is no such workflow."

    /// The handler checks once that the node can write. Afterwards the request only waits, also on a node that cannot.
    package static let writesThenWaits = RequestTraits(.write, needsWritable: false)
    package static let defined: KeyValuePairs = [
        201: "A new version.", 200: "A known version.", 507: "The limit of workflows is reached.",
    ]
    package static let started: KeyValuePairs = [
        200: "The execution has ended.", 202: "The execution is still running.",
        404: "The workflow or agent is unknown.",
        409: "Another execution has this id.", 507: "Too many executions are running, or are kept after their end.",
    ]

    private static let definitionRoutes: [Route<Self>] = [
        Route(.get, "/api/workflows", "List the workflows", tag: tag, needs: [.use(.task)]) {
            (service: inout Self, page: Page<Name>, tx) in try service.executions.definitions.list(page, tx) { $0 }
        },
        Route(
            .post, "/api/workflows", "Create a workflow, or a new version of it",
            about: "Running executions keep the version that they started with.", tag: tag, needs: [.define()],
            statuses: defined, audit: .byHandler(["workflow.set"])
        ) { (service: inout Self, request: Definitions.NamedDefinition, tx) in
            try WorkflowVersions.define(request.name, request.definition, &service.executions, &tx)
        }.example(#"{"name":"builders","steps":[{"id":"build","agent_id":"ada"}]}"#),
        Route(
            .put, "/api/workflows/{name}", "Define the workflow with this name", tag: tag, needs: [.define()],
            statuses: defined, audit: .byHandler(["workflow.set"])
        ) {
            (service: inout Self, request: Define, tx) in
            try WorkflowVersions.define(request.name, request.definition, &service.executions, &tx)
        }.with { $0.body?.isRequired = true }.example(#"{"steps":[{"id":"build","agent_id":"ada"}]}"#),
        Route(
            .get, "/api/workflows/{name}", "Read a workflow", tag: tag, needs: [.use(.task, "{name}")],
            statuses: [404: unknown]
        ) {
            (service: inout Self, request: ByName, tx) in
            .ok(try service.executions.definitions.definition(of: request.name, tx))
        },
        Route(
            .delete, "/api/workflows/{name}", "Delete a workflow", about: "Its executions continue and stay readable.",
            tag: tag,
            needs: [.define("{name}")], traits: .end, statuses: [404: unknown], audit: .byHandler(["workflow.deleted"])
        ) { (service: inout Self, request: ByName, tx) -> Response<NoContent> in
            .noContent(stamp: try service.executions.definitions.delete(request.name, &tx))
        },
    ]

    private static let executionRoutes: [Route<Self>] = [
        Route(
            .post, "/api/workflows/{name}/execute", "Run a workflow", tag: tag, needs: [.start("{name}")],
            traits: writesThenWaits, statuses: started, audit: .exempt(.work)
        ) { (service: inout Self, request: Execute, tx) in try service.start(request.name, request.start, &tx) }
        .idempotent(.byID),
        Route(
            .post, "/api/executions", "Run the workflow in the request",
            tag: tag, needs: [.start()],
            traits: writesThenWaits, statuses: started, audit: .exempt(.work)
        ) { (service: inout Self, request: Run, tx) -> Response<ExecutionView> in
            try Definitions.check(name: request.name)
            try tx.check(.start, .task, request.name)
            return try service.start(request.name, bringing: request.definition, request.start, &tx)
        }.idempotent(.byID).with { $0.body?.isRequired = true }.example(
            #"{"steps":[{"id":"build","agent_id":"ada"}]}"#),
        Route(
            .post, "/api/agents/{agent_id}/execute", "Run one agent", tag: tag, needs: [.start(Definitions.unnamed)],
            traits: writesThenWaits, statuses: started, audit: .exempt(.work)
        ) { (service: inout Self, request: RunAgent, tx) in try service.run(request, &tx) }.idempotent(.byID),
        Route(
            .get, "/api/executions", "List executions, the newest first", about: "Without their steps.", tag: tag,
            needs: [.use(.task)]
        ) { (service: inout Self, query: ExecutionQuery, tx) in try service.list(query, tx) },
        Route(
            .get, "/api/executions/{id}", "Read an execution",
            about: "Includes its steps and the reasons why they are waiting.",
            tag: tag,
            needs: [.use(.task)],
            statuses: [200: "The execution.", 202: "The execution is still running after `wait_ms`.", 404: unknown]
        ) { (service: inout Self, read: Read, tx) -> Response<ExecutionView> in
            guard read.waitMs == 0 else { return try service.wait(for: read.id, ms: read.waitMs, tx) }
            return .ok(try ExecutionViews.view(of: read.id, for: tx.caller, &service.executions, tx))
        },
        Route(
            .get, "/api/approvals", "List the pending approvals and questions",
            about: "By execution or posted task, the newest first.", tag: tag,
            needs: [.use(.task)]
        ) { (service: inout Self, query: ExecutionQuery, tx) in try Approvals.approvals(query, &service.executions, &tx)
        },
        messageRoute,
        cancelRoute, wish("pause", "Pause an execution", .paused),
        retryRoute,
        Route(
            .post, "/api/executions/{id}/fork", "Restart an execution from a step",
            about: "The new execution reuses the results that do not depend on that step or operation.", tag: tag,
            needs: [.start()],
            statuses: [201: "The new execution.", 200: "An execution with this id was already started.", 404: unknown],
            audit: .exempt(.work)
        ) { (service: inout Self, fork: ForkCommand.Fork, tx) in try ForkCommand.fork(fork, &service.executions, &tx) }
        .idempotent(.byID),
        Route(
            .post, "/api/executions/{id}/steps/{step}/answer", "Approve or reject a step", tag: tag, needs: [.work()],
            traits: .end,
            statuses: [
                403: "The caller is not an approver of this step.", 404: unknown,
                409: "The step has a different answer or another question, or its deadline has passed.",
            ], audit: .exempt(.work)
        ) { (service: inout Self, answer: Approvals.Answer, tx) in
            try Approvals.answer(answer, &service.executions, &tx)
        },

    ]

    private static func wish(_ word: String, _ summary: String, _ state: Execution.Status) -> Route<Self> {
        Route(
            .post, "/api/executions/{id}/\(word)", summary, tag: tag, needs: [.start()], traits: .end,
            statuses: [404: unknown, 409: "The execution has ended."], audit: .exempt(.work)
        ) { (service: inout Self, request: ByID, tx) in
            try CancelCommand.wish(request.id, state, &service.executions, &tx)
        }
    }
}
