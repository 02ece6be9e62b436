import CLISupport
import HyphaClient
import JSON
import Synchronization
import Transport

/// One version of an agent, a Python file, a workflow or the gateway.
///
/// It ends in two stages. After `drain` it takes no new tasks, and ends once its tasks have finished. After `abort` its
/// programs are stopped, and their tasks go to other workers.
final class Deployment: Sendable {
    let program: AgentProgram
    let context: RunnerContext
    let draining = Promise<Void>()
    /// Whether it should be replaced by a new deployment of the same program.
    let isStale = Atomic(false)
    /// Whether its Python process takes tasks.
    let hasLoaded = Atomic(false)
    /// Earlier versions of a Python file. They keep taking tasks until this one has loaded.
    let predecessors: Mutex<[Deployment]>
    private let ended = Promise<Void>()
    private let task = Mutex<Task<Void, Never>?>(nil)

    private static let longestPauseMs = 30_000

    init(_ program: AgentProgram, _ context: RunnerContext, replacing predecessors: [Deployment] = []) {
        self.predecessors = Mutex(predecessors)
        (self.program, self.context) = (program, context)
        let started = Task {
            await run()
            ended.fulfill(())
        }
        task.withLock { $0 = started }
    }

    var hasEnded: Bool { ended.isFulfilled }
    func drain() {
        draining.fulfill(())
        drainPredecessors()
    }

    func drainPredecessors() { for other in predecessors.withLock({ exchange(&$0, with: []) }) { other.drain() } }

    /// Ends a version that has never loaded, and returns the versions that take tasks.
    func handOver() -> [Deployment] {
        let earlier = predecessors.withLock { exchange(&$0, with: []) }
        guard !hasLoaded.load(ordering: .relaxed) else { return earlier + [self] }
        drain()
        return earlier
    }

    func abort() {
        drain()
        task.withLock { $0 }?.cancel()
    }

    @Sendable func log(_ text: String) { RunnerContext.log(program.name, SecretScrubber.clean(text)) }

    private func run() async {
        // The Python SDK puts the timeout into the agent's manifest.
        if program.kind != .python, let ms = program.timeoutMs, ms > AgentProgram.defaultTimeoutMs {
            log("its timeout cannot extend that of a task; give its steps a timeout_ms, which is 5 minutes by default")
        }
        let declared = program.permissions.union(.offering(program.capabilities)).settingsText
        if context.registry != nil, !declared.isEmpty { log("its file declares \(declared)") }
        switch program.kind {
        case .once:
            await keepServing {
                // The schedules that its earlier tasks have put run only while the agent has a token.
                _ = try await self.context.token(for: self.program.name, in: self, verifies: true)
                try await self.work(handler: TaskProcess(self).perform)
            }
        case .serve: await keepServing { try await ServingProgram(self).run() }
        case .mcp(let server): await keepServing { try await MCPAgent(self, server).run() }
        // A remote task may take hours, and holds no process here. Only the task's own timeout applies.
        case .remote(let endpoint):
            await keepServing {
                try await self.work(timeoutMs: 366 * 86_400_000, handler: RemoteAgent(endpoint).perform)
            }
        case .python: await PythonFile(self).run()
        case .workflow(let definition): await keepRunning { try await self.define(definition) }
        case .gateway(let address): await keepRunning { try await self.runGateway(at: address) }
        }
    }

    /// Repeats `body` until it returns. After an error it pauses for 1, 2, 4 … 30 seconds.
    func keepRunning(onFailure: (String) async -> Void = { _ in }, _ body: () async throws -> Void) async {
        var pauseMs = 1_000
        while !draining.isFulfilled {
            let began = ContinuousClock.now
            do { return try await body() } catch {
                guard !draining.isFulfilled else { return }
                log(describe(error))
                await onFailure(describe(error))
            }
            if .now - began > .seconds(60) { pauseMs = 1_000 }
            try? await withTimeout(ms: pauseMs, throwing: CancellationError(), draining.value)
            pauseMs = min(2 * pauseMs, Self.longestPauseMs)
        }
    }

