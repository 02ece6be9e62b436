import JSON

// The agent API. All methods except those for shared context require `agent` to be set.
extension Client {
    var agentID: String {
        guard let agent else { preconditionFailure("this method needs a client with an `agent`") }
        return agent
    }

    /// Registers ``agent`` with the cluster. An agent must be registered before it works on tasks.
    ///
    /// The other fields of its manifest stay as they are.
    ///
    /// - Parameters:
    ///   - capabilities: Replaces the agent's skills.
    ///   - clusterConcurrency: The most tasks that all its workers may hold together; nil keeps the current limit.
    public func register(capabilities: [String] = [], clusterConcurrency: Int? = nil) async throws {
        let fields = JSONValue.members([
            "capabilities": .texts(capabilities), "cluster_concurrency": clusterConcurrency.map { JSONValue($0) },
        ])
        try await register(agentID, merging: fields)
    }

    /// Registers an agent, applies a merge patch (RFC 7396) to its manifest, and returns the whole manifest.
    @discardableResult
    package func register(_ agent: String, merging fields: JSONValue) async throws -> JSONValue {
        try await request(.put, "/api/agents/\(agent)?merge=true", body: fields)
    }

    /// Puts a message from ``agent`` into another agent's mailbox, and returns the stored message.
    @discardableResult
    public func sendMessage(_ content: JSONValue, to receiver: String) async throws -> JSONValue {
        let body: JSONValue = [
            "sender": .string(agentID), "receiver": .string(receiver), "message_type": "notification",
            "content": content,
        ]
        return try await request(.post, "/api/bus/messages", body: body, retry: .withIdempotencyKey)
    }

    /// Returns a value from the shared context, or nil if the key does not exist.
    public func contextValue(_ key: String, in namespace: String) async throws -> JSONValue? {
        do {
            return try await request(.get, "/api/context/\(namespace)/\(key)")["value"]
        } catch let error as APIError where error.isAbsent {
            return nil
        }
    }

    /// Lists the entries of a namespace whose keys start with `prefix`, in the order of the keys' UTF-8 bytes.
    ///
    /// - Parameter pageSize: The number of entries in one response. Pass 1 to read only the first or the last entry.
    public func contextEntries(in namespace: String, prefix: String? = nil, reversed: Bool = false, pageSize: Int = 100)
        -> List
    {
        let path: Path = "/api/context/\(namespace)"
        return list(path.query(["prefix": prefix, "order": reversed ? "desc" : nil, "limit": "\(pageSize)"]))
    }

    /// Deletes a namespace of the shared context, or its keys that start with `prefix`. Returns the number of keys.
    @discardableResult
    public func deleteContext(in namespace: String, prefix: String? = nil) async throws -> Int {
        let path: Path = "/api/context/\(namespace)"
        // A repetition would also delete keys that were written since.
        let response = try await request(.delete, path.query(["prefix": prefix]), retry: .ifNotExecuted)
        return response["deleted"]?.wholeNumber ?? 0
    }

    /// Returns the reports of this agent's writes that have lost to concurrent ones, the newest first. Without an agent, it
    /// returns all that the client may see (docs/reference/conflicts.md#lost-writes).
    public func lostWrites() async throws -> [JSONValue] {
        try await list("/api/events/topic/hypha.cluster").reduce(into: []) { found, event in
            guard let report = event["data"], let writer = report["writer"] else { return }
            if agent == nil || writer.string == agent { found.append(report) }
        }
    }

    /// Sets a value in the shared context. Of concurrent writes, the later one wins.
    public func setContextValue(_ value: JSONValue, for key: String, in namespace: String) async throws {
        try await request(
            .put, "/api/context/\(namespace)/\(key)", body: ["value": value, "write_id": .string(Self.randomID())])
    }
}
