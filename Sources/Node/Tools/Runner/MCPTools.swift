import HyphaClient
import JSON

/// The tools of an MCP server at one time, and the capabilities that describe them in its agent's manifest.
///
/// Every node keeps the manifest in memory, and lists of agents include it, so its size is limited. A tool whose
/// description or schema does not fit can still be called.
struct MCPTools: Sendable {
    /// The node's limits for a manifest.
    private static let maximumCount = 1_000, maximumNameBytes = Name.maximumBytes
    private static let maximumDescriptionBytes = 4 << 10, maximumSchemaBytes = 32 << 10, maximumBytes = 256 << 10
    private static let maximumSchemaDepth = 64

    private let agent: String
    private var tools: [Tool] = []
    private(set) var capabilities: [JSONValue] = []
    /// A message for each kind of omission.
    private(set) var warnings: [String] = []

    /// `listed` has the entries of `tools/list`.
    init(_ listed: [JSONValue], of agent: String) {
        self.agent = agent
        let usable = listed.filter {
            $0["name"]?.string.map { "\(agent).\($0)".utf8.count <= Self.maximumNameBytes } == true
        }
        .prefix(Self.maximumCount)
        if usable.count < listed.count {
            warnings.append(
                "offers \(usable.count) of \(listed.count) tools, because an agent may have \(Self.maximumCount) "
                    + "capabilities with names of \(Self.maximumNameBytes) bytes; list unused ones in disabledTools")
        }
        tools = usable.map { Tool(name: $0["name"]?.plain ?? "", inputSchema: $0["inputSchema"] ?? [:]) }
        capabilities = names.map { ["name": .string($0)] }
        var (freeBytes, incomplete) = (Self.maximumBytes, Set<String>())
        // The more useful fields of all tools come first.
        for (source, field) in [
            ("description", "description"), ("inputSchema", "input_schema"), ("outputSchema", "output_schema"),
        ] {
            for (index, entry) in usable.enumerated() {
                guard let given = entry[source], given != .null else { continue }
                let shown = field == "description" ? Self.description(given) : Self.schema(given)
                let bytes = shown?.encoded().count ?? 0
                if shown != given || bytes > freeBytes { incomplete.insert(tools[index].name) }
                guard let shown, bytes <= freeBytes else { continue }
                capabilities[index] = capabilities[index].overwritten(by: .object([(field, shown)]))
                freeBytes -= bytes
            }
        }
        if let first = incomplete.min() {
            warnings.append(
                "the manifest lacks a part of the description or schemas of \(incomplete.count) of its tools, such as "
                    + "\(first); shorten them, or list unused tools in disabledTools")
        }
    }

    private static func description(_ given: JSONValue) -> JSONValue? {
        given.string.map { .string(String(decoding: $0.utf8.prefix(maximumDescriptionBytes), as: UTF8.self)) }
    }

    private static func schema(_ given: JSONValue) -> JSONValue? {
        guard case .object = given, given.isNested(atMost: maximumSchemaDepth) else { return nil }
        return given.encoded().count <= maximumSchemaBytes ? given : nil
    }

    /// The names of the capabilities.
    var names: [String] { tools.map { "\(agent).\($0.name)" } }

    /// The tool for a task. The only tool is the default, but never replaces one that the server has removed.
    func tool(for capability: String?) throws(TaskFailure) -> Tool {
        if let index = names.firstIndex(where: { $0 == capability }) { return tools[index] }
        let offered = tools.isEmpty ? "none" : names.joined(separator: ", ")
        if let capability, capability.hasPrefix("\(agent).") {
            throw TaskFailure("the server no longer has the tool \(capability); it has \(offered)")
        }
        guard !tools.isEmpty else { throw TaskFailure("\(agent) has no tools now") }
        guard tools.count == 1 else {
            throw TaskFailure("\(agent) has several tools; name one as the capability: \(offered)", isRetryable: false)
        }
        return tools[0]
    }

    struct Tool: Sendable {
        let name: String
        let inputSchema: JSONValue

        /// The arguments for a task: its input if that is an object, also as JSON text, or else the tool's only parameter.
        func arguments(for task: JSONValue) throws(TaskFailure) -> JSONValue {
            let parts = [TaskPart](inputOf: task).filter { $0.data != [:] }
            guard parts.count <= 1, !parts.contains(where: \.isFile) else {
                throw TaskFailure(
                    "MCP tools take no files and no further parts; pass the arguments of \(name) as one object",
                    isRetryable: false)
            }
            guard let input = parts.first?.data ?? parts.first?.text.map(JSONValue.string) else { return [:] }
            if case .object = parts.value { return parts.value }
            guard case .object(let properties)? = inputSchema["properties"] else { return ["input": input] }
            // A task always has a description, even if the tool needs no input.
            if properties.isEmpty, input == task["description"] { return [:] }
            let required = inputSchema["required"]?.elements?.compactMap(\.string) ?? []
            let names = required.isEmpty ? properties.map(\.key) : required
            guard names.count == 1 else {
                throw TaskFailure(
                    "\(name) needs an object as the task's input, with the fields [\(names.joined(separator: ", "))]",
                    isRetryable: false)
            }
            return .object([(names[0], input)])
        }
    }
}
