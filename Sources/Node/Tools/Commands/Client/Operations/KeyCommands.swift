import HyphaClient
import CLISupport
import JSON
import Transport

/// Warns of the listed keys from which the certificate authority is derived, because a drop cannot take it from them.
func warnOfSigning(by keys: [JSONValue]) {
    for key in keys where key["reveals_authority"]?.plain == "true" {
        printError(
            "warning: the certificate authority is derived from the key \(printable(key["id"]?.plain ?? "")), which can "
                + "sign certificates even when it is dropped; keep it secret, or run `hypha key rotate --revoke`")
    }
}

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

extension Client {
    /// The members that confirm none of the selected keys within five seconds. Links are renewed after a change of the
    /// keys, so one reading could name a healthy member.
    func members(lackingAllOf select: ([JSONValue]) -> [JSONValue]) async throws -> [String] {
        var names: [String] = []
        for _ in 0..<25 {
            let keys = select(try await items("/api/cluster/keys").items)
            let missing = keys.map { $0["missing"]?.elements?.map(\.plain) ?? [] }
            names = (missing.first ?? []).filter { name in missing.allSatisfy { $0.contains(name) } }
            if names.isEmpty { break }
            try await Task.sleep(for: .milliseconds(200))
        }
        return names
    }
}

struct KeyFingerprintCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "key fingerprint", summary: "Print the fingerprint of the cluster's certificate authority.",
        detail: "Reads it from a node, and verifies it with the cluster key. The fingerprint is not a secret.",
        examples: [("key fingerprint --data ~/hypha", "for `hypha login --fingerprint`")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        guard let key = try settings.source.key(), let node = settings.options.nodes.first else {
            throw Self.usageError("pass a data directory with --data, or a key file with --key-file")
        }
        let found = try await ClusterAuthority.Download(from: node).fingerprint(forKey: key)
        printOutput(settings.options.json ? line(.object([("fingerprint", .string(found))])) : found + "\n")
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
        let client = try settings.client()
        let keys = try await client.items("/api/cluster/keys").items
        let names = try await client.members(lackingAllOf: { $0.filter { $0["id"]?.plain != key } })
        try await client.request(.delete, "/api/cluster/keys/\(key)")
        settings.options.confirm("dropped the key \(key)")
        warnOfSigning(by: keys.filter { $0["id"]?.plain == key })
        guard !names.isEmpty else { return }
        printError(
            "warning: no other key is confirmed by \(printable(names.prefix(10).joined(separator: ", "))); restart each "
                + "member that reports `locked out` with the key that `hypha key show` prints")
    }
}

struct KeyShowCommand: Command {
    var source = KeySource()
    var wantsToken = false
    var json = false

    static let page = HelpPage(
        name: "key show", summary: "Print the cluster's key, which another machine needs to join.",
        examples: [
            ("key show --data ~/hypha", "the key in the data directory of a node"),
            ("key show --data ~/hypha --token", "the operator token, for use in other clients"),
        ])
    static var flags: [Flag<Self>] {
        [.toggle("token", \.wantsToken, "Print the operator's token instead", variable: false), jsonFlag(\.json)]
            + KeySource.flags(\.source)
    }

    func run() throws {
        guard let key = try source.key() else {
            throw Self.usageError("pass a data directory with --data, or a key file with --key-file")
        }
        let (name, secret) = wantsToken ? ("token", try OperatorToken.make(from: key)) : ("key", key)
        printOutput(json ? line(.object([(name, .string(secret))])) : secret + "\n")
    }
}
