import Engine
import JSON
import Kit
import Soorma

/// What Soorma's memory service is asked, and for which tenant and user.
package enum SoormaMemoryRequest: ServiceRequest {
    /// About documents that are found by their names.
    case memory(MemoryRequest, Tenancy)
    /// About texts that are found by searching.
    case search(SearchRequest, Tenancy)

    package var needs: [Need] {
        let writes = traits.kind == .write
        return switch self {
        case .memory(let request, let tenancy) where request.returnsMergedDocument:
            [tenancy.need(writes: true, wholeTenant: true), tenancy.need(writes: false, wholeTenant: true)]
        case .memory(_, let tenancy): [tenancy.need(writes: writes, wholeTenant: true)]
        case .search(_, let tenancy): [tenancy.need(writes: writes, wholeTenant: false)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .memory(let request, _): request.traits
        case .search(let request, _): request.traits
        }
    }

    /// The id of a request of the client's own, where the client asks what it has stored under that id. An SDK does so
    /// once it has received the answer to that request.
    package var lookup: String? {
        switch self {
        case .memory(.taskContextOf(let id), _), .memory(.planContextOf(let id), _): id
        case .memory, .search: nil
        }
    }
}

/// About contexts, plans, sessions and working memory.
package enum MemoryRequest: Sendable {
    /// `POST /v1/memory/task-context`: creates a context or merges into it.
    case storeTaskContext
    /// `GET /v1/memory/task-context/{task}`.
    case taskContext(String)
    /// `GET /v1/memory/task-context/by-subtask/{sub}`.
    case taskContextOf(subTask: String)
    /// `PUT /v1/memory/task-context/{task}`.
    case updateTaskContext(String)
    /// `DELETE /v1/memory/task-context/{task}`.
    case deleteTaskContext(String)
    /// `POST /v1/memory/plan-context`.
    case storePlanContext
    /// `GET /v1/memory/plan-context/{plan}`.
    case planContext(String)
    /// `GET /v1/memory/plan-context/by-correlation/{id}`.
    case planContextOf(correlation: String)
    /// `PUT /v1/memory/plan-context/{plan}`.
    case updatePlanContext(String)
    /// `DELETE /v1/memory/plan-context/{plan}`.
    case deletePlanContext(String)
    /// `POST /v1/memory/plans`.
    case createPlan
    /// `GET /v1/memory/plans`.
    case plans(status: String?, session: String?, limit: Int)
    /// `PUT /v1/memory/plans/{plan}`; the body is `{status}`.
    case updatePlan(String)
    /// `DELETE /v1/memory/plans/{plan}`.
    case deletePlan(String)
    /// `POST /v1/memory/sessions`.
    case createSession
    /// `GET /v1/memory/sessions`.
    case sessions(limit: Int)
    /// `PUT /v1/memory/working/{plan}/{key}`; the body is `{value}`.
    case setWorking(plan: String, key: String)
    /// `GET /v1/memory/working/{plan}/{key}`.
    case working(plan: String, key: String)
    /// `DELETE /v1/memory/working/{plan}/{key}`, and `/v1/memory/working/{plan}` for all keys.
    case deleteWorking(plan: String, key: String?)

    /// Whether it is a write whose response includes data that others have stored.
    var returnsMergedDocument: Bool {
        switch self {
        case .storeTaskContext, .updateTaskContext, .storePlanContext, .updatePlanContext, .createPlan, .updatePlan,
            .createSession:
            true
        case .taskContext, .taskContextOf, .deleteTaskContext, .planContext, .planContextOf, .deletePlanContext, .plans,
            .deletePlan, .sessions, .setWorking, .working, .deleteWorking:
            false
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .plans, .sessions: RequestTraits(.read, isList: true, isSoorma: true)
        case .taskContext, .taskContextOf, .planContext, .planContextOf, .working: RequestTraits(.read, isSoorma: true)
        case .storeTaskContext, .updateTaskContext, .deleteTaskContext, .storePlanContext, .updatePlanContext,
            .deletePlanContext, .createPlan, .updatePlan, .deletePlan, .createSession, .setWorking, .deleteWorking:
            RequestTraits(.write, isSoorma: true)
        }
    }
}

/// About knowledge, interactions and procedures.
package enum SearchRequest: Sendable {
    /// `POST /v1/memory/semantic`.
    case storeKnowledge
    /// `POST /v1/memory/semantic/query`; the body may be empty, or hold an `embedding`.
    case queryKnowledge(String, limit: Int, includePublic: Bool)
    /// `DELETE /v1/memory/semantic/{id}`.
    case deleteKnowledge(String)
    /// `POST /v1/memory/episodic`.
    case logInteraction
    /// `GET /v1/memory/episodic/recent`: the newest first.
    case recentInteractions(agent: String, limit: Int)
    /// `GET /v1/memory/episodic/search`.
    case searchInteractions(agent: String, String, limit: Int)
    /// `POST /v1/memory/procedural`.
    case storeProcedure
    /// `GET /v1/memory/procedural/context`.
    case procedures(agent: String, String, limit: Int)
    /// `DELETE /v1/memory/procedural/{id}`.
    case deleteProcedure(String)

    package var traits: RequestTraits {
        switch self {
        case .queryKnowledge, .recentInteractions, .searchInteractions, .procedures:
            RequestTraits(.read, isList: true, isSoorma: true)
        case .storeKnowledge, .deleteKnowledge, .logInteraction, .storeProcedure, .deleteProcedure:
            RequestTraits(.write, isSoorma: true)
        }
    }
}
