import Client
import JSON

/// `hypha groups`: lists queue groups and their backlogs.
struct GroupsCommand: Command {
    var access = Access()
    var group = ""

    static let page = HelpPage(
        name: "groups", summary: "List queue groups with their backlog, or show one.",
        examples: [("groups", "what waits, and who consumes"), ("groups builders", "one, with its options")])
    static var operands: [Operand<Self>] { [Operand("GROUP", \.group, "Show this queue group", isOptional: true)] }
    static var flags: [Flag<Self>] { Access.flags(\.access) }

    func run() throws -> Int32 {
        if !group.isEmpty { return try access.show("/api/groups/\(part(group))") }
        return try access.list(
            "/api/groups", "queue group", ["GROUP", "OPEN", "IN WORK", "CONSUMERS", "GIVEN UP"]
        ) { group in
            [group["group"], group["open"], group["in_flight"], group["consumers"], group["dead_lettered"]]
        }
    }
}
