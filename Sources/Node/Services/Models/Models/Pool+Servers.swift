import Engine
import Gossip
import JSON
import ModelAPI

/// The use of servers by all gateways. Gateways do not know each other, so only a node can keep one from disturbing the
/// calls of another, as it would during a rolling deployment.
extension Pool {
    private struct Use {
        let gateway: SessionID, provider: Name, server: Name, status: ProviderStatus, isBusy: Bool
    }

    private var uses: [Use] {
        gateways.flatMap { session, gateway in
            gateway.announcement.servers.map { name, server in
                let status = gateway.providers[name] ?? ProviderStatus()
                let isBusy = status.otherCalls + ownCallCount(at: name, of: session) > 0
                return Use(gateway: session, provider: name, server: server, status: status, isBusy: isBusy)
            }
        }
    }

    /// For each server with running calls, the gateways that make them.
    var busyServers: [Name: Set<SessionID>] {
        uses.filter(\.isBusy).reduce(into: [:]) { $0[$1.server, default: []].insert($1.gateway) }
    }

    /// The servers at which other gateways have calls, or are likely to be between two calls.
    func serversInUse(besides session: SessionID) -> [Name: ServerTolerance] {
        uses.filter { $0.gateway != session && ($0.isBusy || $0.status.wasJustUsed && !$0.status.isStopping) }
            .reduce(into: [:]) { $0[$1.server] = max($0[$1.server] ?? .unknown, $1.status.tolerance) }
    }

    /// A provider that may have gained models since `start`, because a busy server is not polled.
    func unpolledProvider(since start: Instant) -> Name? {
        let (busy, discovered) = (busyServers, uses.filter { $0.status.polls != nil })
        let polled = Set(
            discovered.filter { gateways[$0.gateway]?.polledAt[$0.provider] ?? start > start }.map(\.server))
        return discovered.filter { busy[$0.server] != nil && !polled.contains($0.server) }.map(\.provider).min()
    }

    /// Like `choose`, but a server that runs one call at a time gets its calls through its oldest gateway, on which all
    /// nodes agree. Returns nil while another gateway still has calls there.
    func chooseWithoutInterrupting(from free: [Candidate], for call: ModelCall, _ tx: borrowing Transaction) -> Target?
    {
        guard let chosen = choose(from: free, for: call) else { return nil }
        guard gateways.count > 1, let wanted = server(of: chosen),
            gateways.values.contains(where: { $0.providers.values.contains { $0.tolerance == .interrupting } })
        else { return chosen }
        let sharing = uses.filter { $0.server == wanted }
        guard sharing.contains(where: { $0.status.tolerance == .interrupting }) else { return chosen }
        func startedMs(_ target: Target) -> Int { gateways[target.gateway]?.announcement.startedMs ?? 0 }
        let equivalent = free.map(\.target).filter { server(of: $0) == wanted && $0.route.model == chosen.route.model }
        let oldest = equivalent.min { startedMs($0) < startedMs($1) } ?? chosen
        for use in sharing where use.isBusy && use.gateway != oldest.gateway {
            if silenceMs(of: use.gateway, tx) < Self.asleepMs { return nil }
        }
        return oldest
    }
}
