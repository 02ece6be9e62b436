import CLISupport
import HyphaClient
import JSON

struct UsageCommand: AsyncCommand {
    var options = ClientOptions()
    var owner: String?
    var limit = 20

    static let page = HelpPage(
        name: "usage", summary: "Show a node's memory and disk use, by kind and by owner.",
        examples: [
            ("usage", "show the kinds, the largest owners and the limits in use"),
            ("usage --owner ada", "show the kinds of one owner"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value("owner", "NAME", \.owner, "Show only this owner, by kind", variable: false, Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path = Client.Path("/api/usage").query(["owner": owner, "largest": "\(limit)"])
        let usage = try await options.client.request(.get, path)
        printOutput(options.json ? line(usage) : text(of: usage))
    }

    private func text(of usage: JSONValue) -> String {
        if let owner { return table("KIND", usage["owners"]?.elements?.first?["kinds"]) ?? "\(owner) stores nothing\n" }
        var limits = Table(["LIMIT", "USED", "OF"], rightAligned: [1, 2])
        for level in usage["limits"]?.elements ?? [] {
            let isSize = level["name"]?.string?.hasSuffix("_bytes") == true
            guard isSize || level["used"]?.wholeNumber != 0 else { continue }
            limits.add([cell(level["name"])] + [level["used"], level["limit"]].map { isSize ? size($0) : cell($0) })
        }
        let parts = [
            "\(cell(usage["node"])): \(size(usage["memory_bytes"])) in memory, \(size(usage["disk_bytes"])) on disk\n",
            table("KIND", usage["kinds"]), table("OWNER", usage["owners"]), table("TENANT", usage["tenants"]),
            limits.text,
        ]
        return parts.compactMap(\.self).joined(separator: "\n")
    }

    private func table(_ title: String, _ rows: JSONValue?) -> String? {
        guard let rows = rows?.elements, !rows.isEmpty else { return nil }
        var table = Table([title, "ITEMS", "MEMORY", "DISK"], rightAligned: [1, 2, 3])
        for row in rows {
            table.add([cell(row["name"]), cell(row["count"]), size(row["memory_bytes"]), size(row["disk_bytes"])])
        }
        return table.text
    }

    private func size(_ value: JSONValue?) -> String {
        let bytes = value?.double ?? 0
        for (unit, shift) in [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)] where bytes >= Double(1 << shift) {
            return "\(fixed(bytes / Double(1 << shift), 1)) \(unit)"
        }
        return "\(cell(value)) B"
    }
}
