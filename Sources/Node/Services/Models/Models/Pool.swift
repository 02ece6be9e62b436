import Engine
import Gossip
import JSON
import ModelAPI
import Spending

/// The gateways that are connected to this node, and the choice of a route for a model.
struct Pool: Sendable {
    /// The state of this node's request for a gateway's model lists.
    enum Listing: Sendable {
        case never
        case requested(Instant)
        case received(Instant)
    }

    struct Gateway: Sendable {
        var announcement: Announcement
        var providers: [Name: ProviderStatus] = [:]
        var heardAt: Instant
        var listing = Listing.never
        /// When the count of each provider's polls has last grown.
        var polledAt: [Name: Instant] = [:]
        /// The attempts whose request bodies are not fully sent, with the rest of each.
        var uploads: [(attempt: UInt64, rest: ArraySlice<UInt8>)] = []
        /// The body bytes sent since the connection's buffer was last known to be empty.
        var unconfirmedBytes = 0
    }

    /// A route at one gateway.
    struct Target: Hashable, Sendable {
        let gateway: SessionID, route: ModelRoute
    }

    struct Candidate: Sendable {
        let target: Target
        /// The position in the list of routes for the requested name.
        let rank: Int
        let status: ProviderStatus
        /// All running calls of the provider.
        let calls: Int
        let isAsleep: Bool
        /// Whether the server cannot be reached, or the model has been failing there.
        let isFailing: Bool
        /// Whether the name has no route of its own.
        let isWildcard: Bool

        var isFull: Bool { status.isStopping || calls >= status.concurrency ?? .max }
        var isHealthy: Bool { !isAsleep && !isFailing }
        /// Providers without a limit count as having one slot, so that equal ones share the calls equally.
        var load: Double { load(without: 0) }

        func load(without ignored: Int) -> Double { Double(calls - ignored) / Double(status.concurrency ?? 1) }
    }

    static let maximumGateways = 256
    /// After this much silence a gateway counts as asleep, and calls that have no first token move to other routes.
    static let asleepMs: UInt64 = 3_000
    /// After this much silence its connection is closed.
    static let lostMs: UInt64 = 30_000
    /// How long the models of a lost gateway are remembered.
    private static let rememberedMs: UInt64 = 3_600_000

    private struct Provider: Hashable, Sendable {
        let gateway: SessionID, name: Name
    }

    var gateways: [SessionID: Gateway] = [:]
    var history = History()
    /// This node's calls at each provider, and the number of its latest one.
    private var ownCalls: [Provider: (count: Int, latest: UInt64)] = [:]
    /// The models of lost gateways, by gateway name. A call for one of them must not go to a wildcard route, which may
    /// lead out of the network.
    private var lost: [Name: (models: Set<Name>, at: Instant)] = [:]

    mutating func announce(_ announcement: Announcement, by session: SessionID, now: Instant) {
        let listed = announcement.listed ?? gateways[session]?.announcement.listed
        gateways[session, default: Gateway(announcement: announcement, heardAt: now)].announcement = announcement
        gateways[session]?.announcement.listed = listed
        if announcement.listed != nil { gateways[session]?.listing = .received(now) }
        lost[announcement.name] = nil
    }

    mutating func remove(_ session: SessionID, now: Instant) {
        guard let gone = gateways.removeValue(forKey: session) else { return }
        ownCalls = ownCalls.filter { $0.key.gateway != session }
        lost = lost.filter { now.milliseconds(since: $0.value.at) < Self.rememberedMs }
        guard lost.count < Self.maximumGateways else { return }
        lost[gone.announcement.name] = (Set(gone.announcement.models.keys).union(gone.announcement.pooled.keys), now)
    }

    /// Counts an attempt toward its provider's load, or with a negative `change` stops counting it.
    mutating func count(_ attempt: UInt64, at target: Target, change: Int) {
        guard gateways[target.gateway] != nil else { return }
        let provider = Provider(gateway: target.gateway, name: target.route.provider)
        let before = ownCalls[provider] ?? (0, 0)
        ownCalls[provider] = (before.count + change, max(before.latest, attempt))
    }

    func silenceMs(of session: SessionID, _ tx: borrowing Transaction) -> UInt64 {
        tx.now.milliseconds(since: max(gateways[session]?.heardAt ?? tx.now, tx.cluster.awakeSince))
    }

    func server(of target: Target) -> Name? { gateways[target.gateway]?.announcement.servers[target.route.provider] }

    func provider(at server: Name) -> Name? {
        gateways.values.flatMap { $0.announcement.servers.filter { $0.value == server }.keys }.min()
    }

    func ownCallCount(at provider: Name, of session: SessionID) -> Int {
        ownCalls[Provider(gateway: session, name: provider)]?.count ?? 0
    }

