/// A part of the API reference, with its groups of operations.
struct ReferencePart {
    let title: String, about: String
    /// The names of its tags, in the order in which they appear.
    var tagNames: [String] = []
    /// It also has the tags that no part names, if their routes are below one of these paths. They are ordered by name.
    var prefixes: [String] = []

    /// The core comes first, and the routes that emulate other products come last.
    static let all = [
        ReferencePart(
            title: "Core", about: "Agents learn which approach works, find each other, and talk.",
            tagNames: ["Signals", "Rankings", "Agents", "Chats", "Turns", "Votes", "Events"]),
        ReferencePart(
            title: "Messaging", about: "Subscriptions, requests, and messages that wait for their receiver.",
            tagNames: ["Bus", "Queue groups", "Direct messages", "Attention"]),
        ReferencePart(
            title: "Work", about: "Tasks and workflows that survive failures, and their model calls and costs.",
            tagNames: ["Tasks", "Workflows", "Traces and logs", "Accounts", "Models", "Costs and budgets"]),
        ReferencePart(
            title: "State", about: "Data that agents share.",
            tagNames: ["Shared context", "Blobs", "Graph", "Batches"]),
        ReferencePart(
            title: "Operations", about: "Nodes, tokens, and how long data is kept.",
            tagNames: ["Cluster and node", "Access", "Retention"]),
        ReferencePart(title: "Others", about: "Routes of further services.", prefixes: ["/api/"]),
        ReferencePart(
            title: "Compatibility", about: "For clients that were written for other protocols and products.",
            tagNames: ["Other protocols"], prefixes: ["/compat/", "/v1/"]),
    ]

    /// This part's tags, in its order. `operations` has one operation of each tag.
    func tags(of operations: [Operation]) -> [Tag] {
        let named = tagNames.compactMap { name in operations.first { $0.tag.name == name }?.tag }
        let unnamed = operations.filter { operation in
            prefixes.contains { operation.template.hasPrefix($0) }
                && !Self.all.contains { $0.tagNames.contains(operation.tag.name) }
        }
        return named + unnamed.map(\.tag).sorted { $0.name < $1.name }
    }
}
