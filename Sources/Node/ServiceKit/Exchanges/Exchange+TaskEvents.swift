import JSON

extension ExchangeStep {
    /// The limit on the events that `events(ofTask:)` collects from all pages, measured as the work of parsing them
    /// (`Meter` steps).
    private static let maximumCollected = Meter.stepsPerUnit / 2

    /// Reads every page of `GET /api/tasks/{id}/events` and continues with one response that holds all matching events.
    /// If there are too many, the response has status 413.
    package static func events(
        ofTask id: String, after cursor: String? = nil, waitMs: Int = 0,
        where isWanted: @escaping @Sendable (JSONValue) -> Bool = { _ in true },
        collected: (events: [JSONValue], steps: Int) = ([], 0), then: @escaping @Sendable (APIResponse) -> ExchangeStep
    ) -> ExchangeStep {
        .ask(.get(URLText("/api/tasks/\(id)/events?wait_ms=\(waitMs)").adding("cursor", cursor))) { answer in
            guard answer.isGood else { return then(answer) }
            let wanted = (answer.body["events"]?.elements ?? []).filter(isWanted)
            let (events, cursor) = (collected.events + wanted, answer.body["cursor"] ?? .null)
            guard answer.body["more"] == .bool(true) else {
                let body: JSONValue = [
                    "task": answer.body["task"] ?? .null, "events": .array(events), "cursor": cursor,
                ]
                return then(APIResponse(status: answer.status, body: body, atMs: answer.atMs))
            }
            let steps = collected.steps + Meter.steps(toParse: JSONValue.array(wanted).encoded().span.bytes)
            guard steps <= maximumCollected else {
                let message =
                    "the output of task \(id) is too long for one message; read GET /api/tasks/ID/events page by page"
                return then(APIResponse(status: 413, body: NodeError(.tooLarge, message).json, atMs: answer.atMs))
            }
            return .events(ofTask: id, after: cursor.string, where: isWanted, collected: (events, steps), then: then)
        }
    }

    /// Reads a task and its events. A 404 is retried once after 500 ms, because a task that another node has just
    /// created may not have arrived yet.
    package static func find(
        task id: String, where isWanted: @escaping @Sendable (JSONValue) -> Bool = { _ in true },
        then: @escaping @Sendable (APIResponse) -> ExchangeStep
    ) -> ExchangeStep {
        .events(ofTask: id, where: isWanted) { answer in
            guard answer.isAbsent else { return then(answer) }
            return .pause(milliseconds: 500) { .events(ofTask: id, where: isWanted, then: then) }
        }
    }

    /// Waits up to a second until a task has a question or has ended. A client that answers may have seen the question
    /// at another node, and these protocols carry no `Hypha-Clock`.
    package static func awaitQuestion(ofTask id: String, then: @escaping @Sendable () -> Self) -> Self {
        .ask(.get("/api/tasks/\(id)?wait_ms=1000")) { _ in then() }
    }

    /// Waits until an agent has claimed a task, and continues with that task.
    package static func claimTask(for agent: String, then: @escaping @Sendable (JSONValue) -> Self) -> Self {
        let body: JSONValue = ["agent_id": .string(agent), "max": .number(1), "wait_ms": .number(60_000)]
        return .ask(.post("/api/tasks/claim", body)) { answer in
            guard answer.isGood else { return .pause(milliseconds: 2_000) { .claimTask(for: agent, then: then) } }
            return answer.body.elements?.first.map(then) ?? .claimTask(for: agent, then: then)
        }
    }
}
