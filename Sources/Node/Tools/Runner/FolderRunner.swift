import CLISupport
import Glibc
import HyphaClient
import Synchronization
import Transport

/// `hypha run`: keeps a `Deployment` for everything in a folder, and replaces it when its file changes.
package struct FolderRunner {
    private let options: RunnerOptions
    private let context: RunnerContext
    private var folder: AgentFolder
    /// By file name.
    private var current: [String: [Deployment]] = [:]
    /// Replaced versions that are finishing their tasks.
    private var draining: [Deployment] = []
    /// The address of the folder's gateway. It stays the same, because running agents have it in their environment.
    private var gatewayAddress: String?

    package init(_ options: RunnerOptions) throws(Problem) {
        (self.options, context) = (options, try RunnerContext(options))
        folder = AgentFolder(context.directory)
    }

    /// Runs until a signal arrives or its credential ends, and then shuts down.
    package mutating func run() throws(Problem) {
        let signals = StopSignals()
        signal(SIGPIPE, SIG_IGN)
        let renewal = Task { [tokens = context.tokens] in try await tokens?.keepRenewing() }
        let maintenance = Task { [context] in try await context.maintainCredential() }
        let takeovers = Task { [registry = context.registry] in try await registry?.reportTakeovers() }
        defer {
            takeovers.cancel()
            shutDown(signals)
            maintenance.cancel()
            renewal.cancel()
            _ = try? blockingWait { [tokens = context.tokens] in
                try await withTimeout(ms: 2_000, throwing: CancellationError()) { await tokens?.expire() }
            }
        }
        repeat {
            if let problem = context.credentialProblem.withLock({ $0 }) { throw problem }
            let changes = try folder.changes()
            for change in changes {
                context.forgetRetirements(in: "\(folder.path)/\(change.file)")
                context.names.noteChange(of: change.file, exists: change.version != nil)
            }
            // The gateway comes first, so that agents start with its address.
            let (gateway, others) = (
                changes.filter { $0.file == AgentFolder.gatewayFile },
                changes.filter { $0.file != AgentFolder.gatewayFile }
            )
            let working = Dictionary(uniqueKeysWithValues: changes.map { ($0.file, retire($0.file)) })
            for (file, version) in gateway + others {
                deploy(programs(in: file, version), of: file, replacing: working[file] ?? [])
            }
            for (file, deployments) in current
            where deployments.contains(where: { $0.isStale.load(ordering: .relaxed) }) {
                deploy(deployments.map(\.program), of: file, replacing: retire(file))
            }
            draining.removeAll(where: \.hasEnded)
        } while !signals.wait(milliseconds: 300)
    }

    /// Drains the deployments of a file. Those of a Python file that take tasks are returned instead.
    private mutating func retire(_ file: String) -> [Deployment] {
        context.names.release(namesOf: "\(folder.path)/\(file)")
        let deployments = current.removeValue(forKey: file) ?? []
        draining += deployments
        let working = deployments.flatMap { $0.handOver() }
        // The next gateway needs the port.
        while file == AgentFolder.gatewayFile, !deployments.allSatisfy(\.hasEnded) { poll(nil, 0, 10) }
        return working
    }

    private mutating func deploy(_ programs: [AgentProgram], of file: String, replacing working: [Deployment]) {
        let isPython = programs.first?.kind == .python
        if !isPython, !programs.isEmpty {
            context.names.noteDefinitions(
                of: file, agents: programs.filter { !$0.isWorkflow }.map(\.name),
                workflows: programs.filter(\.isWorkflow).map(\.name))
        }
        for old in working {
            old.isStale.store(true, ordering: .relaxed)
            if !isPython { old.drain() }
        }
        current[file] =
            programs.isEmpty ? nil : programs.map { Deployment($0, context, replacing: isPython ? working : []) }
    }

    /// Reads a file, and logs its problems.
    private mutating func programs(in file: String, _ version: FileVersion?) -> [AgentProgram] {
        guard let version else {
            RunnerContext.log(file, "was deleted")
            return []
        }
        var programs: [AgentProgram] = []
        let path = "\(folder.path)/\(file)"
        do throws(Problem) {
            guard file != AgentFolder.gatewayFile else {
                return [try gateway(at: path)]
            }
            // Programs may be larger, and only their first lines matter.
            let text = try readFile(path, enough: 1 << 20)
            // An MCP server must not receive the runner's token, even if its file asks for it.
            let variables = ProcessEnvironment.variables.filter { $0.key != "HYPHA_TOKEN" && $0.key != "HYPHA_KEY" }
                .merging(["workspaceFolder": folder.path]) { $1 }
            for program in try AgentProgram.all(
                in: path, text, isExecutable: version.isExecutable, variables: variables)
            {
                switch program {
                case .success(let program): programs.append(program)
                case .failure(let problem): RunnerContext.log(file, "\(problem)")
                }
            }
        } catch {
            RunnerContext.log(file, "\(error)")
        }
        return programs
    }

    private mutating func gateway(at path: String) throws(Problem) -> AgentProgram {
        guard options.gateway.isEmpty else { throw Problem("is not used, because --gateway names another gateway") }
        let address = if let gatewayAddress { gatewayAddress } else { try Self.freeAddress() }
        gatewayAddress = address
        context.gateway.withLock { $0 = "http://\(address)" }
        return AgentProgram(name: "llm", path: path, kind: .gateway(address))
    }

    /// Lets the system choose a port on loopback, so that several runners can share a machine.
    private static func freeAddress() throws(Problem) -> String {
        let probe = socket(AF_INET, Int32(SOCK_STREAM.rawValue | SOCK_CLOEXEC.rawValue), 0)
        defer { close(probe) }
        var (address, length) = (sockaddr_in(), socklen_t(MemoryLayout<sockaddr_in>.size))
        (address.sin_family, address.sin_addr.s_addr) = (sa_family_t(AF_INET), UInt32(0x7f00_0001).bigEndian)
        let isBound = withUnsafeMutablePointer(to: &address) {
            $0.withMemoryRebound(to: sockaddr.self, capacity: 1) {
                bind(probe, $0, length) == 0 && getsockname(probe, $0, &length) == 0
            }
        }
        guard isBound else { throw Problem("cannot find a port for the gateway: \(systemMessage(errno))") }
        return "127.0.0.1:\(UInt16(bigEndian: address.sin_port))"
    }

    /// Lets running tasks finish, and then stops the remaining ones. The gateway serves them until the end.
    private mutating func shutDown(_ signals: borrowing StopSignals) {
        for file in current.keys where file != AgentFolder.gatewayFile { for old in retire(file) { old.drain() } }
        let deadline = Deadline(milliseconds: Int(options.drainMs))
        RunnerContext.log(
            "hypha", "draining for up to \(durationText(options.drainMs)); press Ctrl-C again to stop running tasks")
        while !draining.allSatisfy(\.hasEnded), deadline.remainingMs > 0, !signals.wait(milliseconds: 20) {}
        draining += current.values.joined()
        for deployment in draining { deployment.abort() }
        // Returning a task needs a node. If none responds, the task's lease ends instead.
        let limit = Deadline(milliseconds: Supervisor.graceMs + 3_000)
        while !draining.allSatisfy(\.hasEnded), limit.remainingMs > 0 { poll(nil, 0, 20) }
    }
}
