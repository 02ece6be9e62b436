import JSON
import Synchronization

extension Client {
    /// Returns a handle for a chat, without sending a request.
    public func chat(_ id: String) -> Chat { Chat(client: self, id: id) }
}

/// A chat, as the client's ``Client/agent`` takes part in it (docs/reference/chats.md).
///
/// If a healed partition has given the chat a new id, the handle reports that to ``Client/onError``, switches to the new id
/// and repeats its request. Copies of a handle switch together.
public struct Chat: Sendable {
    /// One response of a chat's feed.
    public struct Page: Sendable {
        /// The messages, oldest first.
        public let messages: [JSONValue]
        /// The start of the next page. It is valid at every node.
        public let cursor: String
        /// Whether more messages may already follow, even if this page is empty.
        public let hasMore: Bool
        /// Whether the node no longer has some log entries after the request's cursor, so that messages may be missing.
        public let hasGap: Bool
    }

    /// Where a ``Page`` starts.
    public enum Start: Sendable {
        /// At the chat's first message.
        case beginning
        /// At the newest messages. With 0, the page only has a cursor.
        case last(Int)
        /// At the messages that earlier pages have not had, including older ones that a healed partition has brought.
        case after(cursor: String)
    }

    private final class Shared: Sendable {
        let id: Mutex<String>

        init(id: String) { self.id = Mutex(id) }
    }

    /// The client that sends the handle's requests.
    public var client: Client
    private let shared: Shared
    /// Keeps other handles and processes of the agent from sharing this one's turns. Nil shares them.
    package var holder: String? = Client.randomID()

    fileprivate init(client: Client, id: String) { (self.client, shared) = (client, Shared(id: id)) }

    /// The chat's current id.
    public var id: String { shared.id.withLock { $0 } }

    /// Sends a request to a path below `/api/chats/ID`.
    @discardableResult
    package func request(
        _ method: Client.Request.Method, _ suffix: Client.Path = "", body: JSONValue? = nil,
        retry: Client.Request.Retry? = nil
    ) async throws -> JSONValue {
        try await atCurrentPath { try await client.request(method, "\($0)\(suffix)", body: body, retry: retry) }
    }

    private func atCurrentPath<Value>(_ operation: (Client.Path) async throws -> Value) async throws -> Value {
        do { return try await operation("/api/chats/\(id)") } catch let error as APIError {
            guard let newID = error.newID else { throw error }
            client.onError(error)
            shared.id.withLock { $0 = newID }
            return try await operation("/api/chats/\(newID)")
        }
    }

    // MARK: - Joining

    /// Makes the agent a member, and registers it if necessary. Any number of agents may do this at once, at any nodes.
    ///
    /// - Parameter creating: Whether to create an open group chat if there is none.
    public func join(creating: Bool = false) async throws {
        try await join(orCreateWith: creating ? JSONValue.object([]) : .none)
    }

    /// Like ``join(creating:)``. `settings` has the fields of `POST /api/chats` for a new chat.
    package func join(orCreateWith settings: JSONValue?) async throws {
        do { try await addSelf() } catch let error as APIError where error.has(.chatNotFound) {
            guard let settings else { throw error }
            do { try await create(with: settings) } catch let error as APIError where error.has(.chatExists) {
                // Another agent was faster. A node reports that only once it has the chat.
                try await addSelf()
            }
        }
    }

    private func addSelf() async throws {
        try await registering { try await request(.put, "/members/\(client.agentID)", body: [:]) }
    }

    /// Creates the chat with the agent as its owner, and registers the agent if necessary.
    package func create(with settings: JSONValue) async throws {
        let body = settings.overwritten(by: ["id": .string(id)])
        try await registering { try await client.request(.post, "/api/chats", body: body, retry: .idempotent) }
    }

    /// Returns the members. Each has the fields `agent_id`, `role` and `present`.
    public func members() async throws -> [JSONValue] {
        try await atCurrentPath { (path: Client.Path) -> [JSONValue] in
            try await client.list("\(path)/members").reduce(into: []) { $0.append($1) }
        }
    }

