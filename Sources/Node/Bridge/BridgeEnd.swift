import Client
import JSON

/// One of the two clusters.
package struct BridgeEnd: Sendable {
    package let name: String
    /// Empty for none. It is never optional, because clients fall back to `HYPHA_TOKEN` for nil.
    let token: String
    let cluster: AnyNode

    package init(_ nodes: [NodeURL], token: String) throws(ClientError) {
        self.token = token
        cluster = AnyNode(nodes: nodes, token: token)
        name = try cluster.ask("GET", "/api/cluster")["cluster"]?.string ?? ""
    }
}
