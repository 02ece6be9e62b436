import HyphaClient
import CLISupport
import Glibc
import JSON
import Synchronization
import Transport

/// Runs one agent: takes its tasks from the cluster, lets its program do them, and answers.
final class AgentRunner: Sendable {
    /// What all agents of one `hypha run` have in common.
    struct Context: Sendable {
        let cluster: Client
        let directory: String
        /// Where `hypha.py` is, for Python.
        let library: String
        /// The gateway to models, if there is one.
        let gateway: String?
        /// The secret of that gateway, if `hypha run` has started it.
        let gatewaySecret: String?
        let log: @Sendable (_ agent: String, _ text: String) -> Void
    }

    private struct State {
        /// Tasks under way, with the processes that do them.
        var tasks: [String: pid_t] = [:]
        /// No more tasks are taken.
        var isRetired = false
        var process: ServingProcess?
        var capabilities: [String] = []
        var description = ""
        /// The program is there.
        var isReady = false
        var work: Task<Void, Never>?
        weak var worker: Worker?
        var token: (text: String, until: UInt64)?
    }

    let program: AgentProgram
    private let around: Context
    /// Acts as this agent.
    private let client: Client
    private let state = Mutex(State())
    private let isOver = Semaphore()
    private static let longestPauseMs = 30_000
    /// The lifetime of an agent's token, in milliseconds; each is used for half of it.
    private static let tokenMs: UInt64 = 3_600_000

    init(_ program: AgentProgram, _ around: Context) {
        (self.program, self.around) = (program, around)
        var client = around.cluster
        client.agent = program.name
        client.onError = { around.log(program.name, printable("\($0)")) }
        self.client = client
        state.withLock { ($0.capabilities, $0.description) = (program.capabilities, program.description) }
    }

    private func log(_ text: String) { around.log(program.name, text) }

    // MARK: - Its life

    func start() {
        switch program.kind {
        case .once, .remote: state.withLock { $0.isReady = true }
        case .serve, .python, .mcp: BackgroundThread.start { self.keepRunning() }
        }
        let task = Task {
            try? await work()
            isOver.signal()
        }
        state.withLock { $0.work = task }
    }

    /// Takes no more tasks, and ends with those that it has.
    func retire() { state.withLock { $0.isRetired = true } }

    /// Ends at once: others get its tasks.
    func stop() {
        let (tasks, process) = state.withLock { state in
            state.isRetired = true
            return (Array(state.tasks.values), state.process)
        }
        state.withLock { $0.work }?.cancel()
        for pid in tasks where pid > 0 { kill(-pid, SIGKILL) }
        process?.stop()
    }

    func wait(milliseconds: Int) { _ = isOver.wait(milliseconds: milliseconds) }

    /// Runs the worker loop until the agent has retired and finished its tasks.
    private func work() async throws {
        while !isDone, !state.withLock({ $0.isReady }) { try await Task.sleep(for: .milliseconds(20)) }
        guard !isDone else { return }
        let worker = Worker(client: client, concurrency: room) { [self] in try await handle($0) }
        state.withLock { $0.worker = worker }
        try await withThrowingTaskGroup(of: Void.self) { group in
            group.addTask { [self] in
                var backoff = Backoff()
                while true {
                    do {
                        try await worker.run { [self] in
                            try await introduce()
                        } onConnect: { [self] node in
                            log("takes tasks at \(node)")
                        }
                    } catch let error as APIError {
                        log(describe(error))
                    }
                    try await backoff.wait()
                }
            }
            while true {
                await worker.setConcurrency(room)
                if isDone, await worker.isIdle { return group.cancelAll() }
                try await Task.sleep(for: .milliseconds(100))
            }
        }
    }

    private var isDone: Bool { state.withLock { $0.isRetired && $0.tasks.isEmpty } }

    /// Tells the cluster what the agent can do.
    private func introduce(problem: String? = nil) async throws {
        let (capabilities, description) = state.withLock { ($0.capabilities, $0.description) }
        try await client.request(
            .put, "/api/agents/\(program.name)",
            body: [
                "status": .string(problem == nil ? "active" : "failed"), "capabilities": .texts(capabilities),
                "description": .string(description), "metadata": ["problem": .optional(problem)],
            ])
    }

    private func report(problem: String) { try? blockingWait { try await self.introduce(problem: problem) } }

    /// How much it takes now: nothing while its program is gone.
    private var room: Int { state.withLock { $0.isRetired || !$0.isReady ? 0 : program.maximum } }

    // MARK: - Tasks

