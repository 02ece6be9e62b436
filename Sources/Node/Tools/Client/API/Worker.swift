import JSON
import Synchronization

/// Receives tasks for an agent, runs a handler for each, and reports the results.
///
/// The cluster pushes at most `concurrency` tasks at a time over a WebSocket. While a handler runs, the worker sends
/// heartbeats. If its node fails, the worker connects to another one, which assigns the same tasks again; the
/// worker recognizes them by id and lets their handlers continue. When the cluster withdraws a task, its handler is
/// cancelled. So is that of a strict task or one under a concurrency key, before its claim can pass to another worker.
public actor Worker {
    /// Returns the task's result, or throws to fail the attempt (see ``TaskFailure``).
    public typealias Handler = @Sendable (AssignedTask) async throws -> JSONValue

    private struct Running {
        let task: AssignedTask
        let execution: Task<Void, Never>
        /// A new assignment of this task, which arrived while the handler for a withdrawn assignment was still running.
        /// It starts when `execution` has ended.
        var successor: JSONValue?
    }

    private let client: Client
    private let handler: Handler
    /// Lets the cluster tell this worker from others of the same agent when it reconnects.
    private let instance = Client.randomID()
    private var concurrency: Int
    private var running: [String: Running] = [:]
    /// The running tasks whose failure is being reported. The cluster may assign them again at any moment.
    private var reporting: Set<String> = []
    private var session: Session?

    /// Creates a worker for the client's ``Client/agent``, which must be set.
    public init(client: Client, concurrency: Int = 1, handler: @escaping Handler) {
        (self.client, self.concurrency, self.handler) = (client, concurrency, handler)
    }

    /// Registers the agent and works until the calling task is cancelled.
    ///
    /// Cancellation also cancels the running handlers and waits until their outcomes are reported. Unfinished tasks
    /// go to other workers, without counting as failed attempts.
    ///
    /// - Parameters:
    ///   - capabilities: The skills that the agent announces.
    ///   - clusterConcurrency: The most tasks that all workers of the agent may hold together.
    /// - Throws: `CancellationError`, an ``APIError`` if the cluster rejects the agent, or a ``RetiredError``.
    public func run(capabilities: [String] = [], clusterConcurrency: Int? = nil) async throws {
        try await run(register: { [client] in
            try await client.register(capabilities: capabilities, clusterConcurrency: clusterConcurrency)
        })
    }

    /// Like ``run(capabilities:clusterConcurrency:)``, with hooks for long-running commands such as the gateway and the runner.
    ///
    /// - Parameters:
    ///   - connector: The client for the WebSocket, if it must stay at particular nodes.
    ///   - register: Registers the agent. It runs before each connection, because a restarted cluster may have
    ///     forgotten the agent, and because a node recognizes a gateway by its manifest when it connects.
    ///   - onConnect: Called for each new connection.
    ///   - onMessage: Handles the messages that are not about tasks, and may return a reply. Calls may overlap.
    package func run(
        connectingWith connector: Client? = nil,
        register: @escaping @Sendable () async throws -> Void,
        onConnect: @escaping @Sendable (NodeURL) -> Void = { _ in },
        onMessage: @escaping @Sendable (JSONValue) async -> JSONValue? = { _ in nil }
    ) async throws {
        let session = Session(connector ?? client, agent: client.agentID, prepare: register) { node, _ in
            onConnect(node)
            return await self.capacityMessage
        }
        self.session = session
        do {
            while true {
                let message = try await session.next()
                switch message["type"]?.string {
                case "task": if let assignment = message["data"] { start(assignment) }
                case "cancel": withdraw(message["task"]?.string ?? "")
                case "retired":
                    // The cluster still accepts the results of steps. It ends other tasks at their next heartbeat.
                    while !running.isEmpty { try await Task.sleep(for: .milliseconds(50)) }
                    throw RetiredError(agent: client.agentID)
                default: Task { if let reply = await onMessage(message) { await session.send(reply) } }
                }
            }
        } catch {
            await stop(session)
            throw error
        }
    }

    /// Changes how many tasks the worker accepts at a time. With zero, it only finishes the running ones.
    public func setConcurrency(_ concurrency: Int) async {
        guard concurrency != self.concurrency else { return }
        self.concurrency = concurrency
        await session?.send(capacityMessage)
    }

    /// Whether no task is running or being reported.
    public var isIdle: Bool { running.isEmpty }

    private var capacityMessage: JSONValue {
        ["type": "work", "max": JSONValue(concurrency), "instance": .string(instance), "ref": 1]
    }

    private func stop(_ session: Session) async {
        self.session = nil
        // Stop accepting work first, or the cluster would assign the returned tasks to this worker again.
        await session.send(["type": "work", "max": 0])
        for id in running.keys { withdraw(id) }
        for entry in running.values { await entry.execution.value }
    }

    private func start(_ assignment: JSONValue) {
        let task = AssignedTask(assignment, client: client)
        guard let current = running[task.id] else {
            return running[task.id] = Running(task: task, execution: Task { await execute(task) })
        }
        let isSameAttempt = current.task.isSameAttempt(as: assignment)
        if current.execution.isCancelled || !isSameAttempt || reporting.contains(task.id) {
            running[task.id]?.successor = assignment
        }
        if !isSameAttempt {
            current.execution.cancel()
        } else if running[task.id]?.successor == nil {
            current.task.adoptToken(of: assignment)
        }
    }

    private func withdraw(_ id: String) {
        running[id]?.successor = nil
        running[id]?.execution.cancel()
    }

    private func execute(_ task: AssignedTask) async {
        let outcome = await Self.run(handler, on: task) { await self.stop(task) }
        var report: Result<JSONValue, TaskFailure>? = outcome
        if case .failure(let failure) = outcome, Task.isCancelled {
            // Do not report cancellation as a failure. Return the task if the worker is stopping, and send nothing if
            // the cluster withdrew it.
            report = session == nil ? .failure(failure.isLost ? failure : .lost("the worker has stopped")) : nil
        }
        if case .failure? = report { reporting.insert(task.id) }
        // A separate task delivers the report even if this one was cancelled.
        if let report { await Task { await self.report(report, for: task) }.value }
        if report == nil { await Task { await task.confirmStop() }.value }
        reporting.remove(task.id)
        let successor = running.removeValue(forKey: task.id)?.successor
        if let successor, session != nil { start(successor) }
    }

    /// Cancels a handler whose task has ended. The cluster's `cancel` is lost if the worker was disconnected.
    private func stop(_ task: AssignedTask) {
        if running[task.id]?.task === task { running[task.id]?.execution.cancel() }
    }

    private static func run(_ handler: Handler, on task: AssignedTask, onEnd: @escaping @Sendable () async -> Void)
        async -> Result<JSONValue, TaskFailure>
    {
        // Not a child task, because the heartbeats of a cancelled handler keep its concurrency key until it returns.
        let heartbeats = Task {
            while await task.keepLease() {
                await onEnd()
                guard task.confirmsStop else { return }
                try await Task.sleep(for: .seconds(1))
            }
        }
        let watchdog = Task { if try await task.waitUntilUnconfirmed() { await onEnd() } }
        defer {
            heartbeats.cancel()
            watchdog.cancel()
        }
        do {
            try await task.loadMovedValues()
            return .success(try await handler(task))
        } catch {
            return .failure(error as? TaskFailure ?? TaskFailure("\(error)"))
        }
    }

    /// Keeps the lease while a result is uploaded. If the cluster has no space for that of a step, this retries
    /// until the attempt ends.
    private func complete(_ task: AssignedTask, with result: JSONValue) async throws {
        let (parts, metadata) = task.attachments.withLock { $0 }
        let heartbeats = Task { await task.keepLease() }
        defer { heartbeats.cancel() }
        var hasWarned = false
        while true {
            do {
                return try await task.report(
                    "complete", ["result": result, "parts": parts.isEmpty ? nil : .array(parts), "metadata": metadata])
            } catch let error as APIError where error.mayFindSpace {
                guard task.json["execution_id"]?.string != nil, running[task.id]?.execution.isCancelled == false
                else { throw error }
                if !exchange(&hasWarned, with: true) {
                    client.onError(error)
                    let notice = "the result waits for space: \(error.message)"
                    try? await task.report("log", ["level": "warn", "message": .string(notice)], retry: .ifNotExecuted)
                }
                try await Task.sleep(for: .seconds(1))
            }
        }
    }

    private func report(_ outcome: Result<JSONValue, TaskFailure>, for task: AssignedTask) async {
        do {
            switch outcome {
            case .success(let result):
                do {
                    try await complete(task, with: result)
                } catch let error as APIError where [400, 403, 413, 422, 507].contains(error.status) {
                    // The node rejected the result. Fail the task, or it would stay claimed until its lease expires.
                    let failure = TaskFailure(
                        "the node rejected the result: \(error.message)", isRetryable: error.mayFindSpace)
                    await report(.failure(failure), for: task)
                }
            case .failure(let failure):
                try await task.report(
                    "fail",
                    [
                        "reason": .string(String(decoding: failure.reason.utf8.prefix(1_000), as: UTF8.self)),
                        "retry": .bool(failure.isRetryable),
                        "retry_after_ms": failure.retryAfter.map { JSONValue($0.wholeMilliseconds) },
                        "lost": .bool(failure.isLost),
                    ])
            }
        } catch {
            client.onError(error)
        }
    }
}

/// Ends ``Worker/run(capabilities:clusterConcurrency:)`` when a client retires the worker's agent.
public struct RetiredError: Error, CustomStringConvertible {
    /// The agent's id.
    public let agent: String

    /// A sentence for a log.
    public var description: String { "the agent \(agent) was retired" }
}

extension APIError {
    /// Whether a result was refused for lack of space that may become free without an action of the work's owner.
    fileprivate var mayFindSpace: Bool { status == 507 && !has(.ownerShareExceeded) }
}
