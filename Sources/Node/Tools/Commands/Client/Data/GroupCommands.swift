import CLISupport
import HyphaClient
import JSON

struct GroupListCommand: AsyncCommand {
    var options = ClientOptions()

    static let page = HelpPage(
        name: "group list", summary: "List queue groups with their backlog.",
        detail:
            "PENDING counts the events in the memory of the node that responds, and ARCHIVED their bytes on its disk.",
        examples: [("group list", "all groups and their consumers")])
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.list(
            "/api/groups", "queue group",
            [
                "GROUP": "group", "PENDING": "pending", "ARCHIVED": "archived_bytes", "OPEN": "open",
                "IN FLIGHT": "in_flight", "CONSUMERS": "consumers",
                "DEAD LETTERS": "dead_lettered", "WHEN FULL": "when_full", "DROPPED": "dropped",
            ])
    }
}

struct GroupShowCommand: AsyncCommand {
    var options = ClientOptions()
    var group = ""

    static let page = HelpPage(
        name: "group show", summary: "Show a queue group and its options.",
        examples: [("group show builders", "one field per line")])
    static var operands: [Operand<Self>] { [Operand("GROUP", \.group, "The group's name")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws { try await options.show("/api/groups/\(group)") }
}

struct GroupDeleteCommand: AsyncCommand {
    var options = ClientOptions()
    var group = ""

    static let page = HelpPage(
        name: "group delete", summary: "Delete a queue group, and give up its backlog.",
        examples: [("group delete builders", "let retention drop the events that it has not finished")])
    static var operands: [Operand<Self>] { [Operand("GROUP", \.group, "The group's name")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.client.request(.delete, "/api/groups/\(group)")
        options.confirm("deleted \(group)")
    }
}
