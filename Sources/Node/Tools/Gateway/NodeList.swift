import CLISupport
import HyphaClient
import JSON
import Synchronization

/// The nodes of the cluster: those on the command line, and the members that they report.
final class NodeList: Sendable {
    private let seeds: [NodeURL]
    private let known: Mutex<[NodeURL]>
    /// The member at each seed. A seed is often another address of a member, which must not be served twice.
    private let seedMembers = Mutex<[NodeURL: JSONValue]>([:])
    private let links = Mutex<[NodeURL: Int]>([:])
    private let clients = Mutex<[NodeURL: Client]>([:])

    init(_ seeds: [NodeURL]) {
        self.seeds = seeds
        known = Mutex(seeds)
    }

    var all: [NodeURL] { known.withLock { $0 } }

    /// The nodes that have accepted this gateway come first.
    var byPreference: [NodeURL] { all.filter(isLinked) + all.filter { !isLinked($0) } }

    var linkCount: Int { links.withLock { $0.values.reduce(0, +) } }

    func isLinked(_ node: NodeURL) -> Bool { links.withLock { $0[node] != nil } }

    func countLink(to node: NodeURL, change: Int) {
        links.withLock { links in
            let count = links[node, default: 0] + change
            links[node] = count > 0 ? count : nil
        }
    }

    /// Runs `work`, and cancels it if the node has no link for a while. A link ends when its node stops responding.
    func whileResponsive<Value: Sendable>(_ node: NodeURL, _ work: @escaping @Sendable () async throws -> Value)
        async throws -> Value
    {
        try await withThrowingTaskGroup(of: Value.self) { group in
            group.addTask(operation: work)
            group.addTask {
                repeat { try await Task.sleep(for: .seconds(3)) } while self.isLinked(node)
                throw ConnectionError(.timedOut, node, "no response")
            }
            defer { group.cancelAll() }
            guard let value = try await group.next() else { throw CancellationError() }
            return value
        }
    }

    func refresh(token: String) async -> [NodeURL] {
        var members: [JSONValue]?
        for node in all where members == nil || seeds.contains(node) && seedMembers.withLock({ $0[node] }) == nil {
            var client = clients.withLock { clients in
                clients[node] = clients[node] ?? .forUser([node], token: token, retryTimeout: .zero)
                return clients[node]
            }
            client?.requestTimeout = .seconds(2)
            let cluster = try? await client?.request(.get, "/api/cluster")
            members = members ?? cluster?["members"]?.elements
            if seeds.contains(node), let name = cluster?["name"] { seedMembers.withLock { $0[node] = name } }
        }
        guard let members else { return all }
        let served = seedMembers.withLock { Array($0.values) }
        let others = members.filter { !served.contains($0["name"] ?? .null) }.compactMap {
            NodeURL($0["url"]?.string ?? "")
        }
        let current = seeds + others.filter { !seeds.contains($0) }
        known.withLock { $0 = current }
        clients.withLock { $0 = $0.filter { current.contains($0.key) } }
        return current
    }
}
