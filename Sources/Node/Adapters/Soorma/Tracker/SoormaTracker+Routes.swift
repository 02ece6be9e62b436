import Engine
import JSON
import ServiceKit
import Soorma

extension SoormaTracker {
    package static let routes: [Route<Self>] = [
        route(.get, "tracker/plans/{plan_id}", "Get the progress of a plan", statuses: unknownPlan) {
            .ok(try $0.history(of: $1, $2))
        },
        route(
            .get, "tracker/plans/{plan_id}/actions", "List the actions of a plan",
            about: "The plan's requests to other agents, in order.", statuses: unknownPlan
        ) { .ok(try $0.history(of: $1, $2).actions.list) },
        route(
            .get, "tracker/plans/{plan_id}/timeline", "List the events of a plan",
            about: "The newest 2,000 events, oldest first.", statuses: unknownPlan
        ) { .ok(try $0.history(of: $1, $2).timeline) },
        route(
            .get, "tracker/plans/{plan_id}/sub-plans", "List the sub-plans of a plan",
            about: "Oldest first. The list is empty for an unknown plan."
        ) { .ok(try $0.subPlans(of: $1, $2)) },
        route(
            .get, "tracker/sessions/{session_id}/plans", "List the plans of a session",
            about: "Oldest first. The list is empty for an unknown session."
        ) { .ok(try plans(of: $1, &$2)) },
        route(
            .get, "tracker/metrics", "Get the metrics of an agent",
            about: "They are computed from its events among the newest 16,384 entries of this node's logs.",
            statuses: [404: "The agent is unknown."]
        ) { .ok(try metrics($1, $2)) },
        route(
            .get, "tracker/delegation-groups/{group_id}", "Get the progress of a group of sub-tasks",
            about: "A group exists as long as its parent task has a context.",
            statuses: [404: "No task has such a group."]
        ) { .ok(try $0.delegationGroup($1, $2)) },
        route(
            .post, "plans", "Start a plan (SDK 0.7)",
            about: "The memory service stores the plan. Starting it again replaces its goal.",
            statuses: [507: "The limit of plans is reached."], audit: .exempt(.work)
        ) { try start($1, &$2) },
        route(
            .get, "plans/{plan_id}", "Get the progress of a plan (SDK 0.7)",
            about: "The same as `/v1/tracker/plans/{plan_id}`.", statuses: unknownPlan
        ) { .ok(try $0.history(of: $1, $2)) },
        route(
            .post, "plans/{plan_id}/progress", "Report the progress of a task (SDK 0.7)",
            about: "It is published as a bus event of type `task.progress` on the topic `task-events`.",
            audit: .exempt(.work)
        ) { .ok(try publish($1, &$2)) },
    ]

    private static let tag = Tag("Soorma: tracker", label: "soorma_tracker", readsAgent: false, dialect: .soorma)
    private static let unknownPlan: KeyValuePairs<Int, String> = [404: "The plan is unknown."]

    /// A route that needs the grant for the memory of the whole tenant, and up-to-date indexes.
    private static func route<Input: TrackerInput, Output>(
        _ method: Method, _ path: String, _ summary: String, about: String = "",
        statuses: KeyValuePairs<Int, String> = [:], audit: Audit? = nil,
        handler: @escaping @Sendable (inout Self, Input, inout Transaction) throws -> Response<Output>
    ) -> Route<Self> {
        Route(method, "/v1/\(path)", summary, about: about, tag: tag, needs: [], statuses: statuses, audit: audit) {
            (tracker, input: Input, tx) in
            var input = input
            try input.tenancy.addDefaults(tx)
            try tx.check([input.tenancy.need(writes: method != .get, wholeTenant: true)])
            try tracker.prepare(&tx)
            return try handler(&tracker, input, &tx)
        }
    }
}

protocol TrackerInput: JSONRecord {
    var tenancy: Tenancy { get set }
}

struct PlanPath: TrackerInput {
    var plan: Name = "", tenancy = Tenancy()

    static let fields: [JSONField<Self>] = [
        .required("plan_id", \.plan, .anyName, "The plan's id; a slash is written `%2F`."), .inline(\.tenancy),
    ]
}

struct SessionPath: TrackerInput {
    var session: Name = "", tenancy = Tenancy()

    static let fields: [JSONField<Self>] = [
        .required("session_id", \.session, .anyName, "The session's id; a slash is written `%2F`."), .inline(\.tenancy),
    ]
}

struct GroupPath: TrackerInput {
    var group: Name = "", tenancy = Tenancy()

    static let fields: [JSONField<Self>] = [
        .required("group_id", \.group, .anyName, "The group's id."), .inline(\.tenancy),
    ]
}
