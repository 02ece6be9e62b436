import JSON

extension Client {
    /// Continues a failed execution at its failed step, under the same ids. Returns the execution. With `force`, it
    /// continues although a function has run cleanup.
    @discardableResult
    public func retry(execution id: String, force: Bool = false) async throws -> JSONValue {
        try await request(.post, "/api/executions/\(id)/retry", body: JSONValue.members(["force": force ? true : nil]))
    }

    /// Continues a failed task with a new set of attempts, and returns it. With `accept`, it keeps outcomes that no
    /// longer match its code. With `force`, it continues although it has run cleanup.
    @discardableResult
    public func retry(task id: String, accept: Bool = false, force: Bool = false) async throws -> JSONValue {
        let body = JSONValue.members(["accept": .bool(accept), "force": force ? true : nil])
        return try await request(.post, "/api/tasks/\(id)/retry", body: body)
    }

    /// Starts a new execution that reuses the outcomes before a step or an operation. Returns the new execution.
    /// The starters of `forTask`, a task that this agent has claimed, also pay for it.
    public func fork(execution id: String, from step: String, forTask: String? = nil) async throws -> JSONValue {
        try await request(
            .post, "/api/executions/\(id)/fork", body: ["from": .string(step), "for_task": .optional(forTask)],
            retry: .withIdempotencyKey)
    }

    /// Cancels an execution, and returns it. With `force`, its functions do not run their cleanup.
    @discardableResult
    public func cancel(execution id: String, force: Bool = false) async throws -> JSONValue {
        try await request(.post, "/api/executions/\(id)/cancel", body: ["force": .bool(force)])
    }

    /// Keeps an execution from beginning further steps, and returns it.
    @discardableResult
    public func pause(execution id: String) async throws -> JSONValue {
        try await request(.post, "/api/executions/\(id)/pause")
    }

    /// Continues a paused execution, and returns it. With `accept`, it keeps outcomes that no longer match its code.
    @discardableResult
    public func resume(execution id: String, accept: Bool = false) async throws -> JSONValue {
        try await request(.post, "/api/executions/\(id)/resume", body: ["accept": .bool(accept)])
    }

    /// Continues all executions of a workflow that a bug has paused. Returns their number.
    @discardableResult
    public func resume(workflow name: String, accept: Bool = false) async throws -> Int {
        var (count, cursor) = (0, JSONValue.null)
        repeat {
            let body: JSONValue = ["accept": .bool(accept), "cursor": cursor]
            let page = try await request(.post, "/api/workflows/\(name)/resume", body: body)
            count += page["resumed"]?.wholeNumber ?? 0
            cursor = page["cursor"] ?? .null
        } while cursor != .null
        return count
    }
}
