import HyphaClient

/// One of the two clusters that a bridge connects.
package struct BridgeEnd: Sendable {
    package let name: String
    let client: Client

    package init(_ client: Client) async throws {
        self.client = client
        name = try await client.request(.get, "/api/cluster")["cluster"]?.string ?? ""
    }
}
