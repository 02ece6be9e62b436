import CLISupport
import HyphaClient
import JSON
import Synchronization

/// A program that does many tasks. It speaks JSON-RPC 2.0 on its standard streams (docs/reference/runner.md).
final class ServingProgram: Sendable {
    private let deployment: Deployment
    private let running = Mutex<[String: (task: AssignedTask, log: TaskLog)]>([:])
    private let manifest: Mutex<(capabilities: [String], description: String)>

    init(_ deployment: Deployment) {
        self.deployment = deployment
        manifest = Mutex((deployment.program.capabilities, deployment.program.description))
    }

    /// Returns when the deployment has drained, and throws if the program exits.
    func run() async throws {
        let (program, context) = (deployment.program, deployment.context)
        let process = try Subprocess(
            [program.path], in: context.directory, environment: try await context.environment(for: deployment))
        let connection = RPCConnection(send: { message, _ in process.send(message) }, onNotification: handle)
        try await connection.serve(from: process, log: deployment.log) { [self] in
            try await deployment.work(
                register: register,
                onInput: {
                    process.send([
                        "jsonrpc": "2.0", "method": "input",
                        "params": ["task": $0["task"] ?? .null, "data": $0["data"] ?? .null],
                    ])
                },
                handler: { [self] in try await perform($0, connection, process) })
        }
    }

    @Sendable private func register() async throws {
        let (capabilities, description) = manifest.withLock { $0 }
        try await deployment.context.register(
            deployment.program.name, capabilities: .texts(capabilities), description: description,
            clusterMaximum: deployment.program.clusterMaximum)
    }

    /// Registers the fields of a `ready` message with the agent's own token, so that the program cannot give itself
    /// capabilities beyond its file's.
    private func announce(_ fields: JSONValue) async throws {
        let (program, context, known) = (deployment.program, deployment.context, manifest.withLock { $0 })
        let capabilities = fields["capabilities"]?.elements?.compactMap(\.string) ?? known.capabilities
        let description = fields["description"]?.string ?? known.description
        try await context.register(
            program.name, capabilities: .texts(capabilities), description: description,
            clusterMaximum: program.clusterMaximum,
            token: context.token(for: program.name, in: deployment, verifies: false))
        manifest.withLock { $0 = (capabilities, description) }
        // The worker's own registration may have overwritten this one meanwhile.
        try await register()
    }

    private func perform(_ task: AssignedTask, _ connection: RPCConnection, _ process: Subprocess) async throws
        -> JSONValue
    {
        try await TaskLog.record(for: task, onError: deployment.log) { log in
            running.withLock { $0[task.id] = (task, log) }
            defer { running.withLock { $0[task.id] = nil } }
            return try await connection.call("execute", task.json) { [self] _, response in
                await cancel(task, response, connection, process)
            }
        }
    }

    /// Waits until the program has given up a task, so that two attempts never overlap. If it does not, it is restarted.
    private func cancel(
        _ task: AssignedTask, _ response: Promise<JSONValue>, _ connection: RPCConnection, _ process: Subprocess
    ) async {
        let exit = connection.exit
        try? await connection.notify("cancel", ["task": .string(task.id), "token": task.json["token"] ?? .null])
        do {
            try await withTimeout(ms: Supervisor.graceMs, throwing: CancellationError()) {
                try await race {
                    _ = try await response.value()
                } _: {
                    _ = try await exit.value()
                }
            }
        } catch {
            deployment.log("\(task.id): the program has not responded to `cancel`, and is stopped")
            process.stop()
            _ = try? await exit.value()
        }
    }

    /// Blocks the thread that reads the program's output. That keeps the order of its reports, and applies backpressure.
    @Sendable private func handle(_ method: String, _ params: JSONValue) {
        do {
            switch method {
            case "ready":
                try blockingWait { try await self.announce(params) }
            case "log", "output", "checkpoint", "ask": try forward(method, params)
            default: throw Problem("unknown notification; the known ones are ready, log, output, checkpoint and ask")
            }
        } catch {
            deployment.log("\(method): \(describe(error))")
        }
    }

    private func forward(_ verb: String, _ params: JSONValue) throws {
        guard case .object(let members) = params,
            let (task, log) = running.withLock({ $0[params["task"]?.string ?? ""] }),
            params["token"].map({ $0 == task.json["token"] }) ?? true
        else { throw Problem("`task` and `token` do not match a running attempt") }
        guard verb != "log" else {
            return log.add(params["message"]?.plain ?? "", level: params["level"]?.string ?? "info")
        }
        let fields = members.filter { $0.key != "task" && $0.key != "token" }
        try blockingWait {
            try await task.report(verb, members: fields, retry: verb == "output" ? .ifNotExecuted : .idempotent)
        }
    }
}
