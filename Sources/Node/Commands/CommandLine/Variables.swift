import Client

/// The `HYPHA_…` environment variables.
package enum Variables {
    /// The variables without a flag: credentials, and those that `hypha run` and the client libraries give to agents.
    private static let withoutFlag = [
        "HYPHA_KEY", "HYPHA_TOKEN", "HYPHA_BRIDGE_TOKEN", Surroundings.gatewaySecretVariable, "HYPHA_TASK",
        "HYPHA_MODEL",
    ]

    /// Refuses a variable that no command reads. One that only another command reads is accepted, because a shell
    /// exports the same variables to all of them.
    package static func check(_ environment: [String: String], commands: [any Command.Type]) throws(UsageError) {
        let known = Set(commands.flatMap { $0.allRows }.filter(\.hasVariable).map(\.variable) + withoutFlag).sorted()
        // For a service whose name starts with `hypha`, Kubernetes sets NAME_SERVICE_HOST, NAME_PORT and more like them.
        let serviceLinks = environment.keys.filter { $0.hasSuffix("_SERVICE_HOST") }.flatMap { host in
            ["_SERVICE_", "_PORT"].map { host.dropLast("_SERVICE_HOST".count) + $0 }
        }
        for (name, value) in environment.sorted(by: { $0.key < $1.key })
        where !value.isEmpty && !known.contains(name) && !serviceLinks.contains(where: { name.hasPrefix($0) }) {
            let nearest = known.map { (edits(from: name, to: $0), $0) }.sorted(by: <).prefix(3).map(\.1)
            throw UsageError("the variable \(name) is unknown; the nearest are \(nearest.joined(separator: ", "))")
        }
    }
}
