import JSON

/// What `hypha llm` reads from its file: who has models, and which of them stand behind which name.
struct GatewayConfiguration: Equatable, Sendable {
    struct Provider: Equatable, Sendable {
        enum Kind: String, Sendable { case openai, anthropic }

        let name: String
        var kind = Kind.openai
        /// Where it answers, and what stands before the paths of its API: `/v1`.
        let node: NodeURL
        let path: String
        /// The variable that holds its key.
        var keyVariable = ""
        var key = ""
    }

    /// One model at one provider.
    struct Route: Equatable, Sendable {
        let provider: String
        let model: String
    }

    var providers: [String: Provider] = [:]
    /// What stands behind a name, the first choice first. `*` stands for all other names.
    var models: [String: [Route]] = [:]
    /// How often one provider is asked, and the pauses between in milliseconds.
    var attempts = 3
    var delaysMs = [500, 2_000]
    /// How long a provider may take to begin its answer, and between two pieces of it, in milliseconds.
    var timeoutMs = 120_000

    static let example = """
        {"providers": {"openai": {"url": "https://api.openai.com/v1", "key_env": "OPENAI_API_KEY"}},
         "models": {"*": ["openai/*"]}}
        """

    /// Reads the file. `variable` gives the value of a variable of the process.
    init(_ text: String, variable: (String) -> String?) throws(Problem) {
        let value: JSONValue
        do throws(JSONValue.Malformed) { value = try JSONValue(Array(text.utf8)) } catch { throw Problem("\(error)") }
        guard case .object(let list)? = value["providers"], !list.isEmpty else {
            throw Problem("providers: required, for example \(Self.example)")
        }
        for (name, about) in list { providers[name] = try Self.provider(name, about, variable) }
        if case .object(let names)? = value["models"] {
            for (name, choices) in names {
                var routes: [Route] = []
                for text in choices.string.map({ [$0] }) ?? (choices.elements ?? []).compactMap(\.string) {
                    let parts = text.split(separator: "/", maxSplits: 1).map { String($0) }
                    guard parts.count == 2, providers[parts[0]] != nil else {
                        throw Problem(
                            "models.\(name): \(text): expected PROVIDER/MODEL with one of the providers above")
                    }
                    routes.append(Route(provider: parts[0], model: parts[1]))
                }
                models[name] = routes
            }
        } else {
            models["*"] = list.prefix(1).map { Route(provider: $0.key, model: "*") }
        }
        if let count = value["retry"]?["attempts"]?.double { attempts = count.whole(in: 1...10) }
        if let delays = value["retry"]?["delays_ms"]?.elements {
            delaysMs = delays.compactMap { $0.double?.whole(in: 0...60_000) }
        }
        if let ms = value["timeout_ms"]?.double { timeoutMs = ms.whole(in: 100...3_600_000) }
    }

    private static func provider(
        _ name: String, _ about: JSONValue, _ variable: (String) -> String?
    ) throws(Problem) -> Provider {
        let place = "providers.\(name)"
        guard let url = about["url"]?.string ?? (about["kind"] == "anthropic" ? "https://api.anthropic.com/v1" : nil)
        else { throw Problem("\(place).url: required, for example http://127.0.0.1:11434/v1") }
        let scheme = url.hasPrefix("https://") ? 8 : 7
        let slash = url.dropFirst(scheme).firstIndex(of: "/") ?? url.endIndex
        guard let node = try? NodeURL.read(String(url[..<slash])), url.hasPrefix("http") else {
            throw Problem("\(place).url: \(url): expected http:// or https:// and a host")
        }
        var path = String(url[slash...])
        if path.hasSuffix("/") { path.removeLast() }
        var provider = Provider(name: name, node: node, path: path)
        if let kind = about["kind"]?.string {
            guard let known = Provider.Kind(rawValue: kind) else {
                throw Problem("\(place).kind: \(kind): expected openai or anthropic")
            }
            provider.kind = known
        }
        if let wanted = about["key_env"]?.string {
            guard let key = variable(wanted), !key.isEmpty else {
                throw Problem("\(place).key_env: the variable \(wanted) is not set; set it to the key of \(name)")
            }
            (provider.keyVariable, provider.key) = (wanted, key)
        }
        return provider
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
        let delays = configuration.delaysMs
        return delays.isEmpty ? 0 : delays[min(attempt, delays.count) - 1]
    }
}

extension Double {
    /// The whole number below it, or the end of the range that is nearest: what others send may be anything.
    func whole(in range: ClosedRange<Int>) -> Int {
        Int(Swift.min(Swift.max(self, Double(range.lowerBound)), Double(range.upperBound)))
    }
}
