import Client
import Glibc
import JSON
import Synchronization
import Transport

/// Runs one agent: takes its tasks from the cluster, lets its program do them, and answers.
final class AgentRunner: Sendable {
    /// What all agents of one `hypha run` have in common.
    struct Surroundings: Sendable {
        let cluster: AnyNode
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
        /// Those of them that the cluster has withdrawn, each with the task if it was given again meanwhile.
        var cancelled: [String: JSONValue?] = [:]
        /// No more tasks are taken.
        var isRetired = false
        var process: ServingProcess?
        var capabilities: [String] = []
        var description = ""
        /// The program is there.
        var isReady = false
        var token: (text: String, until: UInt64)?
    }

    let program: AgentProgram
    private let around: Surroundings
    private let state = Mutex(State())
    private let isOver = Semaphore()
    private static let longestPauseMs = 30_000
    /// The lifetime of an agent's token, in milliseconds; each is used for half of it.
    private static let tokenMs: UInt64 = 3_600_000

    init(_ program: AgentProgram, _ around: Surroundings) {
        (self.program, self.around) = (program, around)
        state.withLock { ($0.capabilities, $0.description) = (program.capabilities, program.description) }
    }

    private func log(_ text: String) { around.log(program.name, text) }

    // MARK: - Its life

    func start() {
        switch program.kind {
        case .once, .remote: state.withLock { $0.isReady = true }
        case .serve, .python, .mcp: BackgroundThread.start { self.keepRunning() }
        }
        BackgroundThread.start {
            self.work()
            self.isOver.signal()
        }
    }

    /// Takes no more tasks, and ends with those that it has.
    func retire() { state.withLock { $0.isRetired = true } }

    /// Ends at once: others get its tasks.
    func stop() {
        let (tasks, process) = state.withLock { state in
            state.isRetired = true
            return (Array(state.tasks.values), state.process)
        }
        for pid in tasks where pid > 0 { kill(-pid, SIGKILL) }
        process?.stop()
    }

    func wait(milliseconds: Int) { _ = isOver.wait(milliseconds: milliseconds) }

    /// Holds the connection: one after the other, at whichever node takes it.
    private func work() {
        var at = Int(Entropy.next() % UInt64(around.cluster.nodes.count))
        var pauseMs: Int32 = 100
        while !isDone {
            do throws(ClientError) {
                while !isDone, !state.withLock({ $0.isReady }) { poll(nil, 0, 20) }
                guard !isDone else { return }
                try introduce()
                try take(from: around.cluster.nodes[at]) { pauseMs = 100 }
            } catch {
                log("\(error)")
                poll(nil, 0, pauseMs)
                pauseMs = min(pauseMs * 2, 5_000)
            }
            at = (at + 1) % around.cluster.nodes.count
        }
    }

    private var isDone: Bool { state.withLock { $0.isRetired && $0.tasks.isEmpty } }

    /// Tells the cluster what the agent can do.
    private func introduce(problem: String? = nil) throws(ClientError) {
        let (capabilities, description) = state.withLock { ($0.capabilities, $0.description) }
        try around.cluster.ask(
            "PUT", "/api/agents/\(part(program.name))",
            [
                "status": .string(problem == nil ? "active" : "failed"), "capabilities": .texts(capabilities),
                "description": .string(description), "metadata": ["problem": .optional(problem)],
            ], as: program.name)
    }

    /// How much it takes now: nothing while its program is gone.
    private var room: Int { state.withLock { $0.isRetired || !$0.isReady ? 0 : program.maximum } }

    private func take(from node: NodeURL, _ connected: () -> Void) throws(ClientError) {
        var socket = try WebSocketClient(to: node, path: "/ws?agent=\(part(program.name))")
        var said = -1
        while !isDone {
            let most = room
            if most != said {
                try socket.send(JSONValue.members(["type": "work", "max": .number(most)]).encoded())
                if said < 0 { log("takes tasks at \(node)") }
                said = most
            }
            // Short, so that a change is told soon; the pings cost nothing.
            guard case .text(let bytes) = try socket.next(milliseconds: 1_000), let message = try? JSONValue(bytes)
            else { continue }
            connected()
            switch message["type"]?.string {
            case "task": if let task = message["data"] { begin(task) }
            case "cancel": if let task = message["task"]?.string { cancel(task) }
            case "drain": throw .brokenOff(node, reason: "the node leaves")
            case "error": log(message["message"]?.plain ?? "")
            default: break
            }
        }
    }

