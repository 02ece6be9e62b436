import CLISupport
import JSON

/// An agent of `hypha run`, as its file describes it.
struct AgentProgram: Equatable, Sendable {
    enum Kind: Equatable, Sendable {
        /// A process for each task: the task on standard input, the result on standard output.
        case once
        /// One process for many tasks, which speaks JSON-RPC 2.0 by lines.
        case serve
        /// A Python file with a class that has `execute`.
        case python
        /// A server of the Model Context Protocol: each of its tools is a capability.
        case mcp([String], environment: [String: String])
        /// An agent elsewhere that speaks A2A, by the URL of its endpoint.
        case remote(String)
    }

    let name: String
    let path: String
    var kind = Kind.once
    var capabilities: [String] = []
    var description = ""
    /// How many tasks it does at a time.
    var maximum = 1
    /// How long a task may take, in milliseconds.
    var timeoutMs = 300_000

    /// Reads a program and its `SettingsComment`.
    init(program path: String, named name: String, _ text: [UInt8], isExecutable: Bool) throws(Problem) {
        (self.name, self.path) = (name, path)
        let settings = try SettingsComment(program: text)
        switch settings.mode ?? (isExecutable ? .once : .python) {
        case .once: kind = .once
        case .serve: kind = .serve
        case .python:
            kind = .python
            // `hypha.py` always announces those of the class.
            if settings.capabilities != nil {
                throw Problem("hypha: capabilities: has no effect on a Python class; set its CAPABILITIES instead")
            }
            if settings.description != nil {
                throw Problem("hypha: description: has no effect on a Python class; give its file a docstring instead")
            }
        }
        capabilities = (settings.capabilities ?? "").split(separator: ",").map { String($0) }
        (description, maximum, timeoutMs) = (settings.description ?? "", settings.maximum, Int(settings.timeoutMs))
    }

    /// Reads `NAME.mcp.json` and `NAME.a2a.json`.
    init(file path: String, named name: String, type: String, _ text: [UInt8]) throws(Problem) {
        (self.name, self.path) = (name, path)
        if type == "mcp" {
            let server = try MCPServerFile(file: text)
            let environment = Dictionary(server.environment.map { ($0.key.text, $0.value) }) { $1 }
            (kind, maximum) = (.mcp([server.command] + server.arguments, environment: environment), server.maximum)
        } else {
            let card = try AgentCardFile(file: text)
            (kind, maximum) = (.remote(card.url), card.maximum)
            (capabilities, description) = (card.skills.map(\.id), card.description)
        }
    }
}

/// What became of a task.
enum TaskOutcome: Equatable, Sendable {
    case result(JSONValue)
    /// `retry` is false where trying again is of no use; `afterMs` says when to do so.
    case failure(String, retry: Bool = true, afterMs: Int? = nil)
    /// The agent has died or was replaced. That is no failed attempt.
    case lost(String)

    /// What a program says at its end (sysexits.h for the codes).
    init(exitCode: Int32, output: [UInt8], lastError: String) {
        let reason = lastError.isEmpty ? "exit code \(exitCode)" : "exit code \(exitCode): \(lastError)"
        switch exitCode {
        case 0: self = .result(Self.value(output))
        case 64, 65: self = .failure(reason, retry: false)
        default: self = .failure(reason)
        }
    }

    /// JSON, or else the text.
    static func value(_ output: [UInt8]) -> JSONValue {
        var text = output[...]
        while let last = text.last, [10, 13, 32].contains(last) { text.removeLast() }
        return (try? JSONValue(Array(text))) ?? .string(String(decoding: text, as: UTF8.self))
    }
}
