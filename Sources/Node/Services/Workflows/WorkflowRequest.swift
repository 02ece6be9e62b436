import Engine
import JSON
import Kit

/// What a client can ask about workflows, their executions, and work.
package enum WorkflowRequest: ServiceRequest {
    /// What an agent says of a task.
    package enum Verb: String, Sendable {
        case complete, fail, checkpoint, log, output, ask

        /// Whether the agent is done with it.
        var isFinal: Bool { self == .complete || self == .fail }

        /// What the agent is told on `/ws`.
        var done: StaticString {
            switch self {
            case .complete: "completed"
            case .fail: "failed"
            case .checkpoint: "noted"
            case .log: "logged"
            case .output: "published"
            case .ask: "asked"
            }
        }
    }

    /// `POST /api/workflows`, `PUT /api/workflows/{name}`; the body is a definition.
    case define(String?)
    /// `GET /api/workflows`.
    case workflows(NamePage)
    /// `GET /api/workflows/{name}`.
    case workflow(String)
    /// `DELETE /api/workflows/{name}`.
    case remove(String)
    /// `POST /api/workflows/{name}/execute`; the body is `{input, id}`. Answered at the end, or after `waitMs`.
    case execute(String, waitMs: Int)
    /// `POST /api/executions`; the body is a definition with `{input, id, name}`.
    case run(waitMs: Int)
    /// `POST /api/agents/{id}/execute`; the body is `{input, id}`.
    case runAgent(String, waitMs: Int)
    /// `POST /api/executions/{id}/fork`; the body is `{from, input, outputs}`.
    case fork(String)
    /// `GET /api/executions`: the newest first.
    case executions(workflow: String?, status: String?, before: String?, limit: Int)
    /// `GET /api/executions/{id}`.
    case execution(String)
    /// The same, once it has ended or `waitMs` are over.
    case await(String, waitMs: Int)
    /// `POST /api/executions/{id}/cancel`, `pause` and `resume`.
    case wish(String, Execution.Status)
    /// `POST /api/executions/{id}/steps/{step}/answer`; the body is `{approved, data, agent_id}`.
    case answer(String, step: String)
    /// `POST /api/tasks/claim`; the body is `{agent_id, max, wait_ms}`.
    case claim
    /// `POST /api/tasks/{id}/complete` and `fail` for a part of an execution; `checkpoint`, `log`, `output` and `ask` for any task.
    case report(String, Verb)
    /// When workflows run by themselves.
    case schedule(ScheduleRequest)
    /// What dashboards read.
    case dashboard(DashboardRequest)

    package var traits: RequestTraits {
        switch self {
        case .workflows, .executions: .list
        case .workflow, .execution, .await: .read
        case .define, .execute, .run, .runAgent, .fork, .answer, .claim: .write
        case .remove, .wish, .report: .end
        case .schedule(let request): request.traits
        case .dashboard(let request): request.traits
        }
    }

    /// Those who wait for work are given whatever there is.
    static let work: [Need] = [.all(.read, .task, ">"), .all(.write, .task, ">")]

    package var needs: [Need] {
        switch self {
        case .workflows, .executions, .execution, .await: [.read(.task)]
        case .workflow(let name): [.read(.task, name)]
        case .remove(let name), .execute(let name, _): [.write(.task, name)]
        // The service checks the workflow that it is about.
        case .define, .run, .fork, .wish, .answer, .report: [.write(.task)]
        case .claim: Self.work
        case .runAgent: [.write(.task, Workflows.unnamed)]
        case .schedule(let request): request.needs
        case .dashboard(let request): request.needs
        }
    }
}

/// What dashboards read: agents to run, traces, logs and costs.
package enum DashboardRequest: ServiceRequest {
    /// `GET /api/agents`.
    case agents
    /// `GET /api/agents/{id}`.
    case agent(String)
    /// `POST /api/agents`; the body is `{name, model, systemPrompt, …}`.
    case createAgent
    /// `DELETE /api/agents/{id}`.
    case removeAgent(String)
    /// `GET /api/traces`: the newest executions.
    case traces(limit: Int)
    /// `GET /api/traces/{trace_id}`.
    case trace(String, TraceFormat)
    /// `GET /api/logs`.
    case logs(LogPage)
    /// `GET /api/logs/stream`.
    case logStream
    /// `POST /api/logs`; the body is `{level, message, executionId, agentId, metadata}`.
    case log
    /// `GET /api/costs`.
    case costs(CostPage)
    /// Paths of OpenAI's API: the client is sent to a gateway.
    case gateway(String)
    /// `POST /api/costs`: what a gateway has asked a model.
    case count
    /// `POST /api/workflows/{name}/estimate`.
    case estimate(String)

    package var traits: RequestTraits {
        switch self {
        case .agents, .traces, .costs: .list
        case .agent, .trace, .logs, .estimate, .gateway: .read
        case .createAgent, .log, .count: .write
        case .removeAgent: .end
        case .logStream: RequestTraits(.stream)
        }
    }

    package var needs: [Need] {
        switch self {
        case .agents, .agent: [.read(.agent)]
        // The service checks the agent that it is about.
        case .createAgent, .removeAgent: []
        case .traces, .logs, .costs: [.read(.task)]
        // A trace may be one of events, which are shown by themselves.
        // The gateway checks who asks.
        case .trace, .gateway: []
        case .logStream: Workflows.watching
        case .log: [.write(.task, Workflows.unnamed)]
        case .count: [.write(.cluster, "gateway")]
        case .estimate(let name): [.read(.task, name)]
        }
    }
}

/// Which costs a client wants.
package struct CostPage: Sendable {
    package var agent: String?
    package var workflow: String?
    package var fromMs: UInt64?
    package var toMs: UInt64?
    package var limit = 1_000
}
