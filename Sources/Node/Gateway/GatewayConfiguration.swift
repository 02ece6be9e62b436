import HyphaClient
import CLISupport
import JSON

/// The file of `hypha llm`: the providers, and which of their models stand behind which name.
package struct GatewayConfiguration: JSONRecord {
    struct Provider: JSONRecord {
        enum Kind: String, CaseIterable, Sendable { case openai, anthropic }

        var kind = Kind.openai
        private var url: String?
        /// The environment variable that holds the key.
        var keyVariable = ""

        /// These follow from the fields.
        var name = ""
        var node = NodeURL.local
        /// The prefix of the API's paths, such as `/v1`.
        var path = ""
        var key = ""

        static let fields: [JSONField<Self>] = [
            .field("url", \.url, .optional(.text)),
            .field("kind", \.kind, .choice),
            .field("key_env", \.keyVariable, .shortText),
        ]

        mutating func validate() throws(NodeError) {
            guard let url = url ?? (kind == .anthropic ? "https://api.anthropic.com/v1" : nil) else {
                throw .invalid(field: "url", "required, for example http://127.0.0.1:11434/v1")
            }
            guard let parts = NodeURL.split(url), url.hasPrefix("http") else {
                throw .invalid(field: "url", "\(url): expected http:// or https:// and a host")
            }
            (node, path) = parts
            if path.hasSuffix("/") { path.removeLast() }
        }
    }

    /// One model at one provider.
    struct Route: Equatable, Sendable {
        let provider: String
        let model: String
    }

    struct Retry: JSONRecord {
        /// How often one provider is asked, and the pauses in between.
        var attempts = 3
        var delaysMs = [500, 2_000]

        static let fields: [JSONField<Self>] = [
            .field("attempts", \.attempts, .integer(1...10)),
            .field("delays_ms", \.delaysMs, .list(of: .integer(0...60_000))),
        ]
    }

    private var declaredProviders: [(key: Name, value: Provider)] = []
    private var declaredModels: [(key: Name, value: Either<String, [String]>)]?
    var retry = Retry()
    /// How long a provider may take to begin its response, and between two pieces of it.
    var timeoutMs = 120_000

    private(set) var providers: [String: Provider] = [:]
    /// The routes for each name, the first choice first. `*` stands for all other names.
    private(set) var models: [String: [Route]] = [:]

    package static let fields: [JSONField<Self>] = [
        .field("providers", \.declaredProviders, .entries(of: .record)),
        .field("models", \.declaredModels, .optional(.entries(of: .either(.text, .list(of: .text))))),
        .field("retry", \.retry, .record),
        .field("timeout_ms", \.timeoutMs, .integer(100...3_600_000)),
    ]

    package static let example = """
        {"providers": {"openai": {"url": "https://api.openai.com/v1", "key_env": "OPENAI_API_KEY"}},
         "models": {"*": ["openai/*"]}}
        """

    package init() {}

    /// Reads the file. `variable` returns the value of an environment variable.
    package init(_ text: String, variable: (String) -> String?) throws(Problem) {
        try self.init(file: Array(text.utf8))
        for (name, var provider) in declaredProviders {
            provider.name = name.text
            if !provider.keyVariable.isEmpty {
                guard let key = variable(provider.keyVariable), !key.isEmpty else {
                    throw Problem(
                        "providers.\(name).key_env: the variable \(provider.keyVariable) is not set; set it to the key of \(name)"
                    )
                }
                provider.key = key
            }
            providers[name.text] = provider
        }
    }

    package mutating func validate() throws(NodeError) {
        guard let first = declaredProviders.first else {
            throw .invalid(field: "providers", "required, for example \(Self.example)")
        }
        guard let declaredModels else { return models["*"] = [Route(provider: first.key.text, model: "*")] }
        for (name, choices) in declaredModels {
            let texts =
                switch choices {
                case .first(let text): [text]
                case .second(let texts): texts
                }
            models[name.text] = try texts.map { (text) throws(NodeError) in
                let parts = text.split(separator: "/", maxSplits: 1).map { String($0) }
                guard parts.count == 2, declaredProviders.contains(where: { $0.key == Name(parts[0]) }) else {
                    throw .invalid(
                        field: "models.\(name)", "\(text): expected PROVIDER/MODEL with one of the providers above")
                }
                return Route(provider: parts[0], model: parts[1])
            }
        }
    }

    /// What stands behind a name; empty if nothing does.
    func routes(_ model: String) -> [Route] {
        // `PROVIDER/MODEL` names one directly.
        let parts = model.split(separator: "/", maxSplits: 1).map { String($0) }
        if models[model] == nil, parts.count == 2, providers[parts[0]] != nil {
            return [Route(provider: parts[0], model: parts[1])]
        }
        return (models[model] ?? models["*"] ?? []).map {
            Route(provider: $0.provider, model: $0.model == "*" ? model : $0.model)
        }
    }
}

/// Which provider is asked next: those that have failed several times in a row rest for a while.
struct ModelRouter: Sendable {
    private static let patience = 3
    private static let restMs: UInt64 = 30_000

    let configuration: GatewayConfiguration
    private var failures: [String: Int] = [:]
    private var restingUntil: [String: UInt64] = [:]

    init(_ configuration: GatewayConfiguration) { self.configuration = configuration }

    /// What to try for a model, in order: those that rest come last, as they may be all there is.
    func routes(_ model: String, nowMs: UInt64) -> [GatewayConfiguration.Route] {
        let all = configuration.routes(model)
        func rests(_ route: GatewayConfiguration.Route) -> Bool { restingUntil[route.provider] ?? 0 > nowMs }
        return all.filter { !rests($0) } + all.filter(rests)
    }

    mutating func note(_ provider: String, succeeded: Bool, nowMs: UInt64) {
        guard !succeeded else {
            (failures[provider], restingUntil[provider]) = (nil, nil)
            return
        }
        failures[provider, default: 0] += 1
        if failures[provider] ?? 0 >= Self.patience { restingUntil[provider] = nowMs + Self.restMs }
    }

    /// The pause before another attempt, in milliseconds.
    func delayMs(after attempt: Int, asked: Int?) -> Int {
        if let asked { return min(asked, 60_000) }
        let delays = configuration.retry.delaysMs
        return delays.isEmpty ? 0 : delays[min(attempt, delays.count) - 1]
    }
}
