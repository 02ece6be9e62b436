import CLISupport
import HyphaClient
import JSON
import Synchronization
import Transport

/// Supervises the process that serves the agents and workflows of one Python file.
///
/// The process takes its tasks from the cluster itself, with the same worker as a script that is started by hand. It
/// exchanges JSON lines with the runner (`hypha_cluster/_supervised.py` is the other side):
///
/// | message | sender | meaning |
/// |---|---|---|
/// | `{"files": […]}` | process | It has imported these files. |
/// | `{"agents": […], "grants": {AGENT: […]}, "capabilities": {AGENT: […]}}` | process | The file defines these agents. Only the first such message counts, which precedes all tasks. |
/// | `{"tokens": {AGENT: TOKEN}, "retired": […]}` | runner | It may start to take tasks, except for the retired agents. |
/// | `{"retired": AGENT}` | process | A client has retired this agent. |
/// | `{"began": ID, "agent": …, "token": …}`, `{"ended": ID, "agent": …}` | process | It holds a task, or no longer does. |
/// | `{"stuck": ID}` | process | A cancelled function or its subprocesses may still run, so the process should be replaced. |
/// | `{}` | process | It is alive. Once it takes tasks, it sends this every second. |
/// | the end of standard input | runner | It should drain and exit. |
final class PythonFile: Sendable {
    /// The folder is not searched until the package is loaded, so that a file such as `email.py` cannot replace a module.
    private static let bootstrap = """
        import sys
        if sys.path[:1] == [""]: del sys.path[0]
        try: from hypha_cluster._supervised import main
        except ImportError as error: sys.exit(f"{error}: install hypha-cluster for {sys.executable}, or choose another with --python")
        main()
        """

    /// In seconds. The leases of the process's tasks have ended by then.
    private static let longestSilence = 15

    private struct State {
        /// The version of each imported file when it was first reported.
        var imports: [String: FileVersion?] = [:]
        var startedNs = 0
        /// The agent as which the process acts outside its tasks, and under which its problems are shown.
        var name: String?
        /// The agents that it may run. The runner acts on its messages with its own token, so it ignores those about others.
        var admitted: Set<String> = []
        /// The seconds since the last message; nil while the process loads, which may take long.
        var silence: Int?
        /// The `began` messages, by agent and task.
        var heldTasks: [[String]: JSONValue] = [:]
    }

    private let deployment: Deployment
    private let state = Mutex(State())

    init(_ deployment: Deployment) { self.deployment = deployment }

    func run() async {
        let watcher = Task { try await watchImports() }
        defer { watcher.cancel() }
        await deployment.keepRunning(onFailure: report) {
            // A replaced version that exits must not load the new code.
            if !deployment.isStale.load(ordering: .relaxed) { try await runProcess() }
        }
    }

    private func report(problem: String) async {
        if let name = state.withLock({ $0.name }) { await deployment.report(problem: problem, as: name) }
    }

    /// The file's name without its extension, unless another owns that agent. Many folders have an `app.py`, so that is
    /// no reason to refuse the file.
    private func chooseName() async throws -> String {
        let program = deployment.program
        let isFree = try await deployment.context.registry?.mayAct(as: program.name, in: program.path) ?? true
        let name = isFree ? program.name : "\(program.name).py"
        if !isFree {
            deployment.log("acts as \(name) outside its tasks, because the agent \(program.name) has another owner")
        }
        state.withLock { $0.name = name }
        return name
    }

    private func runProcess() async throws {
        let (program, context) = (deployment.program, deployment.context)
        let settings: JSONValue = [
            "concurrency": program.maximum.map { .number($0) } ?? .null,
            "cluster_concurrency": program.clusterMaximum.map { .number($0) } ?? .null,
            "timeout_ms": program.timeoutMs.map { .number($0) } ?? .null,
        ]
        let name = try await chooseName()
        let environment = try await context.environment(for: deployment, as: name)
        state.withLock { ($0.startedNs, $0.silence) = (Self.nowNs, nil) }
        // Without -B, a cached module could hide a change within the same second.
        let process = try Subprocess(
            [context.python, "-B", "-c", Self.bootstrap, program.path, settings.plain], in: context.directory,
            environment: environment)
        let agents = Promise<JSONValue>()
        try await race { [self] in
            let watchdog = Task { try await stopIfFrozen(process) }
            let exit = await process.wait(onMessage: { [self] in handle($0, agents) }, onError: deployment.log)
            watchdog.cancel()
            deployment.hasLoaded.store(false, ordering: .relaxed)
            let isFrozen = state.withLock { $0.silence ?? 0 >= Self.longestSilence }
            // After a signal, the last line is not the reason.
            let end = if case .signalled = exit.status { exit.status.description } else { exit.description }
            let reason =
                isFrozen
                ? "the process has not run Python code for \(Self.longestSilence) seconds; move long native calls into a subprocess"
                : "the process \(end)"
            await Task { await returnHeldTasks(reason: reason, isFrozen: isFrozen) }.value
            // A module without agents exits at once.
            guard exit.status == .exited(0), !agents.isFulfilled else { throw Problem(reason) }
            deployment.drainPredecessors()
            context.names.noteDefinitions(of: program.file, agents: [], workflows: [])
            await removeProblem(of: name, keepsAgent: false)
            try await deployment.draining.value()
        } _: { [self] in
            try await race(deployment.draining.value) { [self] in
                try await admit(agents.value(), to: process, named: name)
                try await deployment.draining.value()
            }
            process.closeInput()
            try await Promise<Void>().value()
        }
    }

