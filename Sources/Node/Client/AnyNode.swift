import Glibc
import JSON
import Synchronization
import Transport

/// A cluster client that uses one node until it fails, and then fails over to another.
package final class AnyNode: Sendable {
    package let nodes: [NodeURL]
    /// How long to keep looking for a responsive node.
    private let patienceMs: Int
    private let current: Atomic<Int>
    /// The credential; nil to use the user's login.
    private let token: String?

    package init(nodes: [NodeURL], patienceMs: Int = 60_000, token: String? = nil) {
        (self.nodes, self.patienceMs, self.token) = (nodes, patienceMs, token)
        current = Atomic(Int(Entropy.next() % UInt64(nodes.count)))
    }

    /// Sends a request to each node in turn until one responds. The request must be idempotent. `agent` is the agent
    /// that the caller acts as.
    @discardableResult
    package func ask(
        _ method: String, _ path: String, _ body: JSONValue? = nil, as agent: String = ""
    ) throws(ClientError) -> JSONValue {
        let end = Deadline(milliseconds: patienceMs)
        while true {
            let at = current.load(ordering: .relaxed)
            do throws(ClientError) {
                var client = HTTPClient(nodes[at], token: token)
                client.agent = agent
                return try client.json(method, path, body: body?.encoded()).0
            } catch {
                if case .refused(let status, _) = error, status < 500 || status == 507 { throw error }
                guard end.remainingMs > 0 else { throw error }
            }
            current.store((at + 1) % nodes.count, ordering: .relaxed)
            poll(nil, 0, Int32(50 + Entropy.next() % 200))
        }
    }
}
