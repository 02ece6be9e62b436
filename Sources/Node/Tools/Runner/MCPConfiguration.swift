import CLISupport
import HyphaClient
import JSON

/// How to reach one MCP server, in the format that Claude Code, Cursor and VS Code share.
struct MCPServer: JSONRecord, Equatable {
    enum Transport: Sendable { case stdio, http, sse }

    var type: String?
    var command = "", arguments: [String] = [], environment: [String: String] = [:], directory: String?
    var url = "", headers: [String: String] = [:]
    var description = ""
    var maximum = 4
    var clusterMaximum: Int?
    var isDisabled = false
    var disabledTools: [String] = []
    /// Seconds in some editors and milliseconds in others, so values from 1,000 on count as milliseconds.
    private var timeout: Int?

    var timeoutMs: Int? { timeout.map { $0 < 1_000 ? $0 * 1_000 : $0 } }

    static let texts = JSONType<[Name: String]>.map(of: .text).converting(
        read: { Dictionary($0.map { ($0.key.text, $0.value) }) { $1 } },
        write: { Dictionary($0.map { (Name($0.key), $0.value) }) { $1 } })

    static let fields: [JSONField<Self>] = [
        .ifSet("type", \.type, .oneOf(["stdio", "local", "http", "streamable-http", "streamableHttp", "sse"])),
        .field("command", \.command, .text), .field("args", \.arguments, .list(of: .text)),
        .field("env", \.environment, texts),
        .ifSet("cwd", \.directory, .text), .field("url", \.url, .text), .field("headers", \.headers, texts),
        .field("description", \.description, .text), .field("max", \.maximum, .integer(1...1_000)),
        .ifSet("cluster_max", \.clusterMaximum, .integer(1...100_000)),
        .field("disabled", \.isDisabled, .bool), .field("disabledTools", \.disabledTools, .list(of: .text)),
        .ifSet("timeout", \.timeout, .integer(1...86_400_000)),
    ]

    /// The names of other editors for the same fields.
    private static let aliases = ["serverUrl": "url", "httpUrl": "url", "transport": "type", "transportType": "type"]
    /// These fields label a server, or list the tools for which an editor does not ask its user. `hypha run` never asks.
    private static let editorFields: Set = ["name", "gallery", "version", "autoApprove", "alwaysAllow", "trust"]

    static func normalized(_ json: JSONValue) -> JSONValue {
        guard case .object(let given) = json else { return json }
        return .object(
            given.filter { !editorFields.contains($0.key) }.map { key, value in
                guard key == "env", case .object(let variables) = value else { return (aliases[key] ?? key, value) }
                return (
                    key,
                    .object(
                        variables.map {
                            ($0, $1.double != nil || $1 == .bool(true) || $1 == .bool(false) ? .string($1.plain) : $1)
                        })
                )
            })
    }

    var transport: Transport {
        guard let type else { return url.isEmpty ? .stdio : url.hasSuffix("/sse") ? .sse : .http }
        return type == "stdio" || type == "local" ? .stdio : type == "sse" ? .sse : .http
    }

    func validate() throws(NodeError) {
        guard transport == .stdio else {
            guard NodeURL.split(url) != nil else {
                throw .invalid(field: "url", "expected http:// or https:// and a host")
            }
            guard command.isEmpty, arguments.isEmpty, environment.isEmpty, directory == nil else {
                throw .invalid(
                    field: "url", "cannot be combined with command, args, env or cwd; pass credentials in headers")
            }
            return
        }
        guard !command.isEmpty else {
            throw .invalid(
                field: "command", "required, the command of an MCP server that uses standard input and output; or url")
        }
        guard url.isEmpty, headers.isEmpty else {
            throw .invalid(field: "command", "cannot be combined with url or headers")
        }
    }

    /// The servers of a file: those under `mcpServers` or `servers`, those at its top level, or the file itself under `name`. An invalid server
    /// does not affect the others.
    static func all(in file: JSONValue, name: String, variables: [String: String]) throws(Problem) -> [(
        name: String, server: Result<MCPServer, Problem>
    )] {
        var entries = [(key: name, value: file)]
        if case .object(let fields) = file,
            let list = fields.first(where: { ["mcpServers", "servers"].contains($0.key) })
        {
            if let other = fields.first(where: { ![list.key, "$schema", "inputs"].contains($0.key) }) {
                throw Problem("\(other.key): unknown field; expected only \(list.key)")
            }
            guard case .object(let servers) = list.value else {
                throw Problem("\(list.key): expected an object with the servers by name")
            }
            entries = servers
        } else if case .object(let servers) = file,
            servers.contains(where: { $0.value["command"] ?? $0.value["url"] != nil }), file["command"] == nil,
            file["url"] == nil
        {
            entries = servers
        } else if name.isEmpty || name == "mcp" {
            throw Problem("mcpServers: required, an object with the servers by name")
        }
        return entries.filter { $0.value["disabled"] != .bool(true) }.map { name, entry in
            (name, Result { () throws(Problem) in try MCPServer(file: expand(entry, variables).encoded()) })
        }
    }

    /// Replaces `${NAME}`, `${env:NAME}` and `${NAME:-default}` in all strings.
    static func expand(_ value: JSONValue, _ variables: [String: String]) throws(Problem) -> JSONValue {
        switch value {
        case .null, .bool, .number: return value
        case .array(let elements):
            return .array(try elements.map { (element) throws(Problem) in try expand(element, variables) })
        case .object(let fields):
            return .object(
                try fields.map { (field) throws(Problem) in (field.key, try expand(field.value, variables)) })
        case .string(let text):
            return .string(try expand(text[...], variables))
        }
    }

    private static func expand(_ text: Substring, _ variables: [String: String]) throws(Problem) -> String {
        guard let open = text.firstRange(of: "${") else { return String(text) }
        // A default may contain further references.
        var depth = 1
        guard
            let close = text[open.upperBound...].firstIndex(where: {
                depth += $0 == "{" ? 1 : $0 == "}" ? -1 : 0
                return depth == 0
            })
        else { throw Problem("`${` has no closing brace") }
        let reference = text[open.upperBound..<close]
        let separator = reference.firstRange(of: ":-")
        let name = String(reference[..<(separator?.lowerBound ?? reference.endIndex)].trimmingPrefix("env:"))
        var value = variables[name == "userHome" ? "HOME" : name]
        if let separator, value?.isEmpty ?? true { value = try expand(reference[separator.upperBound...], variables) }
        guard let value else {
            throw Problem(
                name.contains(":")
                    ? "${\(name)} can be expanded only by an editor; "
                        + "replace it with an environment variable, as in ${API_KEY}"
                    : "the variable \(name) is not set; export it before you start hypha run")
        }
        return try text[..<open.lowerBound] + value + expand(text[text.index(after: close)...], variables)
    }
}
