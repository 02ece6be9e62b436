import JSON
import Synchronization
import Transport

/// A task or workflow step that the cluster has assigned to a ``Worker``.
public final class AssignedTask: Sendable {
    package let client: Client
    private let assignment: Mutex<JSONValue>
    /// The fencing token, which may increase when the task's coordinator changes.
    private let token: Mutex<Int>
    /// When the handler must stop, because the claim may pass to another worker; nil for work that may overlap.
    private let stopTime: Mutex<ContinuousClock.Instant?>

    /// The `parts` and `metadata` of the completion.
    let attachments = Mutex<(parts: [JSONValue], metadata: JSONValue?)>(([], nil))

    init(_ json: JSONValue, client: Client) {
        var client = client
        client.uploadsForStrictWork = json["strict"] == .bool(true)
        self.client = client
        assignment = Mutex(json)
        token = Mutex(json["token"]?.wholeNumber ?? 0)
        stopTime = Mutex(Self.stopTime(in: json, from: .now))
    }

    /// All fields of the assignment. Large values have been loaded from their blobs; files are references.
    public var json: JSONValue { assignment.withLock { $0 } }
    /// The task's id, which is the same for all attempts. Use it to deduplicate side effects, since a task may run more
    /// than once.
    public var id: String { json["id"]?.string ?? "" }
    /// The task's input, or `.null` if it has none.
    public var input: JSONValue { json["input"] ?? .null }
    /// The number of this attempt, starting at 1.
    public var attempt: Int { json["attempt"]?.wholeNumber ?? 1 }
    /// The last value that an earlier attempt saved, or `.null`.
    public var checkpoint: JSONValue { json["checkpoint"] ?? .null }
    /// The concurrency key under which the task runs. Other work with this key starts only after the task has ended, so
    /// the handler must not wait for such work.
    public var concurrencyKey: String? { json["concurrency_key"]?.string }

    func loadMovedValues() async throws {
        let loaded = try await client.resolve(json)
        assignment.withLock { $0 = loaded }
    }

    /// Saves progress for the next attempt. A large value is moved into a blob.
    public func save(checkpoint: JSONValue) async throws { try await report("checkpoint", ["value": checkpoint]) }

    /// Publishes partial output on the topic `hypha.tasks.ID.output`.
    public func output(_ text: String) async throws {
        try await report("output", ["text": .string(text)], retry: .ifNotExecuted)
    }

    /// Adds a part to the result, such as `["blob": reference.json]`. The task's own are in `json["parts"]`.
    public func attach(_ part: JSONValue) { attachments.withLock { $0.parts.append(part) } }

    /// Sets the object that the completed task shows as `result_metadata`.
    public func setResultMetadata(_ metadata: JSONValue) { attachments.withLock { $0.metadata = metadata } }

    /// Attaches the parts of a result, unless its value represents them exactly. Returns that value.
    package func result(of parts: [TaskPart]) async throws -> JSONValue {
        let parts = try await client.storeFiles(in: parts)
        let value = parts.value
        if parts != [TaskPart(value)] { for part in parts { attach(part.json) } }
        return value
    }

    /// Asks the task's client a question, which is a text or an object, and returns the `data` of the answer's event.
    public func ask(_ question: JSONValue) async throws -> JSONValue {
        var (cursor, hasAsked) = (String?.none, false)
        while true {
            let path = Client.Path("/api/tasks/\(id)/events").query([
                "cursor": cursor, "wait_ms": hasAsked ? "30000" : nil,
            ])
            let page = try await client.request(.get, path)
            cursor = page["cursor"]?.string
            if hasAsked,
                let answer = page["events"]?.elements?.first(where: { $0["topic"]?.string?.hasSuffix(".input") == true }
                )
            {
                return try await client.resolve(answer["data"] ?? .null)
            }
            guard !hasAsked, page["more"] != .bool(true) else { continue }
            try await report("ask", ["question": question])
            hasAsked = true
        }
    }

    /// Whether other work waits until the handler has returned, even after a cancellation.
    var confirmsStop: Bool { json["confirms_stop"] == .bool(true) }

    /// Lets the next task with the same concurrency key or agent start, after the handler of a withdrawn task has returned.
    /// An attempt that has not ended may have moved to another worker, and a report would end it.
    func confirmStop() async {
        guard confirmsStop, let task = await currentState(),
            task["status"]?.string != "claimed" || task["attempt"] != json["attempt"]
        else { return }
        // The node notes the report, even if it refuses it.
        try? await report("fail", ["lost": .bool(true)])
    }

    /// Whether the task has ended, as opposed to only this attempt. False if no node responds.
    package func isOver() async -> Bool {
        guard let task = await currentState() else { return false }
        let isReplaced = task["incarnation"] != json["incarnation"]
        return isReplaced || ["completed", "failed", "expired", "cancelled"].contains(task["status"]?.string)
    }

    private func currentState() async -> JSONValue? {
        var client = client
        (client.retryTimeout, client.requestTimeout) = (.zero, .seconds(6))
        return try? await client.request(.get, "/api/tasks/\(id)", retry: .idempotent)
    }

    /// The API key, without a token, that charges model calls to this attempt.
    package func modelKey(of agent: String) -> String { "hypha:\(agent.percentEncoded):\(id)@\(token.withLock { $0 })" }

