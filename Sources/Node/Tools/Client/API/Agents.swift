import JSON

// The agent API. All methods except those for shared context require `agent` to be set.
extension Client {
    var agentID: String {
        guard let agent else { preconditionFailure("this method needs a client with an `agent`") }
        return agent
    }

    /// Registers ``agent`` with the cluster, replacing its earlier manifest. An agent must be registered before it
    /// works on tasks or joins chats. `clusterConcurrency` is the most tasks that all its workers may hold together.
    public func register(capabilities: [String] = [], clusterConcurrency: Int? = nil) async throws {
        let manifest = JSONValue.members([
            "capabilities": .texts(capabilities), "cluster_concurrency": clusterConcurrency.map { JSONValue($0) },
        ])
        try await request(.put, "/api/agents/\(agentID)", body: manifest)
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

    /// Removes and returns the messages in the mailbox of ``agent``, waiting up to `wait` for the first one.
    ///
    /// If the connection fails, the messages of the lost response remain available at `/api/bus/history`.
    public func takeMessages(wait: Duration = .zero) async throws -> [JSONValue] {
        var client = self
        client.requestTimeout += wait
        let path: Path = "/api/bus/mailbox/\(agentID)/take?wait_ms=\(wait.wholeMilliseconds)"
        return try await client.request(.post, path).elements ?? []
    }

    /// Adds ``agent`` to a group chat, and creates the chat if it does not exist.
    public func joinChat(_ chat: String) async throws {
        do {
            try await request(
                .post, "/api/chats", body: ["id": .string(chat), "chat_type": "group"], retry: .idempotent)
        } catch let error as APIError where error.status == 409 {
            // The chat already exists, for example because another agent created it.
        }
        try await request(.put, "/api/chats/\(chat)/members/\(agentID)", body: [:])
    }

    /// Posts a message from ``agent`` in a chat, and returns the stored message.
    @discardableResult
    public func post(_ content: JSONValue, inChat chat: String) async throws -> JSONValue {
        try await request(.post, "/api/chats/\(chat)/messages", body: ["content": content], retry: .withIdempotencyKey)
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
        return try await request(.delete, path.query(["prefix": prefix]))["deleted"]?.wholeNumber ?? 0
    }

    /// Sets a value in the shared context. Of concurrent writes, the later one wins.
    public func setContextValue(_ value: JSONValue, for key: String, in namespace: String) async throws {
        try await request(.put, "/api/context/\(namespace)/\(key)", body: ["value": value])
    }
}
