import CRDT
import HyphaClient
import JSON
import ModelAPI

/// The tools of a Responses request as the functions of Chat Completions, and the way back for their calls.
struct ResponsesTools {
    /// A tool as the client knows it.
    struct Origin: Equatable, Sendable {
        enum Kind: String, Sendable {
            case function
            /// It takes free text, which the function has as its argument `input`.
            case custom
            /// It asks the client for further tools.
            case search = "tool_search"
        }

        static let search = Origin(kind: .search, name: "tool_search")

        var kind = Kind.function
        let name: String
        var namespace: String?

        /// `NAMESPACE__NAME`, shortened with a hash if providers would refuse it.
        var functionName: String {
            guard let namespace else { return name }
            let full = Array((namespace + (namespace.hasSuffix("__") ? "" : "__") + name).utf8)
            guard full.count > 64 || !full.allSatisfy(\.isInIdentifier) else {
                return String(decoding: full, as: UTF8.self)
            }
            let hash = String(XXH64.hash(full.span.bytes), radix: 36)
            return String(decoding: full.filter(\.isInIdentifier).suffix(50), as: UTF8.self) + "_" + hash
        }
    }

    private static let textSchema: JSONValue = [
        "type": "object", "properties": ["input": ["type": "string"]], "required": ["input"],
    ]

    private(set) var functions: [JSONValue] = []
    /// By the function's name.
    private(set) var origins: [String: Origin] = [:]
    private(set) var hosted = HostedTools()
    /// The description of a namespace, which only its first function repeats.
    private var preface: String?

    mutating func add(_ tool: inout Fields, in namespace: String? = nil) throws {
        let type = try tool.text("type") ?? "function"
        if type == "namespace", namespace == nil {
            let name = try tool.requiredText("name")
            guard name.utf8.count <= 256 else { throw tool.unsupported("name", .string(name)) }
            preface = try tool.text("description")
            _ = try tool.list("tools") { try add(&$0, in: name) }
            return preface = nil
        }
        guard let kind = Origin.Kind(rawValue: type), kind != .search || tool.take("execution") == "client" else {
            return try hosted.drop(&tool, type: type)
        }
        let origin =
            kind == .search ? .search : Origin(kind: kind, name: try tool.requiredText("name"), namespace: namespace)
        let grammar = tool.take("format")?["definition"]?.string.map { "The input must match this grammar:\n\($0)" }
        let about = [preface.take(), try tool.text("description"), grammar].compactMap(\.self)
        let name = origin.functionName
        let function = JSONValue.function(
            name, about: about, parameters: kind == .custom ? Self.textSchema : tool.take("parameters"),
            isStrict: tool.take("strict") == true)
        switch origins.updateValue(origin, forKey: name) {
        case nil: functions.append(function)
        case origin?: break
        case _?: throw tool.unsupported("name", .string(name))
        }
    }
}

/// Decides on the tools that only the vendor can run.
///
/// A model that lacks a tool responds without it, and the client would not notice. So a request with such a tool is refused,
/// unless the gateway's file declares the tool optional and the request has others.
struct HostedTools {
    private var refusal: AttemptFailure?

    mutating func drop(_ tool: inout Fields, type: String) throws {
        guard tool.isOptional(tool: type) else {
            var failure = tool.unsupported("type", .string(type))
            failure.message += ". To have it left out, add its type to the provider's optional_tools"
            throw failure
        }
        refusal = refusal ?? tool.unsupported("type", .string(type))
        tool.dropWhole(type: type)
    }

    /// Throws if the request depends on a dropped tool. The arguments are those of the Chat request.
    func check(functions: [JSONValue], choice: JSONValue?) throws {
        guard let refusal, choice != "none" else { return }
        let forced = choice?["function"]?["name"]
        guard functions.contains(where: { forced == nil || $0["function"]?["name"] == forced }) else { throw refusal }
    }
}

extension JSONValue {
    /// A tool of Chat Completions. Some servers require `parameters`.
    static func function(_ name: String, about: [String], parameters: JSONValue?, isStrict: Bool) -> JSONValue {
        let function = JSONValue.members([
            "name": .string(name), "description": about.isEmpty ? nil : .string(about.joined(separator: "\n\n")),
            "parameters": parameters ?? ["type": "object", "properties": [:]], "strict": isStrict ? true : nil,
        ])
        return ["type": "function", "function": function]
    }
}