    private func handle(_ task: AssignedTask) async throws -> JSONValue {
        let id = task.id
        state.withLock { $0.tasks[id] = 0 }
        defer { state.withLock { $0.tasks[id] = nil } }
        try Task.checkCancellation()
        let outcome = await withTaskCancellationHandler {
            await onNewThread { self.perform(id, task.json) }
        } onCancel: {
            BackgroundThread.start { self.cancel(id) }
        }
        switch outcome {
        case .result(let value): return value
        case .failure(let reason, let retry, let afterMs):
            if !Task.isCancelled { log("\(id): \(reason)") }
            throw TaskFailure(reason, isRetryable: retry, retryAfter: afterMs.map { .milliseconds($0) })
        case .lost(let reason):
            log("\(id): \(reason); returning the task")
            // Otherwise the cluster assigns the task to this worker again, and its attempts are soon used up.
            await state.withLock { $0.worker }?.setConcurrency(0)
            throw TaskFailure.lost(reason)
        }
    }

    private func cancel(_ id: String) {
        let (pid, process) = state.withLock { ($0.tasks[id] ?? 0, $0.process) }
        if pid > 0 { kill(-pid, SIGTERM) }
        process?.tell("cancel", ["task": .string(id)])
    }

    private func perform(_ id: String, _ task: JSONValue) -> TaskOutcome {
        switch program.kind {
        case .once:
            let lines = LogLines { self.say(id, "log", [("message", .string($0))]) }
            defer { lines.flush() }
            return TaskProcess.run(
                command, in: around.directory, environment: environment(id, attempt: task["attempt"]?.plain ?? ""),
                task: task, timeoutMs: program.timeoutMs, started: { pid in state.withLock { $0.tasks[id] = pid } },
                log: { lines.add($0) })
        case .serve, .python: return ask("execute", task)
        case .mcp:
            let wanted = task["capability"]?.string ?? ""
            let tools = state.withLock { $0.capabilities }
            let tool = tools.contains(wanted) ? wanted : tools.count == 1 ? tools[0] : ""
            guard !tool.isEmpty else {
                return .failure(
                    "\(program.name) has several tools; name one as the capability: \(tools.joined(separator: ", "))",
                    retry: false)
            }
            let input = task["input"] ?? .null
            let arguments: JSONValue = if case .object = input { input } else { ["input": input] }
            let name = String(tool.dropFirst(program.name.count + 1))
            return ask("tools/call", ["name": .string(name), "arguments": arguments])
        case .remote(let url): return RemoteAgent(url: url).perform(task, timeoutMs: program.timeoutMs)
        }
    }

    /// Lets the program that serves do a task.
    private func ask(_ method: String, _ params: JSONValue) -> TaskOutcome {
        guard let process = state.withLock({ $0.process }) else { return .lost("the program is gone") }
        let answer: JSONValue
        do throws(Problem) { answer = try process.ask(method, params, timeoutMs: program.timeoutMs) } catch {
            return process.hasEnded ? .lost("\(error)") : .failure("\(error)")
        }
        if let error = answer["error"], error != .null {
            let data = error["data"]
            return .failure(
                error["message"]?.plain ?? "it failed", retry: data?["retry"] != .bool(false),
                afterMs: data?["retry_after_ms"]?.double?.whole(in: 0...86_400_000))
        }
        let result = answer["result"] ?? .null
        guard case .mcp = program.kind else { return .result(result) }
        let texts = (result["content"]?.elements ?? []).compactMap { $0["text"]?.string }.joined(separator: "\n")
        if result["isError"] == .bool(true) { return .failure(texts.isEmpty ? "it failed" : texts) }
        return .result(result["structuredContent"] ?? TaskOutcome.value(Array(texts.utf8)))
    }

    /// Sends a log line, output, checkpoint or question of a task to the cluster.
    private func say(_ task: String, _ verb: String, _ members: [(key: String, value: JSONValue)]) {
        let body = JSONValue.object([("agent_id", .string(program.name))] + members)
        do {
            try blockingWait { [client] in try await client.report(verb, onTask: task, retry: .idempotent) { body } }
        } catch {
            log("\(task): \(verb): \(describe(error))")
        }
    }

    // MARK: - Programs

    private var command: [String] {
        switch program.kind {
        case .once, .serve: [program.path]
        case .python: ["python3", "\(around.library)/hypha.py", program.path]
        case .mcp(let command, _): command
        case .remote: []
        }
    }

