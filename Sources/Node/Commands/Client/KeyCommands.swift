import HyphaClient
import CLISupport
import JSON

struct KeyListCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "key list", summary: "Show the cluster's keys, and which members have them.",
        examples: [("key list --data ~/hypha", "authenticate with the key in a local node's data directory")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        let keys = try await settings.client().items("/api/cluster/keys").items
        guard !settings.options.json else { return printOutput(keys.map(line).joined()) }
        var table = Table(["KEY", "CREATED", "IN USE", "MEMBERS", "MISSING"])
        for key in keys {
            func names(_ field: String) -> String { (key[field]?.elements ?? []).map(\.plain).joined(separator: " ") }
            table.add([
                key["id"]?.plain ?? "", key["created_at"]?.string ?? "unknown",
                key["in_use"]?.plain == "true" ? "yes" : "", names("members"), names("missing"),
            ])
        }
        printOutput(table.text)
    }
}

struct KeyRotateCommand: AsyncCommand {
    var settings = OperatorOptions()
    var evicted: String?
    var isForced = false

    static let page = HelpPage(
        name: "key rotate", summary: "Rotate the cluster key without a restart.",
        detail: """
            The old key stays valid for --forget-after, and until every member has the new one, so that offline
            members can rejoin. With --evict, the old key is dropped immediately and the named member does not receive
            the new one. Other members that are offline at that time must be given the new key manually (HYPHA_KEY).
            """,
        examples: [
            ("key rotate --data ~/hypha", "rotate the key"),
            ("key rotate --data ~/hypha --evict node-3", "rotate the key and evict node-3"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value(
                "evict", "NODE", \.evicted, "Evict this member by withholding the new key", variable: false, Read.text),
            .toggle("force", \.isForced, "Evict the member without a majority", variable: false),
        ]
            + OperatorOptions.flags(\.settings, includesTenant: false)
    }

    func execute() async throws {
        let response = try await settings.client().request(
            .post, Client.Path("/api/cluster/keys").query(["evict": evicted, "force": isForced ? "true" : nil]))
        guard !settings.options.json else { return printOutput(line(response)) }
        printOutput("the cluster's new key is \(response["id"]?.plain ?? "")\n")
        if evicted != nil { printOutput("members that were offline need this key: \(response["key"]?.plain ?? "")\n") }
    }
}

struct KeyDropCommand: AsyncCommand {
    var settings = OperatorOptions()
    var key = ""

    static let page = HelpPage(
        name: "key drop", summary: "Stop accepting an old cluster key.",
        examples: [("key drop 3f9a01c2 --data ~/hypha", "the id is shown by `hypha key list`")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }
    static var operands: [Operand<Self>] { [Operand("ID", \.key, "The key's id")] }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/cluster/keys/\(key)")
        printOutput("dropped the key \(key)\n")
    }
}

struct KeyShowCommand: Command {
    var source = KeySource()
    var wantsToken = false

    static let page = HelpPage(
        name: "key show", summary: "Print the cluster's key, which another machine needs to join.",
        examples: [
            ("key show --data ~/hypha", "the key in the data directory of a node"),
            ("key show --data ~/hypha --token", "the operator token, for use in other clients"),
        ])
    static var flags: [Flag<Self>] {
        [.toggle("token", \.wantsToken, "Print the operator's token instead", variable: false)]
            + KeySource.flags(\.source)
    }

    func run() throws {
        guard let key = try source.key() else {
            throw Self.usageError("pass a data directory with --data, or a key file with --key-file")
        }
        printOutput((wantsToken ? try OperatorToken.make(from: key) : key) + "\n")
    }
}
