import CLISupport

/// The `HYPHA_…` environment variables.
package enum Variables {
    /// The variables without a flag: credentials, and those of agents and of the client libraries.
    private static let withoutFlag = [
        "HYPHA_KEY", "HYPHA_TOKEN", "HYPHA_BRIDGE_TOKEN", "HYPHA_FORWARD_TOKEN", "HYPHA_TASK",
        "HYPHA_MODEL", "HYPHA_BIN",
    ]

    /// Refuses a variable that looks like a misspelt setting.
    ///
    /// The environment is shared with other programs, so an unknown name alone is no mistake: a provider's `key_env`
    /// may have the prefix, and Kubernetes sets `HYPHA_SERVICE_HOST` and `HYPHA_PORT` for a service named `hypha`.
    package static func check(_ environment: [String: String], commands: [any Command.Type]) throws(UsageError) {
        let flags = commands.flatMap { $0.allRows }
        let known = Set(flags.filter(\.hasVariable).map(\.variable) + withoutFlag).sorted()
        let serviceLinks = environment.keys.filter { $0.hasSuffix("_SERVICE_HOST") }.flatMap { host in
            ["_SERVICE_", "_PORT"].map { host.dropLast("_SERVICE_HOST".count) + $0 }
        }
        for (name, value) in environment.sorted(by: { $0.key < $1.key })
        where !value.isEmpty && !known.contains(name) && !serviceLinks.contains(where: { name.hasPrefix($0) }) {
            guard !flags.contains(where: { $0.variable == name }) else {
                throw UsageError("the variable \(name) is not read; give this setting as a flag")
            }
            let similar = known.filter { resembles(name, $0) }.sorted {
                edits(from: name, to: $0) < edits(from: name, to: $1)
            }
            guard !similar.isEmpty else { continue }
            throw UsageError(
                "the variable \(name) is unknown; did you mean \(similar.prefix(3).joined(separator: " or "))?")
        }
    }

    /// Whether two names differ by a typing error, or begin with the same word after the prefix.
    private static func resembles(_ name: String, _ known: String) -> Bool {
        edits(from: name, to: known) <= 2
            || name.split(separator: "_").prefix(2) == known.split(separator: "_").prefix(2)
    }
}
