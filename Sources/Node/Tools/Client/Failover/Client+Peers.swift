import JSON
import Synchronization

// The preference for a node that has a peer, and the writes that have only one copy (docs/reference/retries.md).
extension Client {
    /// A node has refused a request with `Prefer: peer`.
    private struct NoPeer: Error { let node: NodeURL }

    /// While one exists, the client leaves its node only if that fails. Work that a node has assigned in a partition is
    /// unknown on the other side.
    final class Residence: Sendable {
        private let shared: Shared

        init(of client: Client) {
            shared = client.shared
            shared.residents.withLock { $0 += 1 }
        }

        deinit { shared.residents.withLock { $0 -= 1 } }
    }

    /// Sends a request with retries, if possible to a node that has a peer.
    func sendPreferringPeer(_ request: Request) async throws -> Response {
        let deadline = ContinuousClock.now + retryTimeout
        do {
            return try await deliver(request, wasRefused: false)
        } catch let refusal as NoPeer {
            await seekPeer(from: refusal.node)
            var client = self
            client.retryTimeout = max(.zero, deadline - .now)
            return try await client.deliver(request, wasRefused: true)
        }
    }

    /// Leaves a node without a peer before a request that bypasses ``send(_:)``. That request reports any failure.
    package func preferNodeWithPeer() async {
        guard nodes.count > 1 else { return }
        var client = self
        (client.retryTimeout, client.leastPatience) = (.zero, .zero)
        _ = try? await client.request(.get, "/api/access/me")
    }

    private func deliver(_ request: Request, wasRefused: Bool) async throws -> Response {
        try await withFailover(isIdempotent: request.retry != .ifNotExecuted) { node in
            let mayBeAlone = wasRefused || shared.singleCopies.withLock { $0.accepts(node, now: .now) }
            let prefers = !mayBeAlone && (request.method != .get || nodes.count > 1)
            var sent = request
            if prefers { sent.headers.append(("Prefer", "peer")) }
            let response = try await send(sent, to: node)
            guard (200..<300).contains(response.status) else {
                let error = response.error
                if prefers, error.isNotReady, error.field == "Prefer" { throw NoPeer(node: node) }
                throw error
            }
            if response.hasOneCopy {
                // A node can lose its peers while a write waits for them.
                if mayBeAlone || nodes.count > 1 { noteSingleCopy(request, response) }
            } else if prefers, response.ack != nil {
                shared.singleCopies.withLock { if !$0.accepts(node, now: .now) { $0.confirm(node) } }
            }
            return response
        }
    }

    private func noteSingleCopy(_ request: Request, _ response: Response) {
        let sender = identity
        guard shared.singleCopies.withLock({ $0.add(request, response, from: sender) }) else { return }
        onWarning("\(response.node) has no peer, so writes have only one copy until it reaches one")
    }

    /// Moves from a node without a peer to one that has a peer, or else accepts it for a while.
    private func seekPeer(from node: NodeURL) async {
        guard currentNode == node else { return }
        let mustStay =
            shared.residents.withLock { $0 > 0 } || shared.singleCopies.withLock { $0.hasIrreplaceable(at: node) }
        guard !mustStay, let index = await indexOfNodeWithPeer(except: node) else {
            return shared.singleCopies.withLock { $0.accept(node, now: .now) }
        }
        // The other side cannot reach these tokens. The writes that they cover are there already, or are sent again.
        shared.clocks.withLock { $0.removeTokens(of: node) }
        shared.nodeIndex.withLock { if nodes[$0] == node { $0 = index } }
    }

    private func indexOfNodeWithPeer(except node: NodeURL) async -> Int? {
        await withTaskGroup(of: Int?.self) { group in
            for (index, other) in nodes.enumerated() where other != node {
                group.addTask { await hasPeer(other) ? index : nil }
            }
            group.addTask {
                try? await Task.sleep(for: .seconds(1))
                return -1
            }
            defer { group.cancelAll() }
            for _ in nodes.filter({ $0 != node }) {
                if let index = await group.next() ?? nil { return index < 0 ? nil : index }
            }
            return nil
        }
    }

    private func hasPeer(_ node: NodeURL) async -> Bool {
        guard let health = try? await send(Request(.get, "/health"), to: node, after: []), health.status == 200 else {
            return false
        }
        return (try? health.json())?["peers_alive"]?.wholeNumber ?? 0 > 0
    }

    // MARK: - Sending again

    /// Sends `node` the writes that only other nodes have. If it cannot take them now, a later request tries again.
    func resendSingleCopies(to node: NodeURL) async {
        var rest = shared.singleCopies.withLock { $0.take(for: node, now: .now) }[...]
        let origins = Set(rest.map(\.node))
        // A node's log arrives in order, so all its writes after a missing one are missing too.
        var lacking: Set<NodeURL> = []
        while let write = rest.first {
            var sender = self
            sender.identity = write.sender
            do {
                if !lacking.contains(write.node), try await !sender.has(write, at: node) { lacking.insert(write.node) }
                if lacking.contains(write.node) { try await sender.resend(write, to: node) }
            } catch let error as APIError where !RetryRule(for: error).allowsRetry(isIdempotent: true) {
                onWarning("only \(write.node) has a write to \(write.request.path), which \(node) refuses: \(error)")
            } catch {
                return shared.singleCopies.withLock { $0.putBack(rest, for: node, now: .now) }
            }
            rest.removeFirst()
        }
        for origin in origins where !shared.singleCopies.withLock({ $0.hasIrreplaceable(at: origin) }) {
            shared.clocks.withLock { $0.removeTokens(of: origin) }
        }
    }

    /// The id alone would not do: a node forgets it after a while, or when its resource is deleted.
    private func has(_ write: SingleCopies.Write, at node: NodeURL) async throws -> Bool {
        var request = Request(.get, "/api/access/me")
        request.headers = [("Hypha-Clock", write.clock)]
        let response = try await send(request, to: node, after: [])
        if response.status == 200 { return response.clockLost == nil }
        guard response.error.code == ErrorCode.clockNotReached.rawValue else { throw response.error }
        return false
    }

    private func resend(_ write: SingleCopies.Write, to node: NodeURL) async throws {
        let response = try await send(write.request, to: node, after: [])
        guard (200..<300).contains(response.status) else { throw response.error }
        if response.hasOneCopy { noteSingleCopy(write.request, response) }
    }
}
