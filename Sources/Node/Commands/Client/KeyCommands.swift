import HyphaClient
import CLISupport
import JSON

struct KeyListCommand: AsyncCommand {
    var settings = Administration()

    static let page = HelpPage(
        name: "key list", summary: "Show the cluster's keys, and which members have them.",
        examples: [("key list --data ~/hypha", "beside the data directory of a node")])
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }

    func execute() async throws {
        let keys = try await settings.client().items("/api/cluster/keys").items
        guard !settings.access.json else { return say(keys.map(line).joined()) }
        var table = Table(["KEY", "MADE", "IN USE", "MEMBERS", "MISSING"])
        for key in keys {
            func names(_ field: String) -> String { (key[field]?.elements ?? []).map(\.plain).joined(separator: " ") }
            table.add([
                key["id"]?.plain ?? "", key["created_at"]?.string ?? "unknown",
                key["in_use"]?.plain == "true" ? "yes" : "", names("members"), names("missing"),
            ])
        }
        say(table.text)
    }
}

struct KeyRotateCommand: AsyncCommand {
    var settings = Administration()
    var evicted: String?

    static let page = HelpPage(
        name: "key rotate", summary: "Give the cluster a new key, without a restart.",
        detail: """
            The old key is accepted for --forget-after, and until every member has the new one, so that members that are away
            can come back with it. With --evict it ends at once, and the member that is named gets no new one: it is out.
            Others that are away then need the new key by hand (HYPHA_KEY).
            """,
        examples: [
            ("key rotate --data ~/hypha", "a new key"),
            ("key rotate --data ~/hypha --evict node-3", "throws node-3 out"),
        ])
    static var flags: [Flag<Self>] {
        [.value("evict", "NODE", \.evicted, "A member that gets no new key", variable: false, Read.text)]
            + Administration.flags(\.settings, ofTenants: false)
    }

    func execute() async throws {
        let response = try await settings.client().request(
            .post, Client.Path("/api/cluster/keys").query(["evict": evicted]))
        guard !settings.access.json else { return say(line(response)) }
        say("the cluster's new key is \(response["id"]?.plain ?? "")\n")
        if evicted != nil { say("machines that were away need it: \(response["key"]?.plain ?? "")\n") }
    }
}

struct KeyDropCommand: AsyncCommand {
    var settings = Administration()
    var key = ""

    static let page = HelpPage(
        name: "key drop", summary: "End the use of an old key.",
        examples: [("key drop 3f9a01c2 --data ~/hypha", "its id is in `hypha key list`")])
    static var flags: [Flag<Self>] { Administration.flags(\.settings, ofTenants: false) }
    static var operands: [Operand<Self>] { [Operand("ID", \.key, "The key's id")] }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/cluster/keys/\(key)")
        say("nobody accepts \(key) any more\n")
    }
}

struct KeyShowCommand: Command {
    var source = KeySource()
    var wantsToken = false

    static let page = HelpPage(
        name: "key show", summary: "Print the cluster's key, which another machine needs to join.",
        examples: [
            ("key show --data ~/hypha", "the key in the data directory of a node"),
            ("key show --data ~/hypha --token", "the operator's token, for other clients than this one"),
        ])
    static var flags: [Flag<Self>] {
        [.toggle("token", \.wantsToken, "Print the operator's token instead", variable: false)]
            + KeySource.flags(\.source)
    }

    func run() throws {
        guard let key = try source.key() else {
            throw Self.refusal("name a data directory with --data, or a file with --key-file")
        }
        say((wantsToken ? try OperatorToken.make(from: key) : key) + "\n")
    }
}
