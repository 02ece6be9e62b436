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

    /// Reads a program. Its settings stand in one of the first lines: `# hypha: capabilities=writing,summaries max=2 timeout=60s`.
    init(program path: String, named name: String, _ text: [UInt8], isExecutable: Bool) throws(Problem) {
        (self.name, self.path) = (name, path)
        if !isExecutable { kind = .python }
        let lines = text.prefix(8_192).split(separator: UInt8(ascii: "\n")).prefix(20)
        for line in lines.map({ String(decoding: $0, as: UTF8.self) }) {
            guard let mark = line.firstRange(of: "hypha:") else { continue }
            // Not every line with that word is meant for us.
            guard line[..<mark.lowerBound].allSatisfy({ " \t#/-*;%<!'\"".contains($0) }) else { continue }
            var words = line[mark.upperBound...]
            // A description goes on to the end of the line.
            if let about = words.firstRange(of: "description=") {
                description = trimmed(words[about.upperBound...])
                words = words[..<about.lowerBound]
            }
            for word in words.split(whereSeparator: { " \t\r".contains($0) }) {
                let parts = word.split(separator: "=", maxSplits: 1).map { String($0) }
                guard parts.count == 2 else { continue }
                try set(parts[0], parts[1])
            }
        }
    }

    /// Reads `NAME.mcp.json` and `NAME.a2a.json`.
    init(file path: String, named name: String, type: String, _ text: [UInt8]) throws(Problem) {
        (self.name, self.path) = (name, path)
        let value: JSONValue
        do throws(JSONValue.Malformed) { value = try JSONValue(text) } catch { throw Problem("\(path): \(error)") }
        maximum = 4
        switch type {
        case "mcp":
            guard let command = value["command"]?.string, !command.isEmpty else {
                throw Problem("\(path): command: required, the program that speaks MCP on its standard input")
            }
            var environment: [String: String] = [:]
            if case .object(let members)? = value["env"] {
                for (key, value) in members { environment[key] = value.plain }
            }
            kind = .mcp([command] + (value["args"]?.elements ?? []).map(\.plain), environment: environment)
        default:
            let interfaces = value["supportedInterfaces"]?.elements ?? []
            guard let url = interfaces.first?["url"]?.string ?? value["url"]?.string else {
                throw Problem("\(path): url: required, where the agent answers, as in the card that it publishes")
            }
            kind = .remote(url)
            capabilities = (value["skills"]?.elements ?? []).compactMap { $0["id"]?.string }
            description = value["description"]?.string ?? ""
        }
        if let most = value["max"]?.double { maximum = most.whole(in: 1...1_000) }
    }

    private mutating func set(_ key: String, _ value: String) throws(Problem) {
        do throws(BadValue) {
            switch key {
            case "capabilities": capabilities = value.split(separator: ",").map { String($0) }
            case "max": maximum = try Read.integer(1...1_000)(value)
            case "timeout": timeoutMs = Int(try Read.duration(1...86_400_000)(value))
            case "mode":
                kind = try Read.choice([("once", Kind.once), ("serve", .serve), ("python", .python)])(value)
            default: throw BadValue(expected: "capabilities, description, max, timeout or mode")
            }
        } catch {
            throw Problem("\(path): hypha: \(key)=\(value): expected \(error.expected)")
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
        if let value = try? JSONValue(Array(text)) { return value }
        return .string(String(decoding: text, as: UTF8.self))
    }
}
