/// The files of the web console (docs/internals/console.md).
package enum ConsolePage {
    package static let html = PackageResources.console_html
    package static let styleSheet = PackageResources.console_css

    /// The ES modules, by file name. `Package.swift` embeds them.
    package static let modules: [String: [UInt8]] = [
        "main.js": PackageResources.main_js,
        "dom.js": PackageResources.dom_js,
        "api.js": PackageResources.api_js,
        "store.js": PackageResources.store_js,
        "routes.js": PackageResources.routes_js,
        "format.js": PackageResources.format_js,
        "ui.js": PackageResources.ui_js,
        "blobs.js": PackageResources.blobs_js,
        "charts.js": PackageResources.charts_js,
        "health.js": PackageResources.health_js,
        "describe.js": PackageResources.describe_js,
        "overview.js": PackageResources.overview_js,
        "executions.js": PackageResources.executions_js,
        "execution.js": PackageResources.execution_js,
        "graph.js": PackageResources.graph_js,
        "tasks.js": PackageResources.tasks_js,
        "journal.js": PackageResources.journal_js,
        "steps.js": PackageResources.steps_js,
        "conversation.js": PackageResources.conversation_js,
        "approvals.js": PackageResources.approvals_js,
        "agents.js": PackageResources.agents_js,
        "chats.js": PackageResources.chats_js,
        "events.js": PackageResources.events_js,
        "signals.js": PackageResources.signals_js,
        "groups.js": PackageResources.groups_js,
        "context.js": PackageResources.context_js,
        "costs.js": PackageResources.costs_js,
        "usage.js": PackageResources.usage_js,
        "cluster.js": PackageResources.cluster_js,
    ]

    /// The `Content-Security-Policy`. Only the node's own files can be scripts, and Trusted Types forbid `innerHTML` and
    /// its relatives. Connections may go to any host, because the page contacts other nodes.
    package static let securityPolicy =
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src http: https: ws: wss:; "
        + "require-trusted-types-for 'script'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
}
