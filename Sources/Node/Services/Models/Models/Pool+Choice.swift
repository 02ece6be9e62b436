import CRDT
import Engine
import Gossip
import JSON
import ModelAPI

/// The parts of routing that depend on earlier calls: the health of routes, and the routes of conversations.
extension Pool {
    /// These are caches: a lost entry costs a failed attempt, a miss in a prompt cache, or a request for model lists.
    struct History: Sendable {
        fileprivate struct Use: Hashable, Sendable {
            let target: Target, endpoint: ModelEndpoint
        }

        fileprivate var health = Cache<Use, (target: Target, state: RouteHealth)>(maximumCount: 256)
        fileprivate var lastRoutes = Cache<UInt64, Target>(maximumCount: 4_096)
        fileprivate var servedNames = Cache<Name, Bool>(maximumCount: 1_024)
    }

    /// Records how a provider has responded to an attempt.
    mutating func learn(from call: ModelCall, at target: Target, _ failure: AttemptFailure?, now: Instant) {
        guard call.offer.lookup == nil else { return }
        let use = History.Use(target: target, endpoint: call.endpoint)
        if let failure {
            // The retries of one call are one failure.
            guard call.round == 1, failure.kind == .transient || [401, 402].contains(failure.status) else { return }
            var state = history.health.remove(use)?.state ?? RouteHealth()
            state.noteFailure(of: call.parties, call.caller.owner, now: now)
            history.health[use] = (target, state)
        } else if call.head?.status == 200 {
            if !history.health.isEmpty { history.health[use] = nil }
            if !hasServed(call.model) { history.servedNames[call.model] = true }
            if let key = call.conversationKey, history.lastRoutes[key] != target { history.lastRoutes[key] = target }
        }
    }

    func isFailing(_ target: Target, for call: ModelCall, now: Instant) -> Bool {
        history.health[History.Use(target: target, endpoint: call.endpoint)]?.state
            .isFailing(for: call.parties, now: now) ?? false
    }

    func hasServed(_ model: Name) -> Bool { history.servedNames[model] != nil }

    /// Takes a gateway's status. The failures at a server are forgotten when it can be reached again.
    mutating func update(_ providers: [Name: ProviderStatus], of session: SessionID, now: Instant) {
        let before = gateways[session]?.providers ?? [:]
        let recovered = Set(providers.filter { !$1.isFailing && before[$0]?.isFailing == true }.keys)
        var polledAt = gateways[session]?.polledAt.filter { providers[$0.key] != nil } ?? [:]
        for (name, status) in providers where status.polls ?? 0 > before[name]?.polls ?? .max { polledAt[name] = now }
        gateways[session]?.providers = providers
        gateways[session]?.polledAt = polledAt
        guard !recovered.isEmpty else { return }
        history.health.removeAll { $0.target.gateway == session && recovered.contains($0.target.route.provider) }
    }

    /// Chooses among routes that have a free slot, which are ordered as `candidates` orders them.
    ///
    /// A conversation stays where its prompt is cached, unless that route is less preferred or clearly busier than the
    /// best. Nodes that have not seen its last turn agree on a route by rendezvous hashing. The limit on load follows
    /// Mirrokni et al., "Consistent Hashing with Bounded Loads" (SODA 2018).
    func choose(from free: [Candidate], for call: ModelCall) -> Target? {
        guard let best = free.first, free.count > 1, let key = call.conversationKey else { return free.first?.target }
        let (last, isFirst) = (history.lastRoutes[key], call.turn?.isFirst == true)
        // Conversations with the same opening must not all gather at one server.
        if isFirst, last != nil { return best.target }
        let allowed = free.filter { candidate in
            guard candidate.rank == best.rank, candidate.status.priority == best.status.priority else { return false }
            // The previous turn may still count in a gateway's last status.
            return isFirst ? candidate.load <= best.load : candidate.load(without: 1) <= 1.25 * best.load
        }
        if allowed.contains(where: { $0.target == last }) { return last }
        func weight(_ target: Target) -> UInt64 {
            let name = Array("\(server(of: target) ?? "")/\(target.route)".utf8)
            return XXH64.hash(name.span.bytes, seed: key)
        }
        return allowed.map { (target: $0.target, weight: weight($0.target)) }.max { $0.weight < $1.weight }?.target
    }
}

extension ModelCall {
    fileprivate var conversationKey: UInt64? {
        guard let turn, turn.key != 0, server == nil, endpoint.generatesText else { return nil }
        let names = Array("\(agent) \(model)".utf8)
        return XXH64.hash(names.span.bytes, seed: turn.key)
    }
}
