import CLISupport
import HyphaClient
import JSON

// The flags that several commands have. Each is defined once, so that it means the same everywhere.

func nodesFlag<Settings>(_ path: WritableKeyPath<Settings, [NodeURL]>, _ summary: String) -> Flag<Settings> {
    .list("node", "URL,…", path, summary, default: "\(NodeURL.local)", NodeURL.read)
}

package func jsonFlag<Settings>(_ path: WritableKeyPath<Settings, Bool>) -> Flag<Settings> {
    .toggle("json", path, "Print JSON, one value per line")
}

func limitFlag<Settings: Command>(_ path: WritableKeyPath<Settings, Int>) -> Flag<Settings> {
    .count("limit", path, "The maximum number of results", 1...1_000, variable: false)
}

func actingAgentFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    .value("agent", "NAME", path, "The agent to act as", Read.text)
}

/// Unlike `actingAgentFlag`, it ignores `HYPHA_AGENT`, which would shorten a list without a visible reason.
func agentFilterFlag<Settings>(
    _ path: WritableKeyPath<Settings, String?>, _ summary: String = "Only those of this agent"
) -> Flag<Settings> {
    filterFlag("agent", "NAME", path, summary)
}

/// A flag that narrows a list.
func filterFlag<Settings>(
    _ name: String, _ placeholder: String, _ path: WritableKeyPath<Settings, String?>, _ summary: String
) -> Flag<Settings> {
    .value(name, placeholder, path, summary, variable: false, Read.text)
}

func idFlag<Settings>(_ path: WritableKeyPath<Settings, String?>, of noun: String = "event") -> Flag<Settings> {
    .value("id", "UUID", path, "The \(noun)'s id, which makes it safe to repeat at any node", variable: false) {
        (text) throws(BadValue) in
        guard UUID(text) != nil else {
            throw BadValue(expected: "a UUID, for example 9b2f6c1e-5f0a-4d59-9a3e-0c6f1d2b7a48")
        }
        return text
    }
}
