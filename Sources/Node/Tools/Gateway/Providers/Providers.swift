import CLISupport
import HyphaClient
import JSON
import ModelAPI
import Synchronization
import Transport

/// The load, the reachability and the model lists of a gateway's providers. It carries out the decisions of each
/// `ServerState`.
final class Providers: Sendable {
    /// A call's place at a provider.
    struct Slot: Sendable {
        fileprivate let number: Int, link: Int, provider: Name, server: Name
    }

    private struct State {
        var servers: [Name: ServerState] = [:]
        /// For each provider, the number of calls from each connection to a node.
        var calls: [Name: [Int: Int]] = [:]
        var lastNumber = 0
        /// The providers whose last poll has failed, which is logged once.
        var reported: Set<Name> = []
        /// When a node has first named the servers that other gateways use.
        var firstPermission: ContinuousClock.Instant?
    }

    private static let tick = Duration.milliseconds(250), pollTimeout = Duration.seconds(5)
    /// How long a poll may keep a call waiting.
    private static let pollPatience = Duration.seconds(1)
    /// How long a node's request for the lists waits for them. The node itself waits for 3 seconds.
    private static let listPatience = Duration.milliseconds(2_500)

    private let configuration: GatewayConfiguration
    private let pool: ConnectionPool
    private let state: Mutex<State>
    /// Increases whenever `announcement` changes.
    private let changes = Atomic(0)
    private let startedMs = Int(WallClock.milliseconds())
    private let isStopping = Atomic(false)

    init(_ configuration: GatewayConfiguration, _ pool: ConnectionPool) {
        (self.configuration, self.pool) = (configuration, pool)
        var state = State()
        for (name, provider) in configuration.providers {
            var server = state.servers[provider.serverID] ?? ServerState()
            let wildcard = ModelRoute(provider: name, model: ModelRoute.wildcard)
            if provider.isDiscovered || configuration.models[ModelRoute.wildcard]?.contains(wildcard) == true {
                server.add(name, isDiscovered: provider.isDiscovered, now: .now)
                // A hosted provider may never be idle again.
                if provider.server.isSecure, !provider.isLocalKind { server.requestLists(now: .now) }
            }
            state.servers[provider.serverID] = server
        }
        self.state = Mutex(state)
    }

    private func withServer<Value: Sendable>(_ id: Name, _ body: (inout ServerState) -> Value) -> Value {
        state.withLock { body(&$0.servers[id, default: ServerState()]) }
    }

    // MARK: - Calls

    var isIdle: Bool { state.withLock { !$0.servers.values.contains(where: \.isBusy) } }

    /// Takes one of a provider's slots. Returns nil if all are taken.
    func begin(at provider: Provider, link: Int) -> Slot? {
        // A node sends a call to such a server only if no other gateway uses it, and there may be no later pause.
        if withServer(provider.serverID, { $0.tolerance == .interrupting && $0.needsPermission(now: .now) }) {
            learn(otherUse: nil, of: provider.serverID)
        }
        return state.withLock { state in
            guard state.calls[provider.name]?.values.reduce(0, +) ?? 0 < provider.status.concurrency ?? .max else {
                return nil
            }
            state.lastNumber += 1
            let slot = Slot(number: state.lastNumber, link: link, provider: provider.name, server: provider.serverID)
            state.calls[slot.provider, default: [:]][link, default: 0] += 1
            state.servers[slot.server]?.enter(slot.number)
            return slot
        }
    }

    /// Returns once the call can neither disturb another request, nor be disturbed by one.
    func awaitTurn(of slot: Slot) async throws {
        let deadline = ContinuousClock.now + .milliseconds(configuration.timeoutMs) + Self.pollPatience
        while case let ahead = withServer(slot.server, { $0.requests(before: slot.number) }), ahead > 0 {
            guard .now < deadline else {
                throw AttemptFailure(.transient, "it stayed busy with other calls", status: 504)
            }
            try await Task.sleep(for: .milliseconds(5 * ahead))
        }
    }

