/// The `Hypha-Clock` tokens that a client sends to read its own writes at any node.
///
/// Tokens are opaque, so the client cannot merge them. It drops a token once a later one is known to cover it: the
/// token of a read covers all tokens of its request, and the token of a write covers the earlier ones of the same node.
struct ClockSet {
    struct Entry: Equatable {
        /// The node that issued the token; nil if it came from another client.
        let node: NodeURL?
        let token: String

        var isOwn: Bool { node != nil }
    }

    /// The maximum total size of the tokens, which is half of a node's limit for the `Hypha-Clock` header. Beyond it,
    /// the oldest tokens are dropped.
    private static let maximumBytes = 4 << 10

    private(set) var entries: [Entry] = []

    mutating func insert(_ token: String, from node: NodeURL?) {
        entries.removeAll { $0.token == token }
        entries.append(Entry(node: node, token: token))
        while entries.count > 1, entries.reduce(0, { $0 + $1.token.utf8.count + 1 }) > Self.maximumBytes {
            entries.removeFirst()
        }
    }

    mutating func removeTokens(of node: NodeURL) { entries.removeAll { $0.node == node } }

    /// Stores the `Hypha-Clock` token of a response, and drops the older tokens that it makes redundant. `sent` holds
    /// the tokens that the request carried.
    mutating func update(with response: Client.Response, to sent: [Entry], isRead: Bool) {
        guard let token = response.clock else { return }
        if response.clockBehind == nil {
            entries.removeAll { sent.contains($0) && (isRead || $0.node == response.node) }
        }
        insert(token, from: response.node)
    }
}