    /// A call that holds Python's global lock also stops the heartbeats and the timeouts. This counts its own ticks, so that
    /// the sleep of the machine is not taken for silence.
    private func stopIfFrozen(_ process: Subprocess) async throws {
        while state.withLock({ $0.silence ?? 0 < Self.longestSilence }) {
            try await Task.sleep(for: .seconds(1))
            state.withLock { $0.silence = $0.silence.map { $0 + 1 } }
        }
        process.stop()
    }

    private func admit(_ definitions: JSONValue, to process: Subprocess, named name: String) async throws {
        let (program, context) = (deployment.program, deployment.context)
        func texts(_ list: JSONValue?) -> [String] { list?.elements?.compactMap(\.string) ?? [] }
        let agents = texts(definitions["agents"])
        let permissions = try agents.map { agent in
            try AgentPermissions.inferred(texts(definitions["grants"]?[agent]))
                .union(.offering(texts(definitions["capabilities"]?[agent])))
        }
        let workflows = zip(agents, permissions).filter { $1.definesWorkflow }.map(\.0)
        context.names.noteDefinitions(of: program.file, agents: agents, workflows: workflows)
        for agent in agents { try await context.claim(agent: agent, for: program.path) }
        for workflow in workflows {
            try await context.registry?.claim(.workflow, workflow, for: program.path) { stored in
                let steps = stored["steps"]?.elements ?? []
                return steps.count == 1 && steps[0]["id"] == "run" && steps[0]["agent_id"]?.string == workflow
            }
        }
        var tokens: [(key: String, value: JSONValue)] = []
        for (agent, inferred) in zip(agents, permissions) {
            if let token = try await context.token(for: agent, in: deployment, adding: inferred, verifies: true) {
                tokens.append((agent, .string(token)))
            }
        }
        state.withLock { $0.admitted = Set(agents) }
        process.send(["tokens": .object(tokens), "retired": .texts(agents.filter(context.isRetired))])
        deployment.hasLoaded.store(true, ordering: .relaxed)
        deployment.drainPredecessors()
        await removeProblem(of: name, keepsAgent: agents.contains(name))
    }

    /// A file that fails to load is shown as a failed agent with the file's name, until it loads.
    ///
    /// - Parameter keepsAgent: Whether the file defines an agent with that name.
    private func removeProblem(of name: String, keepsAgent: Bool) async {
        var client = deployment.context.cluster
        client.agent = name
        let path: Client.Path = "/api/agents/\(name)"
        guard let manifest = try? await client.request(.get, path), RunnerContext.showsProblem(manifest) else { return }
        if keepsAgent {
            _ = try? await client.request(.patch, path, body: RunnerContext.state(problem: nil))
        } else {
            _ = try? await client.request(.delete, path)
        }
    }

    private func handle(_ message: JSONValue, _ agents: Promise<JSONValue>) {
        if message["agents"] != nil { agents.fulfill(message) }
        if let agent = message["retired"]?.string, state.withLock({ $0.admitted.contains(agent) }) {
            deployment.context.noteRetirement(of: agent, in: deployment.program.path)
        }
        if let task = message["stuck"]?.string {
            replace(because: "\(task) was cancelled, and may have left work running")
        }
        state.withLock { state in
            if message == [:] { state.silence = 0 }
            let agent = message["agent"]?.string ?? ""
            if let task = message["began"]?.string, state.admitted.contains(agent) {
                state.heldTasks[[agent, task]] = message
            }
            if let task = message["ended"]?.string { state.heldTasks[[agent, task]] = nil }
            for path in message["files"]?.elements?.compactMap(\.string) ?? [] where state.imports[path] == nil {
                // A file that has changed since the start may have been imported before that.
                let version = FileVersion(path).flatMap {
                    (state.startedNs...max(state.startedNs, Self.nowNs)).contains($0.changedNs) ? nil : $0
                }
                state.imports[path] = .some(version)
            }
        }
    }

    private static var nowNs: Int { Int(WallClock.milliseconds() + 1) * 1_000_000 }

    private func watchImports() async throws {
        while true {
            try await Task.sleep(for: .milliseconds(300))
            if let changed = state.withLock({ $0.imports }).first(where: { FileVersion($0.key) != $0.value }) {
                return replace(because: "\(changed.key) has changed")
            }
        }
    }

    private func replace(because reason: String) {
        guard !deployment.draining.isFulfilled else { return }
        deployment.log("restarting, because \(reason)")
        deployment.isStale.store(true, ordering: .relaxed)
    }

    /// Returns a dead process's tasks before their leases end. A frozen process's only task counts as failed.
    private func returnHeldTasks(reason: String, isFrozen: Bool) async {
        let tasks = state.withLock { exchange(&$0.heldTasks, with: [:]) }
        for (key, message) in tasks {
            var client = deployment.context.cluster
            (client.agent, client.retryTimeout) = (key[0], .zero)
            let body: JSONValue = [
                "token": message["token"] ?? .null, "lost": .bool(!isFrozen || tasks.count > 1),
                "reason": .string(reason),
            ]
            _ = try? await client.request(.post, "/api/tasks/\(key[1])/fail", body: body, retry: .idempotent)
        }
    }
}