    func end(_ slot: Slot, _ contact: ServerState.Contact) {
        let isListing = state.withLock { state in
            let count = state.calls[slot.provider]?[slot.link] ?? 0
            state.calls[slot.provider]?[slot.link] = count > 1 ? count - 1 : nil
            state.servers[slot.server]?.leave(slot.number, contact, now: .now)
            return state.servers[slot.server]?.isListing == true
        }
        if isListing { pollIfDue(slot.server) }
    }

    /// The state of all providers, as the node on one connection needs it.
    func status(for link: Int) -> [Name: ProviderStatus] {
        state.withLock { state in
            configuration.providers.mapValues { provider in
                var status = provider.status
                status.otherCalls = state.calls[provider.name]?.reduce(0) { $0 + ($1.key == link ? 0 : $1.value) } ?? 0
                status.isStopping = isStopping.load(ordering: .relaxed)
                state.servers[provider.serverID]?.describe(provider.name, in: &status, now: .now)
                return status
            }
        }
    }

    // MARK: - Models

    var version: Int { changes.load(ordering: .relaxed) }

    private func models(of provider: Provider) -> [Name: ModelLimits]? {
        withServer(provider.serverID) { $0.list(of: provider.name)?.models }
    }

    func limits(of route: ModelRoute) -> ModelLimits {
        configuration.providers[route.provider].flatMap(models)?[route.model] ?? ModelLimits()
    }

    /// Without routes, a provider takes only the models that it lists. The only provider of a file takes all names if it
    /// turns out to list none, as an Azure deployment does.
    private func isLimitedToList(_ provider: Provider) -> Bool {
        guard configuration.followsLists else { return false }
        return configuration.providers.count > 1 || !withServer(provider.serverID) { $0.listsNothing(provider.name) }
    }

    /// The file's routes, and one for each discovered model. The models of a server that has stopped responding stay, so
    /// that calls for them fail instead of going to a wildcard route.
    func announcement(as name: String, listsWildcards: Bool) -> Announcement {
        var announcement = Announcement()
        (announcement.name, announcement.models, announcement.retry) = (
            Name(name), configuration.models, configuration.retry
        )
        (announcement.servers, announcement.startedMs) = (configuration.providers.mapValues(\.serverID), startedMs)
        var listed: [Name] = []
        for provider in configuration.providers.values.sorted(by: { $0.name < $1.name }) {
            let models = models(of: provider)?.keys.sorted() ?? []
            guard provider.isDiscovered else {
                listed += models
                if isLimitedToList(provider) {
                    announcement.wildcardLimits[provider.name] = Array(models.prefix(Announcement.maximumModels))
                }
                continue
            }
            announcement.discovers = true
            if self.models(of: provider) == nil { announcement.undiscovered.append(provider.name) }
            for model in models where announcement.pooled.count < Announcement.maximumModels - 1 {
                // Ollama accepts a name without its default tag.
                for name in model.text.hasSuffix(":latest") ? [model, Name(String(model.text.dropLast(7)))] : [model]
                where configuration.models[name] == nil {
                    announcement.pooled[name, default: []].append(ModelRoute(provider: provider.name, model: model))
                }
            }
        }
        if listsWildcards { announcement.listed = Array(listed.prefix(Announcement.maximumModels)) }
        return announcement
    }

    // MARK: - Polls

    private var servers: [Name] { state.withLock { Array($0.servers.keys) } }

    func startPolling() {
        Task {
            while true {
                servers.forEach(pollIfDue)
                try await Task.sleep(for: Self.tick)
            }
        }
    }

    /// Leaves the servers to the gateway's successor, whose first call a poll could interrupt.
    func stop() { isStopping.store(true, ordering: .relaxed) }

    /// Whether the gateway needs to know the servers that other gateways use.
    var needsPermission: Bool {
        state.withLock { $0.firstPermission == nil || $0.servers.values.contains { $0.needsPermission(now: .now) } }
    }