    func isSameAttempt(as assignment: JSONValue) -> Bool {
        assignment["attempt"] == json["attempt"] && assignment["incarnation"] == json["incarnation"]
    }

    func adoptToken(of assignment: JSONValue) {
        token.withLock { $0 = max($0, assignment["token"]?.wholeNumber ?? 0) }
        stopTime.withLock { $0 = Self.stopTime(in: assignment, from: .now) }
    }

    private static func stopTime(in grant: JSONValue, from start: ContinuousClock.Instant) -> ContinuousClock.Instant? {
        grant["stop_after_ms"]?.wholeNumber.map { start + .milliseconds($0) }
    }

    /// Returns true once no heartbeat has succeeded in the time that the cluster has granted, and false if there is no limit.
    func waitUntilUnconfirmed() async throws -> Bool {
        while let end = stopTime.withLock({ $0 }) {
            guard ContinuousClock.now < end else { return true }
            try await Task.sleep(until: min(end, ContinuousClock.now + .seconds(1)), clock: .continuous)
        }
        return false
    }

    func report(
        _ verb: String, _ fields: KeyValuePairs<String, JSONValue?>, retry: Client.Request.Retry = .idempotent
    ) async throws {
        try await report(verb, members: fields.compactMap { name, value in value.map { (name, $0) } }, retry: retry)
    }

    package func report(_ verb: String, members: [(key: String, value: JSONValue)], retry: Client.Request.Retry)
        async throws
    {
        var members = members
        for (index, (name, value)) in members.enumerated() { members[index].value = try await store(value, as: name) }
        try await client.report(verb, onTask: id, retry: retry) {
            .object([("agent_id", .string(client.agentID)), ("token", JSONValue(token.withLock { $0 }))] + members)
        }
    }

    /// Moves a large result, checkpoint or part into a blob. `field` is its name in a report.
    private func store(_ value: JSONValue, as field: String) async throws -> JSONValue {
        if field == "result" || field == "value" { return try await client.storeIfLarge(value) }
        guard field == "parts", var parts = value.elements else { return value }
        for index in parts.indices { parts[index] = try await client.storeIfLarge(part: parts[index]) }
        return .array(parts)
    }

    /// Sends heartbeats until it is cancelled, or returns true when the task is over. A task that takes less than a second needs none.
    func keepLease() async -> Bool {
        var delay = min(Self.heartbeatDelay(after: json), .seconds(1))
        var client = client
        (client.retryTimeout, client.requestTimeout) = (.zero, .seconds(6))
        while (try? await Task.sleep(for: delay)) != nil {
            let body: JSONValue = ["agent_id": .string(client.agentID), "token": JSONValue(token.withLock { $0 })]
            do {
                let sentAt = ContinuousClock.now
                let receipt = try await client.request(
                    .post, "/api/tasks/\(id)/heartbeat", body: body, retry: .idempotent)
                stopTime.withLock { $0 = Self.stopTime(in: receipt, from: sentAt) }
                delay = Self.heartbeatDelay(after: receipt)
            } catch let error as APIError where error.status == 409 {
                // The claim has ended. Unless the task has too, the result may still be the first.
                if await isOver() { return true }
                delay = .seconds(1)
            } catch {
                if !Task.isCancelled { client.onError(error) }
                delay = min(delay, .milliseconds(500))
            }
        }
        return false
    }

    /// Returns a quarter of the granted time, clamped in case this machine's clock differs from the node's.
    private static func heartbeatDelay(after grant: JSONValue) -> Duration {
        let expiryMs = grant["lease_expires_at"]?.string.flatMap { ISOTime.milliseconds($0) } ?? 0
        let leaseMs = Int(clamping: expiryMs) - Int(WallClock.milliseconds())
        let remainingMs = grant["stop_after_ms"]?.wholeNumber ?? leaseMs
        return .milliseconds(min(max(remainingMs / 4, 200), 3_000))
    }
}

extension Client {
    /// Sends a task update such as `complete` or `fail`. Retries a 409 up to five times with a rebuilt body, because
    /// the node may not have replicated the assignment yet, or a new fencing token may be about to arrive.
    package func report(_ verb: String, onTask id: String, retry: Request.Retry, body: () -> JSONValue) async throws {
        var (backoff, conflicts) = (Backoff(), 0)
        while true {
            do {
                try await request(.post, "/api/tasks/\(id)/\(verb)", body: body(), retry: retry)
                return
            } catch let error as APIError where error.status == 409 && conflicts < 5 {
                conflicts += 1
                try await backoff.wait()
            }
        }
    }
}

/// An error with which a handler controls whether and when its task is retried. Any other error fails the attempt
/// under the task's own retry settings.
public struct TaskFailure: Error {
    /// Why the task failed. The cluster records it with the attempt.
    public var reason: String
    /// If false, the task fails permanently.
    public var isRetryable: Bool
    /// Overrides the delay before the next attempt.
    public var retryAfter: Duration?
    /// If true, the task is reassigned and this attempt does not count as a failure.
    package var isLost = false

    /// Creates a failure that a worker's handler can throw. By default, the task may be retried.
    public init(_ reason: String, isRetryable: Bool = true, retryAfter: Duration? = nil) {
        (self.reason, self.isRetryable, self.retryAfter) = (reason, isRetryable, retryAfter)
    }

    package static func lost(_ reason: String) -> TaskFailure {
        var failure = TaskFailure(reason)
        failure.isLost = true
        return failure
    }
}