    /// Whether the providers of these wildcard routes list models, and not this one.
    func isUnlisted(_ model: Name, at candidates: [Candidate]) -> Bool {
        let listed = candidates.compactMap { gateways[$0.target.gateway]?.announcement.listed }.joined()
        return !listed.isEmpty && !Announcement.list(Array(listed), has: model)
    }

    /// A provider that may have any model, because it has been down since its gateway started.
    var undiscoveredProvider: Name? { gateways.values.flatMap(\.announcement.undiscovered).min() }

    /// Whether a name without a route of its own may take a wildcard route.
    ///
    /// The name may be that of a local model whose server is down, and the route may lead out of the network. So while
    /// such a server's models are unknown, a provider without discovery gets only the names that it lists.
    private func wildcard(_ route: ModelRoute, of session: SessionID, takes model: Name) -> Bool {
        guard let gateway = gateways[session] else { return false }
        if let limit = gateway.announcement.wildcardLimits[route.provider] {
            return Announcement.list(limit, has: model)
        }
        return undiscoveredProvider == nil || gateway.providers[route.provider]?.polls != nil
            || Announcement.list(gateway.announcement.listed ?? [], has: model)
    }

    /// A wildcard route that does not take a name, and would take it after its provider's name.
    func withheldRoute(for model: Name) -> ModelRoute? {
        let open = routes { $0.models[ModelRoute.wildcard] ?? [] }.filter { $0.1.model == ModelRoute.wildcard }
        return open.map(\.1.provider).min().map { ModelRoute(provider: $0, model: model) }
    }

    /// The names that clients can request, except those that only a wildcard matches and no provider lists.
    var names: Set<Name> {
        Set(
            gateways.values.flatMap {
                [Array($0.announcement.models.keys), Array($0.announcement.pooled.keys), $0.announcement.listed ?? []]
                    .joined()
            }
        )
        .subtracting([ModelRoute.wildcard])
    }

    /// The name of a gateway that served a model and is no longer connected.
    func lostGateway(of model: Name, now: Instant) -> Name? {
        lost.filter { $0.value.models.contains(model) && now.milliseconds(since: $0.value.at) < Self.rememberedMs }.keys
            .min()
    }

    /// All routes for a requested name, the best first: healthy before failing, then by rank, priority and load.
    ///
    /// A name is looked up as a model of the gateways, then as `PROVIDER/MODEL` for a route that a gateway lists, and
    /// last in the wildcard routes. With a `call`, its caller's failures and the server of its stored response apply.
    func candidates(for model: Name, call: ModelCall? = nil, _ tx: borrowing Transaction) -> [Candidate] {
        var found = routes { $0.models[model] ?? [] } + routes { $0.pooled[model] ?? [] }.map { ($0.0, $0.1, rank: 0) }
        if found.isEmpty, let (provider, name) = model.splitAtSlash, !name.isEmpty {
            let (route, open) = (
                ModelRoute(provider: provider, model: name), ModelRoute(provider: provider, model: ModelRoute.wildcard)
            )
            found = routes { announcement in
                let isListed =
                    announcement.models.values.contains { $0.contains(route) }
                    || announcement.pooled[name]?.contains(route) == true
                return isListed || announcement.models[ModelRoute.wildcard]?.contains(open) == true ? [route] : []
            }
        }
        let isWildcard = found.isEmpty
        if isWildcard, lostGateway(of: model, now: tx.now) == nil {
            found = routes { $0.models[ModelRoute.wildcard] ?? [] }.filter { wildcard($0.1, of: $0.0, takes: model) }
        }
        tx.meter.charge(steps: 10 * (gateways.count + found.count))
        if let wanted = call?.server { found.removeAll { server(of: Target(gateway: $0.0, route: $0.1)) != wanted } }
        let now = tx.now
        let ranked = found.map { session, route, rank in
            let status = gateways[session]?.providers[route.provider] ?? ProviderStatus()
            let own = ownCalls[Provider(gateway: session, name: route.provider)] ?? (0, 0)
            let route = route.model == ModelRoute.wildcard ? ModelRoute(provider: route.provider, model: model) : route
            let target = Target(gateway: session, route: route)
            let isFailing = status.isFailing || call.map { self.isFailing(target, for: $0, now: now) } == true
            let candidate = Candidate(
                target: target, rank: rank, status: status, calls: status.otherCalls + own.count,
                isAsleep: silenceMs(of: session, tx) >= Self.asleepMs, isFailing: isFailing, isWildcard: isWildcard)
            let health = candidate.isAsleep ? 2 : isFailing ? 1 : 0
            return (candidate, key: (health, rank, -status.priority, candidate.load, own.latest, session))
        }
        return ranked.sorted { $0.key < $1.key }.map(\.0)
    }

    private func routes(_ select: (Announcement) -> [ModelRoute]) -> [(SessionID, ModelRoute, rank: Int)] {
        gateways.flatMap { session, gateway in select(gateway.announcement).enumerated().map { (session, $1, $0) } }
    }
}
