import Glibc
import JSON
import Synchronization
import Transport

/// A cluster, for a client that stays with one node and goes on at another when that is gone.
package final class AnyNode: Sendable {
    package let nodes: [NodeURL]
    /// How long to look for a node that answers, in milliseconds.
    private let patienceMs: Int
    private let current: Atomic<Int>
    /// What proves who asks, if that is not the login of this user.
    private let token: String?

    package init(nodes: [NodeURL], patienceMs: Int = 60_000, token: String? = nil) {
        (self.nodes, self.patienceMs, self.token) = (nodes, patienceMs, token)
        current = Atomic(Int(Entropy.next() % UInt64(nodes.count)))
    }

    /// Sends a request to one node after the other until one answers it. Whatever it asks for has to be the same when it is done
    /// twice. `agent` is the agent that the caller acts as.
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