    func learn(serversInUse: [Name: ServerTolerance]) {
        for server in servers { learn(otherUse: serversInUse[server], of: server) }
        state.withLock { $0.firstPermission = $0.firstPermission ?? .now }
    }

    private func learn(otherUse: ServerTolerance?, of server: Name) {
        withServer(server) { $0.learn(otherUse: otherUse, now: .now) }
        pollIfDue(server)
    }

    /// Waits until the gateway has polled the servers that were free when it started.
    func awaitFirstLists() async throws {
        while true {
            if let start = state.withLock({ $0.firstPermission }) {
                return await awaitLists(for: start + Self.pollTimeout - .now)
            }
            try await Task.sleep(for: .milliseconds(10))
        }
    }

    /// Reads the lists of all idle servers again. `busy` are the servers at which other gateways have calls.
    func refresh(except busy: [Name]) async {
        for server in servers where !busy.contains(server) {
            withServer(server) { $0.requestLists(now: .now) }
            pollIfDue(server)
        }
        await awaitLists(for: Self.listPatience)
    }

    /// A failing server may have just started, but it must not delay every list.
    private func awaitLists(for patience: Duration) async {
        let start = ContinuousClock.now
        func isAwaited(_ server: ServerState) -> Bool {
            server.isListing && .now - start < (server.isFailing(now: .now) ? Self.tick : patience)
        }
        while !Task.isCancelled, !isStopping.load(ordering: .relaxed),
            state.withLock({ $0.servers.values.contains(where: isAwaited) })
        {
            try? await Task.sleep(for: .milliseconds(5))
        }
    }

    private func pollIfDue(_ server: Name) {
        guard !isStopping.load(ordering: .relaxed), let name = withServer(server, { $0.beginPoll(now: .now) }),
            let provider = configuration.providers[name]
        else { return }
        Task {
            let (before, wasLimited) = (models(of: provider), isLimitedToList(provider))
            let result = await poll(provider)
            withServer(server) { $0.endPoll(result, now: .now) }
            if isLimitedToList(provider) != wasLimited { changes.add(1, ordering: .relaxed) }
            if case .list(let list) = result, list.models != before {
                changes.add(1, ordering: .relaxed)
                if provider.isDiscovered {
                    printError("\(name) at \(provider.server) serves \(list.models.count) models")
                }
            }
            pollIfDue(server)
        }
    }

    private func poll(_ provider: Provider) async -> ServerState.PollResult {
        let fetching = Task { try await fetchList(of: provider) }
        let watching = Task {
            try await Task.sleep(for: Self.pollPatience)
            while !withServer(provider.serverID, \.isBusy) { try await Task.sleep(for: .milliseconds(20)) }
            fetching.cancel()
        }
        defer { watching.cancel() }
        do {
            let list = try await fetching.value
            state.withLock { _ = $0.reported.remove(provider.name) }
            return .list(list)
        } catch {
            guard !fetching.isCancelled else { return .abandoned }
            if state.withLock({ $0.reported.insert(provider.name).inserted }) {
                printError("\(provider.name) at \(provider.server): \(ProviderCall.failure(for: error).message)")
            }
            if let status = (error as? AttemptFailure)?.status, status == 429 || status >= 500 { return .failed }
            guard let error = error as? ConnectionError else { return .noList }
            return error.kind == .timedOut ? .silent : .unreachable
        }
    }

    private func fetchList(of provider: Provider) async throws -> ModelList {
        let deadline = ContinuousClock.now + Self.pollTimeout
        let response = try await pool.send(
            provider.request("GET", "/models"), to: provider.server, mayResend: true, until: deadline)
        let (status, body) = (response.head.status, try await response.body(until: deadline))
        guard status == 200, let list = (try? JSONValue(body)).flatMap(ModelList.init) else {
            throw AttemptFailure(.refused, "GET /models returned \(status) without a list of models", status: status)
        }
        return list
    }
}