    // MARK: - Tasks

    private func begin(_ task: JSONValue) {
        guard let id = task["id"]?.string else { return }
        // After a lost connection the same task comes again.
        let isNew = state.withLock { state in
            if state.cancelled[id] != nil { state.cancelled[id] = .some(task) }
            return state.tasks.updateValue(state.tasks[id] ?? 0, forKey: id) == nil
        }
        guard isNew else { return }
        BackgroundThread.start {
            let outcome = self.perform(id, task)
            // The end of a cancelled program is no failed attempt.
            var isWanted = self.state.withLock { $0.cancelled[id] == nil }
            if case .result = outcome { isWanted = true }
            if isWanted { self.answer(id, task, outcome) }
            let again = self.state.withLock { state -> JSONValue? in
                state.tasks[id] = nil
                return state.cancelled.removeValue(forKey: id).flatMap { $0 }
            }
            if let again { self.begin(again) }
        }
    }

    private func cancel(_ id: String) {
        let (pid, process) = state.withLock { state in
            if state.tasks[id] != nil { state.cancelled[id] = .some(nil) }
            return (state.tasks[id] ?? 0, state.process)
        }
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

    /// Answers at whichever node takes the answer.
    private func answer(_ id: String, _ task: JSONValue, _ outcome: TaskOutcome) {
        let token = task["token"] ?? .null
        switch outcome {
        case .result(let value):
            let error = say(id, "complete", [("token", token), ("result", value)])
            // Without a report the task would wait for its timeout.
            if case .refused(let status, let message)? = error, [400, 413, 422].contains(status) {
                answer(id, task, .failure("the node refuses the result: \(message)", retry: false))
            }
        case .failure(let reason, let retry, let afterMs):
            log("\(id): \(reason)")
            var members: [(key: String, value: JSONValue)] = [
                ("token", token), ("reason", .string(String(reason.prefix(1_000)))), ("retry", .bool(retry)),
            ]
            if let afterMs { members.append(("retry_after_ms", .number(afterMs))) }
            say(id, "fail", members)
        case .lost(let reason):
            log("\(id): \(reason); somebody else does it")
            say(id, "fail", [("token", token), ("reason", .string(reason)), ("lost", .bool(true))])
        }
    }

    /// Reports on a task. Logs and returns the error if no node accepts the report.
    @discardableResult
    private func say(_ task: String, _ verb: String, _ members: [(key: String, value: JSONValue)]) -> ClientError? {
        // The node that is asked may not have read yet that this agent was given the task.
        var pausesMs: ArraySlice<Int32> = [100, 400, 1_500]
        let body = JSONValue.object([("agent_id", .string(program.name))] + members)
        while true {
            do throws(ClientError) {
                try around.cluster.ask("POST", "/api/tasks/\(part(task))/\(verb)", body, as: program.name)
                return nil
            } catch {
                guard case .refused(409, _) = error, let pauseMs = pausesMs.popFirst() else {
                    log("\(task): \(verb): \(error)")
                    return error
                }
                poll(nil, 0, pauseMs)
            }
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
        let node = around.cluster.nodes[0]
        guard Login.token(for: node) != nil else { return nil }
        let now = WallClock.milliseconds()
        if let known = state.withLock({ $0.token }), known.until > now { return known.text }
        do throws(ClientError) {
            let made = try around.cluster.ask(
                "POST", "/api/access/tokens",
                ["subject": .string(program.name), "roles": ["agent"], "expires_at": .number(Int(now + Self.tokenMs))])
            guard let token = made["token"]?.string else { throw .notANode(node, reason: "its response has no token") }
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
                try? introduce(problem: "\(error)")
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
            try? introduce(problem: "the program \(how)")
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
