import CLISupport

// The flags that the commands for tasks and executions share.

func statusFilterFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    filterFlag("status", "STATUS", path, "Only those with this status")
}

func workflowFilterFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    filterFlag("workflow", "NAME", path, "Only those of this workflow")
}

func conversationFilterFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    filterFlag("conversation", "ID", path, "Only this conversation's turns")
}

func endedBeforeFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    filterFlag("before", "TIME", path, "All that ended before this ISO 8601 time")
}

func concurrencyKeyFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    .value("concurrency-key", "KEY", path, "Wait for earlier work with this key", variable: false, Read.text)
}

func promptsFlag<Settings>(_ path: WritableKeyPath<Settings, Bool>) -> Flag<Settings> {
    .toggle("prompts", path, "Also show the recorded prompts and responses", variable: false)
}

func acceptFlag<Settings>(_ path: WritableKeyPath<Settings, Bool>) -> Flag<Settings> {
    .toggle("accept", path, "Keep recorded outcomes that no longer match the code", variable: false)
}

func forceRetryFlag<Settings>(_ path: WritableKeyPath<Settings, Bool>) -> Flag<Settings> {
    .toggle("force", path, "Retry although its cleanup may have undone recorded steps", variable: false)
}

func skipCleanupFlag<Settings>(_ path: WritableKeyPath<Settings, Bool>) -> Flag<Settings> {
    .toggle("force", path, "Skip the cleanup of its functions", variable: false)
}
