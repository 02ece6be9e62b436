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
    var isDisabled = false
    /// The tools for which an editor does not ask its user. `hypha run` never asks.
    private var autoApprove: [String] = [], alwaysAllow: [String] = []

    private static let texts = JSONType<[Name: String]>.map(of: .text).converting(
        read: { Dictionary($0.map { ($0.key.text, $0.value) }) { $1 } },
        write: { Dictionary($0.map { (Name($0.key), $0.value) }) { $1 } })

    static let fields: [JSONField<Self>] = [
        .ifSet("type", \.type, .oneOf(["stdio", "http", "streamable-http", "streamableHttp", "sse"])),
        .field("command", \.command, .text), .field("args", \.arguments, .list(of: .text)),
        .field("env", \.environment, texts),
        .ifSet("cwd", \.directory, .text), .field("url", \.url, .text), .field("headers", \.headers, texts),
        .field("description", \.description, .text), .field("max", \.maximum, .integer(1...1_000)),
        .field("disabled", \.isDisabled, .bool), .field("autoApprove", \.autoApprove, .list(of: .text)),
        .field("alwaysAllow", \.alwaysAllow, .list(of: .text)),
    ]

    var transport: Transport {
        guard let type else { return url.isEmpty ? .stdio : url.hasSuffix("/sse") ? .sse : .http }
        return type == "stdio" ? .stdio : type == "sse" ? .sse : .http
    }

    func validate() throws(NodeError) {
        guard transport == .stdio else {
            guard NodeURL.split(url) != nil else {
                throw .invalid(field: "url", "expected http:// or https:// and a host")
            }
            guard command.isEmpty, arguments.isEmpty, environment.isEmpty, directory == nil else {
                throw .invalid(field: "url", "excludes command, args, env and cwd; pass credentials in headers")
            }
            return
        }
        guard !command.isEmpty else {
            throw .invalid(field: "command", "required, the program that speaks MCP on its standard input; or url")
        }
        guard url.isEmpty, headers.isEmpty else { throw .invalid(field: "command", "excludes url and headers") }
    }

    /// The servers of a file: those under `mcpServers` or `servers`, or the file itself under `name`. An invalid server
    /// does not affect the others.
    static func all(in file: JSONValue, name: String, variables: [String: String]) throws(Problem) -> [(
        name: String, server: Result<MCPServer, Problem>
    )] {
        var entries = [(key: name, value: file)]
        if case .object(let fields) = file,
            let list = fields.first(where: { ["mcpServers", "servers"].contains($0.key) })
        {
            if let other = fields.first(where: { ![list.key, "$schema"].contains($0.key) && $0.value != [] }) {
                throw Problem("\(other.key): unknown field; expected only \(list.key)")
            }
            guard case .object(let servers) = list.value else {
                throw Problem("\(list.key): expected an object with the servers by name")
            }
            entries = servers
        } else if name.isEmpty {
            throw Problem("mcpServers: required, an object with the servers by name")
        }
        return entries.filter { $0.value["disabled"] != .bool(true) }.map { name, entry in
            (name, Result { () throws(Problem) in try MCPServer(file: expand(entry, variables).encoded()) })
        }
    }

    /// Replaces `${NAME}`, `${env:NAME}` and `${NAME:-default}` in all strings.
    private static func expand(_ value: JSONValue, _ variables: [String: String]) throws(Problem) -> JSONValue {
        switch value {
        case .null, .bool, .number: return value
        case .array(let elements):
            return .array(try elements.map { (element) throws(Problem) in try expand(element, variables) })
        case .object(let fields):
            return .object(
                try fields.map { (field) throws(Problem) in (field.key, try expand(field.value, variables)) })
        case .string(let text):
            var (expanded, rest) = ("", text[...])
            while let open = rest.firstRange(of: "${"), let close = rest[open.upperBound...].firstIndex(of: "}") {
                let reference = rest[open.upperBound..<close]
                let separator = reference.firstRange(of: ":-")
                let name = String(reference[..<(separator?.lowerBound ?? reference.endIndex)].trimmingPrefix("env:"))
                let fallback = separator.map { String(reference[$0.upperBound...]) }
                guard let found = variables[name].flatMap({ $0.isEmpty ? fallback ?? "" : $0 }) ?? fallback else {
                    throw Problem("the variable \(name) is not set; export it before you start hypha run")
                }
                expanded += rest[..<open.lowerBound] + found
                rest = rest[rest.index(after: close)...]
            }
            return .string(expanded + rest)
        }
    }
}
