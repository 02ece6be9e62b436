import CEpoll
import Glibc
import JSON
import Transport

/// `hypha run`: runs the agents of a folder.
struct RunCommand: Command {
    var folder = "."
    var nodes = [NodeURL.standard]
    var gateway = ""

    static let page = HelpPage(
        name: "run", summary: "Run every program of a folder as an agent, until Ctrl-C.",
        detail: """
            A program gets its task on standard input, as JSON, and gives the result on standard output. One of its first lines may
            say more: `# hypha: capabilities=writing max=2 timeout=60s mode=serve`. Python files with a class that has `execute`,
            NAME.mcp.json, NAME.a2a.json and NAME.workflow.json are taken, too. Changed files count at once. With an llm.json in the
            folder, a gateway to models is started for them (hypha llm).
            """,
        examples: [
            ("run agents", "at the node of this machine"),
            ("run agents --node http://10.0.0.5:5000,http://10.0.0.6:5000", "at whichever of these answers"),
        ])
    static var operands: [Operand<Self>] { [Operand("DIR", \.folder, "The folder", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .list(
                "node", "URL,…", \.nodes, "Nodes to work for, tried in this order",
                default: "\(NodeURL.standard)", NodeURL.read),
            .value(
                "gateway", "URL", \.gateway, "The gateway to models that agents get; see hypha llm", default: "none",
                Read.url),
        ]
    }

    func run() throws -> Int32 {
        var agents = try RunningFolder(self)
        return try agents.run()
    }
}

/// The agents of a folder, as long as `hypha run` runs.
private struct RunningFolder {
    private var folder: AgentFolder
    private let around: AgentRunner.Surroundings
    private var runners: [String: AgentRunner] = [:]
    private let library: String
    /// The gateway to models that the folder asks for.
    private var gateway: ChildProcess?

    init(_ options: RunCommand) throws(Problem) {
        folder = AgentFolder(options.folder)
        // Agents have it as their working directory, and programs are found by it.
        guard let absolute = realpath(options.folder, nil) else {
            throw Problem("\(options.folder): \(systemMessage(errno))")
        }
        defer { free(absolute) }
        folder = AgentFolder(String(cString: absolute))
        library = try Self.unpackLibrary()
        var (url, secret) = (options.gateway, nil as String?)
        if url.isEmpty, access("\(folder.path)/llm.json", R_OK) == 0 {
            let (address, drawn) = ("127.0.0.1:4000", UUID(random: Entropy.next(), Entropy.next()).text)
            var variables = [GatewayTokens.secretVariable: drawn]
            variables["HYPHA_TOKEN"] = getenv("HYPHA_TOKEN").map { String(cString: $0) }
            gateway = try ChildProcess(
                name: "llm", executable: "/proc/self/exe",
                arguments: [
                    "llm", "--config", "\(folder.path)/llm.json", "--http", address, "--node",
                    options.nodes.map(\.description).joined(separator: ","),
                ], variables: variables)
            (url, secret) = ("http://\(address)", drawn)
        }
        around = AgentRunner.Surroundings(
            cluster: AnyNode(nodes: options.nodes), directory: folder.path, library: library,
            gateway: url.isEmpty ? nil : url, gatewaySecret: secret,
            log: { agent, text in writeAll(Array("\(agent)  \(printable(text))\n".utf8), to: STDERR_FILENO) })
    }

    /// Writes `hypha.py` where Python finds it.
    private static func unpackLibrary() throws(Problem) -> String {
        let root = getenv("TMPDIR").map { String(cString: $0) } ?? "/tmp"
        var template = Array("\(root)/hypha-run-XXXXXX".utf8CString)
        guard mkdtemp(&template) != nil else {
            throw Problem("cannot make a folder in \(root): \(systemMessage(errno))")
        }
        let path = String(decoding: template.dropLast().map { UInt8(bitPattern: $0) }, as: UTF8.self)
        let file = open("\(path)/hypha.py", O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard file >= 0 else { throw Problem("cannot write \(path)/hypha.py: \(systemMessage(errno))") }
        writeAll(PackageResources.hypha_py, to: file)
        close(file)
        return path
    }

    mutating func run() throws(Problem) -> Int32 {
        let stop = StopSignals()
        defer {
            unlink("\(library)/hypha.py")
            rmdir(library)
        }
        while true {
            for (file, change) in try folder.look() { follow(file, change) }
            gateway?.readLines { around.log("llm", String(decoding: $0, as: UTF8.self)) }
            if gateway?.reap() ?? false { around.log("llm", gateway?.end?.description ?? "") }
            if stop.wait(milliseconds: 300) { break }
        }
        gateway?.signal(SIGTERM)
        for runner in runners.values { runner.stop() }
        for runner in runners.values { runner.wait(milliseconds: 3_000) }
        return 0
    }

    private mutating func follow(_ file: String, _ change: AgentFolder.Change) {
        // The new version takes new tasks; the old one ends with those that it has.
        if change != .removed || runners[file] != nil { runners.removeValue(forKey: file)?.retire() }
        switch change {
        case .removed: around.log(file, "is gone")
        case .added(let entry), .replaced(let entry):
            switch entry {
            case .problem(let text): around.log(file, text)
            case .workflow(let name, let definition): put(name, definition)
            case .agent(let program):
                if let other = runners.values.first(where: { $0.program.name == program.name }) {
                    return around.log(
                        file, "\(other.program.path) is an agent of this name already; rename one of them")
                }
                let runner = AgentRunner(program, around)
                runners[file] = runner
                runner.start()
            }
        }
    }

    private func put(_ name: String, _ definition: [UInt8]) {
        let around = around
        BackgroundThread.start {
            do {
                let answer = try around.cluster.ask("PUT", "/api/workflows/\(part(name))", try JSONValue(definition))
                around.log(name, answer["message"]?.plain ?? "")
            } catch {
                around.log(name, "\(error)")
            }
        }
    }
}

/// Notices Ctrl-C and SIGTERM.
struct StopSignals: ~Copyable {
    private let descriptor: Int32

    init() {
        var wanted = sigset_t()
        sigemptyset(&wanted)
        for number in [SIGINT, SIGTERM, SIGHUP] { sigaddset(&wanted, number) }
        pthread_sigmask(SIG_BLOCK, &wanted, nil)
        descriptor = signalfd(-1, &wanted, Int32(SFD_CLOEXEC))
    }

    deinit { close(descriptor) }

    /// True if one came in time.
    func wait(milliseconds: Int32) -> Bool {
        var entry = pollfd(fd: descriptor, events: Int16(POLLIN), revents: 0)
        return poll(&entry, 1, milliseconds) > 0
    }
}
