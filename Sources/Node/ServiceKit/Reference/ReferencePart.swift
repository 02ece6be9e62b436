/// A part of the API reference, with its groups of operations.
struct ReferencePart {
    let title: String, about: String
    /// The names of its tags, in the order in which they appear.
    let tagNames: [String]

    /// The part for the tags that no other part names, such as those of a service that is being tried out.
    private static let others = ReferencePart(title: "Others", about: "Routes of further services.", tagNames: [])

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
        others,
        ReferencePart(
            title: "Compatibility", about: "For clients that were written for other protocols and products.",
            tagNames: [
                "Other protocols", "CloudEvents", "Registry", "Aethermind", "Soorma: events", "Soorma: registry",
                "Soorma: memory", "Soorma: plans", "Soorma: tracker", "Soorma: identity",
            ]),
    ]

    /// Selects this part's tags, in its order.
    func tags(among tags: [Tag]) -> [Tag] {
        guard title == Self.others.title else { return tagNames.compactMap { name in tags.first { $0.name == name } } }
        return tags.filter { tag in !Self.all.contains { $0.tagNames.contains(tag.name) } }
    }
}
