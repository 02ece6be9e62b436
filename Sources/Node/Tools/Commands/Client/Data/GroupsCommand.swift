import HyphaClient
import CLISupport
import JSON

struct GroupsCommand: AsyncCommand {
    var options = ClientOptions()
    var group = ""

    static let page = HelpPage(
        name: "groups", summary: "List queue groups with their backlog, or show one.",
        examples: [
            ("groups", "list all groups and their consumers"), ("groups builders", "show one group and its options"),
        ])
    static var operands: [Operand<Self>] { [Operand("GROUP", \.group, "Show this queue group", isOptional: true)] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        if !group.isEmpty { return try await options.show("/api/groups/\(group)") }
        try await options.list(
            "/api/groups", "queue group",
            [
                "GROUP": "group", "OPEN": "open", "IN FLIGHT": "in_flight", "CONSUMERS": "consumers",
                "DEAD LETTERS": "dead_lettered", "WHEN FULL": "when_full", "DROPPED": "dropped",
            ])
    }
}
