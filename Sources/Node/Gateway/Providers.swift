import CLISupport
import HyphaClient
import JSON
import ModelAPI
import Synchronization
import Transport

/// The load, the health and the discovered models of a gateway's providers.
final class Providers: Sendable {
    /// Identifies a running call: the connection to its node, and its number there.
    struct CallID: Hashable, Sendable {
        let link: Int, attempt: UInt64
    }

    private struct State {
        var callsByLink: [Int: Int] = [:]
        /// Cancels each call that has no first token yet.
        var unanswered: [CallID: @Sendable () -> Void] = [:]
        var failures = 0
        var restingUntil = ContinuousClock.now
        var isUnreachable = false
        /// The last list that the provider sent; nil before the first.
        var models: [Name]?
    }

    /// A provider that has failed this often in a row is tried last for `rest`.
    private static let patience = 3, rest = Duration.seconds(30)
    private static let probeInterval = Duration.seconds(2), probeTimeout = Duration.seconds(5)

    private let configuration: GatewayConfiguration
    private let pool: ConnectionPool
    private let states: Mutex<[Name: State]>
    /// Increases whenever `announcement` changes.
    private let changes = Atomic(0)

    init(_ configuration: GatewayConfiguration, _ pool: ConnectionPool) {
        (self.configuration, self.pool) = (configuration, pool)
        states = Mutex(configuration.providers.mapValues { _ in State() })
    }

    // MARK: - Load

    /// Takes one of a provider's slots. Returns false if all are taken.
    func begin(_ call: CallID, at provider: Provider, cancel: @escaping @Sendable () -> Void) -> Bool {
        states.withLock { states in
            guard states[provider.name]?.callsByLink.values.reduce(0, +) ?? 0 < provider.status.concurrency ?? .max
            else { return false }
            states[provider.name]?.callsByLink[call.link, default: 0] += 1
            states[provider.name]?.unanswered[call] = cancel
            return true
        }
    }

    func noteFirstToken(of call: CallID, at provider: Name) { states.withLock { $0[provider]?.unanswered[call] = nil } }

    /// Frees a slot. `succeeded` is nil if the call says nothing about the provider's health.
    func end(_ call: CallID, at provider: Name, succeeded: Bool?) {
        states.withLock { states in
            guard var state = states.removeValue(forKey: provider) else { return }
            state.unanswered[call] = nil
            state.callsByLink[call.link] = state.callsByLink[call.link].flatMap { $0 > 1 ? $0 - 1 : nil }
            if let succeeded {
                state.failures = succeeded ? 0 : state.failures + 1
                state.restingUntil = .now + (state.failures >= Self.patience ? Self.rest : .zero)
            }
            states[provider] = state
        }
    }

    /// The state of all providers, as the node on one connection needs it.
    func status(for link: Int) -> [Name: ProviderStatus] {
        states.withLock { states in
            configuration.providers.mapValues { provider in
                var status = provider.status
                guard let state = states[provider.name] else { return status }
                status.otherCalls = state.callsByLink.reduce(0) { $0 + ($1.key == link ? 0 : $1.value) }
                status.isFailing = state.isUnreachable || .now < state.restingUntil
                return status
            }
        }
    }

    // MARK: - Models

    var version: Int { changes.load(ordering: .relaxed) }

    /// The file's routes, and one for each discovered model. The models of a server that has stopped responding stay, so
    /// that calls for them fail instead of going to a wildcard route.
    func announcement(as name: String, listsWildcards: Bool) -> Announcement {
        var announcement = Announcement()
        (announcement.name, announcement.models, announcement.retry) = (
            Name(name), configuration.models, configuration.retry
        )
        var listed: [Name] = []
        let lists: [Name: [Name]] = states.withLock { $0.compactMapValues(\.models) }
        for (provider, models) in lists.sorted(by: { $0.key < $1.key }) {
            guard configuration.providers[provider]?.isDiscovered == true else {
                listed += models
                continue
            }
            for model in models where announcement.pooled.count < Announcement.maximumModels - 1 {
                // Ollama accepts a name without its default tag.
                for name in model.text.hasSuffix(":latest") ? [model, Name(String(model.text.dropLast(7)))] : [model]
                where configuration.models[name] == nil {
                    announcement.pooled[name, default: []].append(ModelRoute(provider: provider, model: model))
                }
            }
        }
        if listsWildcards { announcement.listed = Array(listed.prefix(Announcement.maximumModels)) }
        return announcement
    }

    /// Fetches the lists of the providers that wildcard routes lead to.
    func listWildcards() async {
        let names = (configuration.models[ModelRoute.wildcard] ?? []).filter { $0.model == ModelRoute.wildcard }.map(
            \.provider)
        await withTaskGroup { group in
            for provider in names.compactMap({ configuration.providers[$0] }) {
                group.addTask { try? await self.fetchModels(of: provider) }
            }
        }
    }

    private func fetchModels(of provider: Provider) async throws {
        let deadline = ContinuousClock.now + Self.probeTimeout
        let response = try await pool.send(
            provider.request("GET", "/models"), to: provider.server, mayResend: true, until: deadline)
        let list = try? JSONValue(await response.body(until: deadline))
        guard response.head.status == 200, let entries = list?["data"]?.elements ?? (list?["data"] == .null ? [] : nil)
        else {
            throw AttemptFailure(
                .refused, "GET /models returned \(response.head.status) without a list of models",
                status: response.head.status)
        }
        let names = entries.compactMap { $0["id"]?.string }.filter { (1...256).contains($0.utf8.count) && $0 != "*" }
        let models = Set(names).sorted().prefix(Announcement.maximumModels).map { Name($0) }
        guard states.withLock({ exchange(&$0[provider.name, default: State()].models, with: models) }) != models else {
            return
        }
        changes.add(1, ordering: .relaxed)
        if provider.isDiscovered { printError("\(provider.name) at \(provider.server) serves \(models.count) models") }
    }

    /// Fetches a provider's models. If it is silent, its calls that have no first token end, so that they can move on.
    func probe(_ provider: Provider) async {
        var failure: (any Error)?
        do { try await fetchModels(of: provider) } catch { failure = error }
        let isSilent = (failure as? ConnectionError)?.kind == .timedOut
        let (wasUnreachable, stuck) = states.withLock { states in
            let was = exchange(&states[provider.name, default: State()].isUnreachable, with: failure != nil)
            if was, failure == nil { states[provider.name]?.restingUntil = .now }
            return (was, was && isSilent ? Array(states[provider.name, default: State()].unanswered.values) : [])
        }
        for cancel in stuck { cancel() }
        if let failure, !wasUnreachable {
            printError("\(provider.name) at \(provider.server): \(ProviderCall.failure(for: failure).message)")
        }
    }

    func watch(_ provider: Provider) async throws {
        while true {
            try await Task.sleep(for: Self.probeInterval)
            await probe(provider)
        }
    }
}
