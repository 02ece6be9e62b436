import CLISupport
import HyphaClient
import JSON
import PartFormats
import Synchronization
import Transport

/// Forwards tasks to an A2A agent over JSON-RPC (A2A 1.0 and 0.3).
///
/// A task is sent as a message that does not block, and the remote task is then polled. Its id is saved as the task's
/// checkpoint, so another attempt resumes it instead of starting the work again.
final class RemoteAgent: Sendable {
    struct Endpoint: Equatable, Sendable {
        var url: String
        /// Nil if the card names none. Then 1.0 is tried first.
        var version: A2AVersion?
        var tenant: String?
        var headers: [String: String] = [:]
    }

    private struct RPCError: Error {
        let code: Int
        let message: String
    }

    private static let longestPollMs = 2_000
    /// After this many failed polls in a row, which take about a minute, the attempt fails.
    private static let maximumFailedPolls = 30

    private let endpoint: Endpoint
    private let server: RemoteServer
    private let negotiated: Mutex<A2AVersion?>

    init(_ endpoint: Endpoint) throws(Problem) {
        (self.endpoint, server) = (endpoint, try RemoteServer(endpoint.url, headers: endpoint.headers))
        negotiated = Mutex(endpoint.version)
    }

    @Sendable func perform(_ task: AssignedTask) async throws -> JSONValue {
        do {
            var response = try await resume(task)
            if response == nil { response = try await start(task) }
            return try await follow(response ?? .null, for: task)
        } catch let error as RPCError {
            // Only an internal error may go away.
            throw TaskFailure("the A2A agent: \(error.message) (\(error.code))", isRetryable: error.code == -32_603)
        } catch let error as ConnectionError {
            throw TaskFailure("the A2A agent: \(error)")
        } catch let error as NodeError {
            throw TaskFailure("the A2A agent's response: \(error.problem)", isRetryable: false)
        }
    }

    // MARK: - Tasks

    /// The remote task of an earlier attempt, unless it is gone or has failed.
    private func resume(_ task: AssignedTask) async throws -> JSONValue? {
        guard let id = task.checkpoint["a2a_task_id"] else { return nil }
        do {
            let remote = try await get(id)
            return [.failed, .canceled].contains(A2AVersion.State(remote["status"]?["state"])) ? nil : remote
        } catch let error as RPCError where error.code == -32_001 { return nil }
    }

    private func start(_ task: AssignedTask) async throws -> JSONValue {
        let fields = task.json.overwritten(by: Self.withDescription(task.json))
        let remote = try await send(
            fields, of: task, isBlocking: false, .members(["contextId": task.json["conversation_id"]]))
        // An id that is not a string could be a reference, whose blob the next attempt would load and send back.
        if let id = remote["id"]?.string, A2AVersion.State(remote["status"]?["state"])?.isTerminal == false {
            try await task.save(checkpoint: ["a2a_task_id": .string(id)])
        }
        return remote
    }

    /// The parts of a task whose description is an instruction of its own; nil if it repeats the input or names a step.
    private static func withDescription(_ task: JSONValue) -> JSONValue? {
        let (description, parts) = (task["description"] ?? "", [TaskPart](inputOf: task))
        guard task["execution_id"] == nil, parts.taskFields["description"] != description,
            !parts.contains(TaskPart(description))
        else { return nil }
        return ["input": description, "parts": parts.json]
    }

    /// Follows a remote task to its end. If the cluster's task ends first, the remote one is cancelled.
    private func follow(_ response: JSONValue, for task: AssignedTask) async throws -> JSONValue {
        guard let id = response["id"], response["status"] != nil else {
            return try await complete(task, withMessage: response)
        }
        do {
            return try await poll(response, id, for: task)
        } catch  where Task.isCancelled {
            await Task { [self] in
                guard await task.isOver() else { return }
                _ = try? await withTimeout(ms: 5_000, throwing: CancellationError()) { [self] in
                    try await call("CancelTask", "tasks/cancel") { _ in ["id": id] }
                }
            }.value
            throw error
        }
    }

    private func poll(_ first: JSONValue, _ id: JSONValue, for task: AssignedTask) async throws -> JSONValue {
        var (remote, pauseMs, failures, shown) = (first, 20, 0, JSONValue?.none)
        while true {
            guard let state = A2AVersion.State(remote["status"]?["state"]) else {
                throw NodeError.invalid(
                    field: "status.state", "unknown state \(remote["status"]?["state"]?.plain ?? "")")
            }
            let message = remote["status"]?["message"]
            let parts = try A2AVersion.parts(of: message)
            switch state {
            case .completed: return try await complete(task, withTask: remote)
            case .inputRequired:
                let parts = try await task.client.storeFiles(in: parts)
                let isText = parts == [TaskPart(parts.input)] && parts.input.string != nil
                let answer = try await task.ask(isText || parts.isEmpty ? parts.input : ["parts": parts.json])
                let fields = JSONValue.members([
                    "input": answer["text"] ?? answer["data"] ?? answer, "parts": answer["parts"],
                    "metadata": answer["metadata"],
                ])
                // This request blocks, because a poll could still show the old question.
                remote = try await send(
                    fields, of: task, isBlocking: true, .members(["taskId": id, "contextId": remote["contextId"]]))
                guard remote["status"] != nil else { return try await complete(task, withMessage: remote) }
            case .submitted, .working:
                if !parts.isEmpty, message != shown { try await task.output(parts.input.plain + "\n") }
                shown = message
                try await Task.sleep(for: .milliseconds(pauseMs))
                pauseMs = min(pauseMs * 3 / 2, Self.longestPollMs)
                do {
                    (remote, failures) = (try await get(id), 0)
                } catch  where !(error is RPCError) && !Task.isCancelled && failures < Self.maximumFailedPolls {
                    (pauseMs, failures) = (Self.longestPollMs, failures + 1)
                }
            case .failed, .canceled, .rejected, .authRequired:
                let reason =
                    "the A2A agent's task is \(state.rawValue)" + (parts.isEmpty ? "" : ": \(parts.input.plain)")
                throw TaskFailure(reason, isRetryable: state == .failed)
            }
        }
    }