    private func registering(_ operation: () async throws -> Void) async throws {
        do { try await operation() } catch let error as APIError where error.has(.agentNotRegistered) {
            try await client.register(client.agentID, merging: [:])
            try await operation()
        }
    }

    // MARK: - Messages

    /// Sends a message and returns it as stored. It is stored once, even if the request is retried.
    ///
    /// - Parameters:
    ///   - receiver: The member to whom the message is addressed.
    ///   - isPrivate: Whether only the sender and `receiver` can read it.
    ///   - turn: The token from ``takeTurn(timeout:)``. If that turn has ended, the error has the reason `turn_ended`.
    ///   - id: A UUID. Messages with the same id count as one, so that you can repeat the call.
    @discardableResult
    public func say(
        _ content: JSONValue, to receiver: String? = nil, isPrivate: Bool = false, turn: Int? = nil, id: String? = nil
    ) async throws -> JSONValue {
        let message = JSONValue.members([
            "id": .string(id ?? Client.randomID()), "content": content, "to": receiver.map { .string($0) },
            "is_private": .bool(isPrivate), "token": turn.map { JSONValue($0) },
        ])
        let path: Client.Path = "/messages"
        return try await request(
            .post, path.query(["holder": turn == nil ? holder : nil]), body: message, retry: .idempotent)
    }

    /// Returns one page of messages.
    ///
    /// - Parameter wait: How long to wait for a message if there is none, up to a minute.
    public func read(from start: Start = .beginning, wait: Duration = .zero) async throws -> Page {
        let feed: Client.Path =
            switch start {
            case .beginning: "/feed"
            case .last(let count): "/feed?last=\(count)"
            case .after(let cursor): "/feed?cursor=\(cursor)"
            }
        let page = try await request(.get, feed.query(["wait_ms": wait > .zero ? "\(wait.wholeMilliseconds)" : nil]))
        return Page(
            messages: page["messages"]?.elements ?? [], cursor: page["cursor"]?.string ?? "",
            hasMore: page["more"] == true, hasGap: page["recovered"] == false)
    }

    // MARK: - Turns

    /// Waits until the agent has the turn. If it gives up, fails or is cancelled, the agent leaves the queue.
    ///
    /// The turn belongs to this handle and its copies. Other handles of the agent wait for a turn of their own.
    ///
    /// - Returns: The turn's fencing token, or nil if `timeout` has passed.
    public func takeTurn(timeout: Duration? = nil) async throws -> Int? {
        var token: Int?
        let deadline = timeout.map { ContinuousClock.now + $0 }
        do {
            repeat {
                let wait = min(.seconds(30), deadline.map { max(.zero, $0 - .now) } ?? .seconds(30))
                let body = JSONValue.members([
                    "wait_ms": JSONValue(wait.wholeMilliseconds), "holder": holder.map { .string($0) },
                ])
                let turn = try await request(.post, "/speaker/request", body: body, retry: .idempotent)
                if turn["granted"] == true { token = turn["token"]?.wholeNumber }
            } while token == nil && deadline.map { .now < $0 } ?? true
        } catch {
            var chat = self
            chat.client.retryTimeout = .zero
            // A separate task sends the request even if this one was cancelled.
            await Task { [chat] in _ = try? await chat.passTurn() }.value
            throw error
        }
        if token == nil { try await passTurn() }
        return token
    }

    /// Ends the agent's turn, or takes it out of the queue. It is no error if the turn is already over.
    ///
    /// - Parameter turn: The token of the turn to end, so that a late request cannot end the agent's next turn.
    public func passTurn(_ turn: Int? = nil) async throws {
        let body = JSONValue.members([
            "agent_id": .string(client.agentID), "token": turn.map { JSONValue($0) },
            "holder": holder.map { .string($0) },
        ])
        do { try await request(.post, "/speaker/release", body: body, retry: .idempotent) } catch let error as APIError
            where error.has(.turnEnded)
        {}
    }
}
