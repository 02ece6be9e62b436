import Client
import JSON

/// `hypha context`: reads and writes the shared context.
struct ContextCommand: Command {
    var access = Access()
    var namespace = ""
    var key = ""
    var value: JSONValue?
    var deletes = false
    var limit = 100

    static let page = HelpPage(
        name: "context", summary: "Show the shared context, or change it.",
        examples: [
            ("context", "the namespaces"), ("context plans", "keys and values"),
            ("context plans goal", "one value, as JSON"),
            ("context plans goal --set '{\"ship\":\"friday\"}'", "change it"),
        ])
    static var operands: [Operand<Self>] {
        [
            Operand("NAMESPACE", \.namespace, "Show the keys of this namespace", isOptional: true),
            Operand("KEY", \.key, "Show the value of this key", isOptional: true),
        ]
    }
    static var flags: [Flag<Self>] {
        [
            .value("set", "JSON", \.value, "Give the key this value", variable: false, json),
            .toggle("delete", \.deletes, "Delete the key", variable: false),
            .value("agent", "NAME", \.access.agent, "Who writes", Read.text),
            limitFlag(\.limit),
        ] + Access.flags(\.access)
    }

    private static func json(_ text: String) throws(BadValue) -> JSONValue? {
        do throws(JSONValue.Malformed) {
            return try JSONValue(Array(text.utf8))
        } catch {
            throw BadValue(expected: "JSON, for example 3, '\"text\"' or '{\"ship\":\"friday\"}' (\(error))")
        }
    }

    func check() throws(UsageError) {
        if value != nil, deletes { throw Self.refusal("--set and --delete cannot go together; choose one") }
        if value != nil || deletes, key.isEmpty {
            throw Self.refusal("\(deletes ? "--delete" : "--set") needs a namespace and a key")
        }
    }

    func run() throws -> Int32 {
        let path = "/api/context/\(part(namespace))"
        if namespace.isEmpty {
            return try access.list("/api/context", "namespace", limit: limit, ["NAMESPACE", "KEYS"]) {
                [$0["namespace"], $0["keys"]]
            }
        }
        if key.isEmpty {
            return try access.list(path, "key", limit: limit, ["KEY", "BY", "SINCE", "VALUE"]) {
                entry in
                [entry["key"], entry["agent_id"], entry["updated_at"], entry["value"]]
            }
        }
        let client = access.client
        let one = "\(path)/\(part(key))"
        if deletes {
            _ = try client.json("DELETE", one)
        } else if let value {
            let body: JSONValue = ["value": value]
            _ = try client.json("PUT", one, body: body.encoded())
        } else {
            let (entry, _) = try client.json("GET", one)
            say(line(access.json ? entry : entry["value"] ?? .null))
        }
        return 0
    }
}