    private func environment(_ task: String? = nil, attempt: String = "") -> [String: String] {
        var variables = [
            "HYPHA_AGENT": program.name,
            "HYPHA_NODES": around.cluster.nodes.map(\.description).joined(separator: ","),
            "PYTHONPATH": around.library, "PYTHONUNBUFFERED": "1",
        ]
        if let task { variables["HYPHA_TASK"] = task }
        if let token = token() { variables["HYPHA_TOKEN"] = token }
        if let gateway = around.gateway {
            variables["OPENAI_BASE_URL"] = "\(gateway)/v1"
            let proof = (around.gatewaySecret ?? variables["HYPHA_TOKEN"]).map { "\($0)+" } ?? ""
            variables["OPENAI_API_KEY"] = "\(proof)hypha:\(program.name)" + (task.map { ":\($0)@\(attempt)" } ?? "")
        }
        if case .mcp(_, let more) = program.kind { variables.merge(more) { $1 } }
        return variables
    }

    /// A token with which the agent may do what agents do, where tokens are needed.
    private func token() -> String? {
        guard Login.token(for: client.nodes) != nil else { return nil }
        let now = WallClock.milliseconds()
        if let known = state.withLock({ $0.token }), known.until > now { return known.text }
        do {
            let made = try around.cluster.blockingRequest(
                .post, "/api/access/tokens",
                body: [
                    "subject": .string(program.name), "roles": ["agent"],
                    "expires_at": .number(Int(now + Self.tokenMs)),
                ])
            guard let token = made["token"]?.string else { throw Problem("the response has no token") }
            state.withLock { $0.token = (token, now + Self.tokenMs / 2) }
            return token
        } catch {
            log("gets no token of its own, as yours may not make any: \(error)")
            return nil
        }
    }

    /// Starts the program, and again when it has ended, after a pause that doubles.
    private func keepRunning() {
        var starts = 0
        while !isDone {
            let began = MonotonicClock.now()
            let ended = Semaphore()
            do throws(Problem) {
                let process = try ServingProcess(command, in: around.directory, environment: environment()) { notice in
                    self.hear(notice)
                    if case .ended = notice { ended.signal() }
                }
                state.withLock { $0.process = process }
                if case .mcp = program.kind { try greet(process) }
                // Python says by itself what it can do.
                if program.kind != .python { state.withLock { $0.isReady = true } }
                while !ended.wait(milliseconds: 200) { if isDone { process.stop() } }
            } catch {
                log("\(error)")
                report(problem: "\(error)")
                state.withLock { $0.process }?.stop()
            }
            state.withLock { ($0.isReady, $0.process) = (false, nil) }
            starts = MonotonicClock.now() - began > 60_000_000 ? 1 : starts + 1
            let pause = Deadline(milliseconds: min(1_000 << min(starts - 1, 5), Self.longestPauseMs))
            while pause.remainingMs > 0, !isDone { poll(nil, 0, 50) }
        }
    }

    private func hear(_ notice: ServingProcess.Notice) {
        switch notice {
        case .line(let text): log(text)
        case .ended(let how):
            state.withLock { $0.isReady = false }
            guard !isDone else { return }
            log("the program \(how)")
            report(problem: "the program \(how)")
        case .message("ready", let params):
            state.withLock { state in
                if let list = params["capabilities"]?.elements { state.capabilities = list.compactMap(\.string) }
                if let text = params["description"]?.string { state.description = text }
                state.isReady = true
            }
        case .message(let verb, let params):
            guard ["log", "output", "checkpoint", "ask"].contains(verb), let task = params["task"]?.string,
                case .object(let members) = params
            else { return }
            say(task, verb, members.filter { $0.key != "task" })
        }
    }

    /// The first words with an MCP server (specification 2025-06-18, "Lifecycle"), and its tools.
    private func greet(_ process: ServingProcess) throws(Problem) {
        let me: JSONValue = ["name": "hypha", "version": "1"]
        let hello: JSONValue = ["protocolVersion": "2025-06-18", "capabilities": [:], "clientInfo": me]
        _ = try process.ask("initialize", hello, timeoutMs: 30_000)
        process.tell("notifications/initialized", .object([]))
        let tools = try process.ask("tools/list", .object([]), timeoutMs: 30_000)["result"]?["tools"]?.elements ?? []
        state.withLock { state in
            state.capabilities = tools.compactMap { $0["name"]?.string }.map { "\(program.name).\($0)" }
        }
    }
}

/// Lines of a program's log, several of them in one message where they come fast.
private final class LogLines {
    private let send: (String) -> Void
    private var lines: [String] = []
    private var due: UInt64 = 0

    init(_ send: @escaping (String) -> Void) { self.send = send }

    func add(_ line: String) {
        lines.append(line)
        if MonotonicClock.now() >= due || lines.count >= 100 { flush() }
    }

    func flush() {
        guard !lines.isEmpty else { return }
        send(lines.joined(separator: "\n"))
        lines = []
        due = MonotonicClock.now() + 200_000
    }
}