    private func keepServing(_ body: () async throws -> Void) async {
        await keepRunning {
            try await context.claim(agent: program.name, for: program.path)
            do { try await body() } catch is RetiredError {
                context.noteRetirement(of: program.name, in: program.path)
            } catch {
                if !draining.isFulfilled { await report(problem: describe(error), as: program.name) }
                throw error
            }
        }
    }

    func report(problem: String, as agent: String) async {
        guard predecessors.withLock({ $0.isEmpty }), !context.isRetired(agent) else { return }
        try? await context.register(
            agent, capabilities: .texts(program.capabilities), description: program.description,
            clusterMaximum: program.clusterMaximum, problem: problem)
    }

    /// Takes the agent's tasks until the deployment has drained.
    ///
    /// - Parameter register: Replaces the registration with the program's settings.
    /// - Parameter onInput: Receives the input that clients send to a running task.
    func work(
        timeoutMs: Int? = nil, register: (@Sendable () async throws -> Void)? = nil,
        onInput: @escaping @Sendable (JSONValue) -> Void = { _ in },
        handler: @escaping Worker.Handler
    ) async throws {
        var client = context.cluster
        client.agent = program.name
        client.onError = { [self] in log(describe($0)) }
        let timeoutMs = timeoutMs ?? program.timeoutMs ?? AgentProgram.defaultTimeoutMs
        let timeout = TaskFailure("it took longer than \(durationText(UInt64(timeoutMs)))")
        let worker = Worker(client: client, concurrency: program.maximum ?? 1) { [self] task in
            do { return try await withTimeout(ms: timeoutMs, throwing: timeout) { try await handler(task) } } catch {
                let failure = error as? TaskFailure ?? TaskFailure(describe(error))
                if !Task.isCancelled { log("\(task.id): \(failure.reason)") }
                throw failure
            }
        }
        try await race { [self] in
            try await worker.run(
                register: register ?? { [self] in
                    try await context.register(
                        program.name, capabilities: .texts(program.capabilities), description: program.description,
                        clusterMaximum: program.clusterMaximum)
                },
                onConnect: { [self] node in log("takes tasks at \(node)") },
                onMessage: { [self] message in
                    guard message["type"] == "input" else { return nil }
                    do { onInput(try await context.cluster.resolve(message)) } catch {
                        log("cannot load the input for \(message["task"]?.plain ?? ""): \(describe(error))")
                    }
                    return nil
                })
        } _: { [self] in
            try await draining.value()
            await worker.setConcurrency(0)
            // The first pause lets assignments arrive that were already on their way.
            repeat { try await Task.sleep(for: .milliseconds(100)) } while await !worker.isIdle
        }
    }

    /// Stores the workflow, and again whenever the cluster has lost it.
    private func define(_ definition: JSONValue) async throws {
        let path: Client.Path = "/api/workflows/\(program.name)"
        try await race(draining.value) { [self] in
            while true {
                try await context.registry?.claim(.workflow, program.name, for: program.path) {
                    $0.overwritten(by: ["name": ""]).means(definition.overwritten(by: ["name": ""]))
                }
                do {
                    log(try await context.cluster.request(.put, path, body: definition)["message"]?.plain ?? "")
                } catch let error as APIError where error.status == 400 { return log(describe(error)) }
                do {
                    while true {
                        try await Task.sleep(for: .seconds(3))
                        try await context.cluster.request(.get, path)
                    }
                } catch let error as APIError where error.isAbsent {}
            }
        }
    }

    /// The gateway is the only child that inherits all variables, including the providers' keys.
    private func runGateway(at address: String) async throws {
        let nodes = context.cluster.nodes.map(\.description).joined(separator: ",")
        let command = ["/proc/self/exe", "llm", "--config", program.path, "--http", address, "--node", nodes]
        let process = try Subprocess(command, in: context.directory, environment: ProcessEnvironment.variables)
        try await race(draining.value) { [self] in
            throw Problem("the gateway \(await process.wait(onOutput: { _ in }, onError: log))")
        }
    }
}
