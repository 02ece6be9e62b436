import Gossip
import JSON
import NodeCore
import Soorma
import Testing

/// A request to one of Soorma's services, without its tenant and user.
struct SoormaRequest: Sendable {
    let method: Method
    let url: URLText

    private init(_ method: Method, _ url: URLText, _ query: Request.Query = [:]) {
        (self.method, self.url) = (method, query.reduce(url) { $0.adding($1.key, $1.value?.description) })
    }

    // MARK: - Registry

    static let registerAgent = Self(.post, "/v1/agents")
    static func agents(id: String?, name: String?, consumedEvent: String?, producedEvent: String?, includeExpired: Bool)
        -> Self
    {
        Self(
            .get, "/v1/agents",
            [
                "agent_id": id, "name": name, "consumed_event": consumedEvent, "produced_event": producedEvent,
                "include_expired": includeExpired,
            ])
    }
    static func heartbeat(agent: String) -> Self { Self(.put, "/v1/agents/\(agent)/heartbeat") }
    static func removeAgent(_ agent: String) -> Self { Self(.delete, "/v1/agents/\(agent)") }
    static let registerEvent = Self(.post, "/v1/events")
    static func events(name: String?, topic: String?) -> Self {
        Self(.get, "/v1/events", ["event_name": name, "topic": topic])
    }
    static let registerSchema = Self(.post, "/v1/schemas")
    static func schemas(owner: String?) -> Self { Self(.get, "/v1/schemas", ["owner_agent_id": owner]) }
    static func schema(name: String) -> Self { Self(.get, "/v1/schemas/\(name)") }
    static func schema(name: String, version: String) -> Self { Self(.get, "/v1/schemas/\(name)/versions/\(version)") }

    // MARK: - Memory

    static let storeTaskContext = Self(.post, "/v1/memory/task-context")
    static func taskContext(_ id: String) -> Self { Self(.get, "/v1/memory/task-context/\(id)") }
    static func updateTaskContext(_ id: String) -> Self { Self(.put, "/v1/memory/task-context/\(id)") }
    static func deleteTaskContext(_ id: String) -> Self { Self(.delete, "/v1/memory/task-context/\(id)") }
    static func taskContextOf(subTask: String) -> Self { Self(.get, "/v1/memory/task-context/by-subtask/\(subTask)") }
    static let storePlanContext = Self(.post, "/v1/memory/plan-context")
    static func planContext(_ id: String) -> Self { Self(.get, "/v1/memory/plan-context/\(id)") }
    static func updatePlanContext(_ id: String) -> Self { Self(.put, "/v1/memory/plan-context/\(id)") }
    static func deletePlanContext(_ id: String) -> Self { Self(.delete, "/v1/memory/plan-context/\(id)") }
    static func planContextOf(correlation: String) -> Self {
        Self(.get, "/v1/memory/plan-context/by-correlation/\(correlation)")
    }
    static let createPlan = Self(.post, "/v1/memory/plans")
    static func plans(status: String?, session: String?, limit: Int) -> Self {
        Self(.get, "/v1/memory/plans", ["status": status, "session_id": session, "limit": limit])
    }
    static func updatePlan(_ id: String) -> Self { Self(.put, "/v1/memory/plans/\(id)") }
    static func deletePlan(_ id: String) -> Self { Self(.delete, "/v1/memory/plans/\(id)") }
    static let createSession = Self(.post, "/v1/memory/sessions")
    static func sessions(limit: Int) -> Self { Self(.get, "/v1/memory/sessions", ["limit": limit]) }
    static func setWorking(plan: String, key: String) -> Self { Self(.put, "/v1/memory/working/\(plan)/\(key)") }
    static func working(plan: String, key: String) -> Self { Self(.get, "/v1/memory/working/\(plan)/\(key)") }
    static func deleteWorking(plan: String, key: String) -> Self { Self(.delete, "/v1/memory/working/\(plan)/\(key)") }
    static func deleteWorking(plan: String) -> Self { Self(.delete, "/v1/memory/working/\(plan)") }

    // MARK: - Searches

    static let storeKnowledge = Self(.post, "/v1/memory/semantic")
    static func queryKnowledge(_ words: String, limit: Int, includePublic: Bool) -> Self {
        Self(.post, "/v1/memory/semantic/query", ["query": words, "limit": limit, "include_public": includePublic])
    }
    static func deleteKnowledge(_ id: String) -> Self { Self(.delete, "/v1/memory/semantic/\(id)") }
    static let logInteraction = Self(.post, "/v1/memory/episodic")
    static func recentInteractions(agent: String, limit: Int) -> Self {
        Self(.get, "/v1/memory/episodic/recent", ["agent_id": agent, "limit": limit])
    }
    static func searchInteractions(agent: String, _ words: String, limit: Int) -> Self {
        Self(.get, "/v1/memory/episodic/search", ["agent_id": agent, "q": words, "limit": limit])
    }
    static let storeProcedure = Self(.post, "/v1/memory/procedural")
    static func procedures(agent: String, _ words: String, limit: Int) -> Self {
        Self(.get, "/v1/memory/procedural/context", ["agent_id": agent, "q": words, "limit": limit])
    }
    static func deleteProcedure(_ id: String) -> Self { Self(.delete, "/v1/memory/procedural/\(id)") }

    // MARK: - Tracker

    static func plan(_ id: String) -> Self { Self(.get, "/v1/tracker/plans/\(id)") }
    static func actions(plan: String) -> Self { Self(.get, "/v1/tracker/plans/\(plan)/actions") }
    static func timeline(plan: String) -> Self { Self(.get, "/v1/tracker/plans/\(plan)/timeline") }
    static func subPlans(plan: String) -> Self { Self(.get, "/v1/tracker/plans/\(plan)/sub-plans") }
    static func sessionPlans(_ id: String) -> Self { Self(.get, "/v1/tracker/sessions/\(id)/plans") }
    static func metrics(agent: String, period: String) -> Self {
        Self(.get, "/v1/tracker/metrics", ["agent_id": agent, "period": period])
    }
    static func delegationGroup(_ id: String) -> Self { Self(.get, "/v1/tracker/delegation-groups/\(id)") }
    static let startPlan = Self(.post, "/v1/plans")
    static func progress(plan: String) -> Self { Self(.post, "/v1/plans/\(plan)/progress") }
}

extension NodeWorld {
    /// Sends a request as an SDK does. The default tenant and user are not named.
    mutating func soorma(
        _ i: Int, _ request: SoormaRequest, of tenancy: Tenancy = Tenancy(), _ body: String = ""
    ) -> TestResponse {
        var headers: [String: String] = [:]
        if tenancy.tenant != Tenancy.defaultTenant { headers["X-Tenant-ID"] = tenancy.tenant.text }
        if tenancy.user != Tenancy.defaultUser { headers["X-User-ID"] = tenancy.user.text }
        return send(i, .make(request.method, request.url, headers: headers), body)
    }

    /// Delivers pending frames and advances the clock by 1 ms, so that the next write has a later stamp.
    mutating func advanceStamp() {
        deliver()
        now = now.advanced(milliseconds: 1)
    }

    /// Runs a request that must return 200, and reports whether it appended to the node's log.
    mutating func isWritten(_ i: Int, _ body: (inout NodeWorld) -> TestResponse) -> Bool {
        let before = written(i)
        #expect(body(&self).status == 200)
        return written(i) != before
    }
}