    private func complete(_ task: AssignedTask, withMessage message: JSONValue) async throws -> JSONValue {
        let parts = try A2AVersion.parts(of: message)
        guard !parts.isEmpty else { throw NodeError.invalid("expected a task, or a message with parts") }
        setMetadata(of: task, from: message, ["reply": "message"])
        return try await task.result(of: parts)
    }

    /// The result consists of the artifacts, or else of the last message from the agent.
    private func complete(_ task: AssignedTask, withTask remote: JSONValue) async throws -> JSONValue {
        let artifacts = remote["artifacts"]?.elements ?? []
        let message = remote["status"]?["message"]
        let lastMessage =
            message ?? remote["history"]?.elements?.last { ["agent", "ROLE_AGENT"].contains($0["role"]?.string) }
        let groups = try artifacts.map(A2AVersion.parts)
        let listed = zip(artifacts, groups).map {
            ($0.removing("parts") ?? [:]).overwritten(by: ["part_count": .number($1.count)])
        }
        setMetadata(
            of: task, from: remote,
            .members([
                "task_id": remote["id"], "artifacts": listed.isEmpty ? nil : .array(listed),
                "status_message": listed.isEmpty ? nil : message,
            ]))
        return try await task.result(of: artifacts.isEmpty ? A2AVersion.parts(of: lastMessage) : groups.flatMap(\.self))
    }

    private func setMetadata(of task: AssignedTask, from remote: JSONValue, _ details: JSONValue) {
        let details = details.overwritten(by: .members(["context_id": remote["contextId"]]))
        task.setResultMetadata(
            (remote["metadata"]?.removing() ?? [:]).overwritten(by: .object([(A2AVersion.metadataKey, details)])))
    }

    // MARK: - Requests

    private func get(_ id: JSONValue) async throws -> JSONValue {
        try await withTimeout(ms: 30_000, throwing: TaskFailure("the A2A agent has not responded within 30s")) {
            [self] in
            try await call("GetTask", "tasks/get") { _ in ["id": id] }
        }
    }

    /// Sends the `input`, `parts` and `metadata` of a task or an answer. Returns the remote task, or the agent's message.
    private func send(_ fields: JSONValue, of task: AssignedTask, isBlocking: Bool, _ address: JSONValue) async throws
        -> JSONValue
    {
        // The details are present if the task has come from an A2A client.
        let details = fields["metadata"]?[A2AVersion.metadataKey]
        let envelope = JSONValue.members([
            "messageId": .string(Client.randomID()), "metadata": details == nil ? fields["metadata"] : nil,
        ])
        .overwritten(by: details?["message"]).overwritten(by: address)
        let parts = try await task.client.embedFiles(in: [TaskPart](inputOf: fields).withNestedFiles)
        let result = try await call("SendMessage", "message/send") { version in
            let configuration = JSONValue.members([
                "acceptedOutputModes": details?["accepted_output_modes"],
                version == .legacy ? "blocking" : "returnImmediately": .bool(isBlocking == (version == .legacy)),
            ])
            return .members([
                "message": version.message(parts, isFromUser: true, envelope),
                "configuration": configuration,
                "metadata": details?["request_metadata"],
            ])
        }
        return result["task"] ?? result["message"] ?? result
    }

    /// Calls a method by its name in the agent's version.
    private func call(_ current: String, _ legacy: String, _ params: (A2AVersion) -> JSONValue) async throws
        -> JSONValue
    {
        let known = negotiated.withLock { $0 }
        let version = known ?? .current
        let body: JSONValue = [
            "jsonrpc": "2.0", "id": .number(1), "method": .string(version == .legacy ? legacy : current),
            "params": params(version).overwritten(by: .members(["tenant": endpoint.tenant.map { .string($0) }])),
        ]
        let reader = try await server.send(
            .post, body: body, headers: [("A2A-Version", version.rawValue), ("Accept", "application/json")])
        let status = reader.head.status
        guard status != 401, status != 403 else {
            throw TaskFailure(
                "the A2A agent responded with HTTP \(status); add its credential to the card's file as \"headers\"",
                isRetryable: false)
        }
        let bytes = try await reader.body(until: RemoteServer.never)
        let response = (try? JSONValue(bytes)) ?? .null
        if let result = response["result"], result != .null { return result }
        guard let code = response["error"]?["code"]?.wholeNumber else {
            throw TaskFailure(
                "the A2A agent responded with HTTP \(status): \(String(decoding: bytes.prefix(300), as: UTF8.self))")
        }
        guard known == nil, code == -32_601 || code == -32_009 else {
            throw RPCError(code: code, message: response["error"]?["message"]?.plain ?? "")
        }
        negotiated.withLock { $0 = .legacy }
        return try await call(current, legacy, params)
    }
}
