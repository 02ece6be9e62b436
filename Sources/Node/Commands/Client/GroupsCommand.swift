import HyphaClient
import CLISupport
import JSON

struct GroupsCommand: AsyncCommand {
    var access = Access()
    var group = ""

    static let page = HelpPage(
        name: "groups", summary: "List queue groups with their backlog, or show one.",
        examples: [("groups", "what waits, and who consumes"), ("groups builders", "one, with its options")])
    static var operands: [Operand<Self>] { [Operand("GROUP", \.group, "Show this queue group", isOptional: true)] }
    static var flags: [Flag<Self>] { Access.flags(\.access) }

    func execute() async throws {
        if !group.isEmpty { return try await access.show("/api/groups/\(group)") }
        try await access.list(
            "/api/groups", "queue group",
            [
                "GROUP": "group", "OPEN": "open", "IN WORK": "in_flight", "CONSUMERS": "consumers",
                "GIVEN UP": "dead_lettered",
            ])
    }
}
