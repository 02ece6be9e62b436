import HyphaClient
import CLISupport
import Glibc
import JSON
import Transport

/// The agents of a folder, as long as `hypha run` runs.
package struct RunningFolder {
    private var folder: AgentFolder
    private let around: AgentRunner.Context
    private var runners: [String: AgentRunner] = [:]
    /// The gateway to models that the folder asks for.
    private var gateway: ChildProcess?

    /// `gatewayURL` is empty if the agents use no gateway, or the one that the folder configures.
    package init(_ path: String, nodes: [NodeURL], gatewayURL: String) throws(Problem) {
        // Agents have it as their working directory, and programs are found by it.
        guard let absolute = realpath(path, nil) else { throw Problem("\(path): \(systemMessage(errno))") }
        defer { free(absolute) }
        folder = AgentFolder(String(cString: absolute))
        let library = try Self.unpackLibrary()
        var (url, secret) = (gatewayURL, nil as String?)
        if url.isEmpty, access("\(folder.path)/llm.json", R_OK) == 0 {
            let (address, drawn) = ("127.0.0.1:4000", UUID(random: Entropy.next(), Entropy.next()).text)
            var variables = [ProcessEnvironment.gatewaySecretVariable: drawn]
            variables["HYPHA_TOKEN"] = getenv("HYPHA_TOKEN").map { String(cString: $0) }
            gateway = try ChildProcess(
                name: "llm", executable: "/proc/self/exe",
                arguments: [
                    "llm", "--config", "\(folder.path)/llm.json", "--http", address, "--node",
                    nodes.map(\.description).joined(separator: ","),
                ], variables: variables)
            (url, secret) = ("http://\(address)", drawn)
        }
        around = AgentRunner.Context(
            cluster: .forUser(nodes), directory: folder.path, library: library,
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
        try writePrivateFile(ClientLibraries.python, to: "\(path)/hypha.py")
        return path
    }

    package mutating func run() throws(Problem) -> Int32 {
        let stop = StopSignals()
        defer {
            unlink("\(around.library)/hypha.py")
            rmdir(around.library)
        }
        while true {
            for (file, entry) in try folder.look() { follow(file, entry) }
            gateway?.readLines { around.log("llm", String(decoding: $0, as: UTF8.self)) }
            if gateway?.reap() ?? false { around.log("llm", gateway?.end?.description ?? "") }
            if stop.wait(milliseconds: 300) { break }
        }
        gateway?.signal(SIGTERM)
        for runner in runners.values { runner.stop() }
        for runner in runners.values { runner.wait(milliseconds: 3_000) }
        return 0
    }

    private mutating func follow(_ file: String, _ entry: AgentFolder.Entry) {
        // The new version takes new tasks; the old one ends with those that it has.
        runners.removeValue(forKey: file)?.retire()
        switch entry {
        case .removed: around.log(file, "is gone")
        case .problem(let text): around.log(file, text)
        case .workflow(let name, let definition): put(name, definition)
        case .agent(let program):
            if let other = runners.values.first(where: { $0.program.name == program.name }) {
                return around.log(file, "\(other.program.path) is an agent of this name already; rename one of them")
            }
            let runner = AgentRunner(program, around)
            runners[file] = runner
            runner.start()
        }
    }

    private func put(_ name: String, _ definition: [UInt8]) {
        let around = around
        BackgroundThread.start {
            do {
                let answer = try around.cluster.blockingRequest(
                    .put, "/api/workflows/\(name)", body: try JSONValue(definition))
                around.log(name, answer["message"]?.plain ?? "")
            } catch {
                around.log(name, "\(error)")
            }
        }
    }
}
