import CLISupport
import HyphaClient
import JSON

struct UpgradeStatusCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "upgrade status", summary: "Show how far an upgrade has come, and the next step.",
        examples: [("upgrade status", "as one node sees it")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        let upgrade = try await settings.client().request(.get, "/api/cluster/upgrade")
        printOutput(settings.options.json ? line(upgrade) : upgradeText(upgrade) + "\n")
    }
}

struct UpgradeFinishCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "upgrade finish", summary: "Switch to the formats of the release that all members run.",
        detail: """
            This cannot be undone. To abandon an upgrade instead, install the earlier release again, one node at a time.
            The command waits for the members for 30 seconds, and is safe to repeat.
            """,
        examples: [("upgrade finish --data ~/hypha", "with the key that the node keeps in its data directory")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        let client = try settings.client()
        var upgrade = try await client.request(.post, "/api/cluster/upgrade")
        for _ in 0..<300 where upgrade["state"]?.plain != "finished" {
            try await Task.sleep(for: .milliseconds(100))
            upgrade = try await client.request(.get, "/api/cluster/upgrade")
        }
        guard upgrade["state"]?.plain == "finished" else { throw Problem(upgradeText(upgrade)) }
        printOutput(settings.options.json ? line(upgrade) : upgradeText(upgrade) + "\n")
    }
}

/// Formats the response of `GET /api/cluster/upgrade` as a sentence.
private func upgradeText(_ upgrade: JSONValue) -> String {
    func field(_ name: String) -> String { printable(upgrade[name]?.plain ?? "?") }
    let names = (upgrade["waiting_for"]?.elements ?? []).map { printable($0.plain) }.joined(separator: ", ")
    let (now, target) = (
        "\(field("state")): the cluster version is \(field("cluster_version"))", field("target_version")
    )
    if field("state") == "ready" { return "\(now), and all members support \(target); run `hypha upgrade finish`" }
    return names.isEmpty
        ? now : "\(now), and \(target) waits for \(names); each must run the new release, or be removed"
}
