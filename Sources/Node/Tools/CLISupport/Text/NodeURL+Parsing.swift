import HyphaClient

extension NodeURL {
    /// Parses the value of a flag.
    package static func read(_ text: String) throws(BadValue) -> NodeURL {
        guard let node = NodeURL(text) else {
            throw BadValue(expected: "the URL of a node, for example http://127.0.0.1:5000")
        }
        return node
    }

    /// Splits a URL into its server and its path, which may be empty.
    package static func split(_ url: String) -> (node: NodeURL, path: String)? {
        let slash = url.dropFirst(url.hasPrefix("https://") ? 8 : 7).firstIndex(of: "/") ?? url.endIndex
        return NodeURL(String(url[..<slash])).map { ($0, String(url[slash...])) }
    }
}
