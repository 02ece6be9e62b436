import CLISupport
import CRDT
import HyphaClient
import JSON
import ModelAPI
import Transport

/// The file of `hypha llm`: the providers, and the routes for each model name (docs/reference/models.md).
package struct GatewayConfiguration: JSONRecord {
    /// A tenant that may use the providers.
    struct Tenant: JSONRecord {
        /// The environment variable with a token of that tenant; nil to use the operator's token.
        var tokenVariable: String?
        var token: String?
        /// The ids of the files, conversations and other objects at the providers that the tenant may use.
        var objects: [String] = []

        static let fields: [JSONField<Self>] = [
            .ifSet("token_env", \.tokenVariable, .shortText), .field("objects", \.objects, .list(of: .shortText)),
        ]
    }

    private var declaredProviders: [(key: Name, value: Provider)] = []
    private var declaredModels: [(key: Name, value: Either<String, [String]>)]?
    var retry = Announcement.Retry()
    /// How long a provider may take to begin its response, and between two pieces of it. The vendors' SDKs wait as long.
    var timeoutMs = 600_000
    var tenants: [Name: Tenant] = [:]

    private(set) var providers: [Name: Provider] = [:]
    /// The routes for each name, the preferred one first.
    private(set) var models: [Name: [ModelRoute]] = [:]
    /// Whether the file has no routes, so that each provider serves only the models that it lists.
    var followsLists: Bool { declaredModels == nil }

    package static let fields: [JSONField<Self>] = [
        .field("providers", \.declaredProviders, .entries(of: .record, atMost: 64, keyBytes: 1...64)),
        .field(
            "models", \.declaredModels,
            .optional(
                .entries(of: .either(.shortText, .list(of: .shortText, count: 1...64)), atMost: 500, keyBytes: 1...256))
        ),
        .field("retry", \.retry, .record), .field("timeout_ms", \.timeoutMs, .integer(100...3_600_000)),
        .field("tenants", \.tenants, .map(of: .record, atMost: 255)),
    ]

    package static let example = """
        {"providers": {"openai": {"url": "https://api.openai.com/v1", "key_env": "OPENAI_API_KEY"}}}
        """

    /// The file for a gateway that has none: the model servers on this machine, at their default ports.
    package static let localServers = """
        {"providers": {"ollama": {"kind": "ollama"}, "llama.cpp": {"kind": "llama.cpp"}, "vllm": {"kind": "vllm"}}}
        """

    package init() {}

    /// Reads the file. `variable` returns the value of an environment variable.
    package init(_ text: String, variable: (String) -> String?) throws(Problem) {
        try self.init(file: Array(text.utf8))
        func secret(_ name: String, for field: String) throws(Problem) -> String {
            guard let value = variable(name), !value.isEmpty, value.utf8.allSatisfy({ $0 > 32 }) else {
                throw Problem("\(field): the variable \(name) is not set, or contains white space")
            }
            return value
        }
        let objects = tenants.mapValues { Set($0.objects) }
        for (name, var provider) in declaredProviders {
            (provider.name, provider.tenantObjects) = (name, objects)
            if let key = provider.keyVariable { provider.key = try secret(key, for: "providers.\(name).key_env") }
            provider.secrets = provider.findSecrets()
            providers[name] = provider
        }
        for (name, tenant) in tenants {
            if let token = tenant.tokenVariable {
                tenants[name]?.token = try secret(token, for: "tenants.\(name).token_env")
            }
        }
    }

    package mutating func validate() throws(NodeError) {
        guard !declaredProviders.isEmpty else {
            throw .invalid(field: "providers", "required, for example \(Self.example)")
        }
        if let name = declaredProviders.first(where: { $0.key.text.contains("/") })?.key {
            throw .invalid(field: "providers.\(name)", "a provider's name must not contain a slash")
        }
        guard let declaredModels else {
            let routes = declaredProviders.filter { !$0.value.isDiscovered }.map {
                ModelRoute(provider: $0.key, model: ModelRoute.wildcard)
            }
            return models[ModelRoute.wildcard] = routes.isEmpty ? nil : routes
        }
        for (name, choices) in declaredModels {
            models[name] = try choices.all.map { (text) throws(NodeError) in
                let parts = text.split(separator: "/", maxSplits: 1).map { Name(String($0)) }
                guard parts.count == 2, declaredProviders.contains(where: { $0.key == parts[0] }) else {
                    throw .invalid(
                        field: "models.\(name)", "\(text): expected PROVIDER/MODEL with one of the providers above")
                }
                return ModelRoute(provider: parts[0], model: parts[1])
            }
        }
    }
}

/// A server that runs models.
struct Provider: JSONRecord {
    enum Kind: String, CaseIterable, Sendable {
        case openai, anthropic, ollama, vllm
        case llamaCpp = "llama.cpp"

        var defaultURL: String? {
            switch self {
            case .openai: nil
            case .anthropic: "https://api.anthropic.com/v1"
            case .ollama: "http://127.0.0.1:11434/v1"
            case .llamaCpp: "http://127.0.0.1:8080/v1"
            case .vllm: "http://127.0.0.1:8000/v1"
            }
        }
    }

    enum Dialect: String, CaseIterable, Sendable { case chat, responses, messages }

    /// The field of a Chat Completions request that limits its length.
    enum LengthField: String, CaseIterable, Sendable {
        case maxTokens = "max_tokens"
        case maxCompletionTokens = "max_completion_tokens"
    }

    private var kind = Kind.openai
    private var url: String?
    private var declaredDialects: [Dialect]?, declaredLengthField: LengthField?, discovers: Bool?
    private var keyHeader: String?
    private var headers: [Name: String] = [:]
    fileprivate(set) var keyVariable: String?
    var status = ProviderStatus()
    /// The most that a model is assumed to write if the provider states no limit for it.
    private(set) var maxOutputTokens = 128_000
    /// The context size of a model for which the provider states none.
    private(set) var contextTokens = 1_050_000
    /// The limit on the calls of hosted tools for a request under a budget that has none of its own.
    private(set) var hostedToolCalls = 5
    /// The most that the result of one hosted search is assumed to have.
    private(set) var hostedToolTokens = 20_000
    /// Prefixes of the types of hosted tools that a translation may leave out.
    private(set) var optionalTools: [String] = []

    fileprivate(set) var name: Name = "", key = ""
    /// The `objects` of each tenant that the gateway serves.
    fileprivate(set) var tenantObjects: [Name: Set<String>] = [:]
    /// The credentials, in each form in which the provider may repeat them.
    fileprivate var secrets: [String] = []
    /// The declared dialects, or else those that are tried.
    private var dialects: [Dialect] = []
    private(set) var server = NodeURL.local
    /// The value for `Announcement.servers`.
    private(set) var serverID: Name = ""
    /// The parts of the URL before and after an endpoint's path, such as `/v1` and `?api-version=1`.
    private var path = "", query = ""

    static let fields: [JSONField<Self>] = [
        .field("kind", \.kind, .choice), .ifSet("url", \.url, .text), .ifSet("key_env", \.keyVariable, .shortText),
        .ifSet("key_header", \.keyHeader, .shortText), .field("headers", \.headers, .map(of: .shortText, atMost: 32)),
        .ifSet("dialects", \.declaredDialects, .list(of: .choice, count: 1...3)),
        .ifSet("discover", \.discovers, .bool),
        .ifSet("concurrency", \.status.concurrency, .integer(1...100_000)),
        .field("priority", \.status.priority, .integer(-1_000...1_000)),
        .field("max_output_tokens", \.maxOutputTokens, .integer(16...10_000_000)),
        .field("context_tokens", \.contextTokens, .integer(16...100_000_000)),
        .field("hosted_tool_calls", \.hostedToolCalls, .integer(1...HostedToolUse.mostCalls)),
        .field("hosted_tool_tokens", \.hostedToolTokens, .integer(0...100_000_000)),
        .field("optional_tools", \.optionalTools, .list(of: .text(bytes: 1...64), count: 0...32)),
        .ifSet("length_field", \.declaredLengthField, .choice),
    ]

    mutating func validate() throws(NodeError) {
        guard let url = url ?? kind.defaultURL else {
            throw .invalid(field: "url", "required, for example https://api.openai.com/v1")
        }
        let mark = url.firstIndex(of: "?") ?? url.endIndex
        guard url.hasPrefix("http"), url.utf8.allSatisfy({ $0 > 32 }), let parts = NodeURL.split(String(url[..<mark]))
        else {
            throw .invalid(field: "url", "\(url): expected http:// or https:// and a host")
        }
        (server, path, query) = (
            parts.node, parts.path.hasSuffix("/") ? String(parts.path.dropLast()) : parts.path, String(url[mark...])
        )
        serverID = Self.identify(server.target, from: ProcessEnvironment.current.hostName)
        let isLocal = isLocalKind || NameConstraints([server.target.host]).permits(server.target.host)
        dialects = declaredDialects ?? (isAnthropic ? [.messages] : isLocal ? Dialect.allCases : [.chat, .responses])
        if keyHeader != nil, keyVariable == nil { throw .invalid(field: "key_header", "needs key_env") }
        for (name, value) in headers.map({ ($0.key.text, $0.value) }) + (keyHeader.map { [($0, "")] } ?? []) {
            let isReserved = [
                "host", "content-length", "content-type", "transfer-encoding", "connection", "accept-encoding",
            ].contains(name.lowercased())
            guard !isReserved, !name.isEmpty, name.utf8.allSatisfy({ $0 > 32 && $0 < 127 && $0 != 58 }),
                value.utf8.allSatisfy({ $0 >= 32 })
            else {
                throw .invalid(field: "headers", "\(name.shown) is a header that cannot be configured")
            }
        }
    }

    /// A server on loopback is identified by the name of the gateway's machine, because each machine has its own.
    static func identify(_ address: HostPort, from machine: String) -> Name {
        let isOwn = ["localhost", "127.0.0.1", "::1", "0.0.0.0"].contains(address.host.lowercased())
        let text = Array("\(isOwn ? machine : address.host):\(address.port)".lowercased().utf8)
        var digits: [UInt8] = []
        digits.append(hex: SipHash.hash(text.span.bytes, key: 0), digits: 16)
        return Name(bytes: digits)
    }

    /// Whether the gateway announces the models that this provider lists, and watches its health.
    var isDiscovered: Bool { discovers ?? isLocalKind }

    var servesTenants: Bool { !tenantObjects.isEmpty }

    var isLocalKind: Bool { kind != .openai && kind != .anthropic }

    func speaks(_ dialect: Dialect) -> Bool { dialects.contains(dialect) }

    /// Whether the provider may turn out to have only Chat Completions, as older servers do.
    var mayBeChatOnly: Bool { declaredDialects == nil && !isAnthropic }

    /// The other endpoints of llama.cpp ignore a schema for the output.
    var appliesSchemasOnlyInChat: Bool { kind == .llamaCpp && declaredDialects == nil }

    var isAnthropic: Bool { kind == .anthropic }

    /// OpenAI's reasoning models refuse `max_tokens`, and some other servers ignore its successor.
    var lengthField: LengthField {
        let isOpenAI = [".openai.com", ".azure.com"].contains(where: server.target.host.hasSuffix)
        return declaredLengthField ?? (isOpenAI ? .maxCompletionTokens : .maxTokens)
    }

    /// Whether `max_completion_tokens` alone might be ignored, as it is by Ollama.
    var needsMaxTokens: Bool { (declaredLengthField ?? (isLocalKind ? .maxTokens : nil)) == .maxTokens }

    /// The head of a request to this provider. `features` are the client's headers, which the file's own override.
    func request(
        _ method: String, _ endpoint: String, parameters: [String] = [], features: [Name: String] = [:],
        contentType: String = "", bodyBytes: Int = 0
    ) -> [UInt8] {
        var lines = features
        if isAnthropic || endpoint.hasPrefix("/messages") {
            lines["anthropic-version"] = lines["anthropic-version"] ?? "2023-06-01"
        }
        for (name, value) in headers { lines[Name(name.text.lowercased())] = value }
        if !key.isEmpty {
            let header = keyHeader?.lowercased() ?? (isAnthropic ? "x-api-key" : "authorization")
            lines[Name(header)] = header == "authorization" ? "Bearer \(key)" : key
        }
        if method == "POST" { (lines["content-type"], lines["content-length"]) = (contentType, "\(bodyBytes)") }
        let query = parameters.reduce(query) { $0 + ($0.isEmpty ? "?" : "&") + $1 }
        return httpHead("\(method) \(path)\(endpoint)\(query)", to: server, lines)
    }

    fileprivate func findSecrets() -> [String] {
        let parameters = query.dropFirst().split(separator: "&").map { $0.split(separator: "=", maxSplits: 1) }
        let settings =
            headers.map { ($0.key.text, $0.value) }
            + parameters.filter { $0.count == 2 }.map { (String($0[0]), String($0[1])) }
        // A long value of letters and digits may be a credential under any name.
        let credentials = settings.filter { name, value in
            ["key", "token", "secret", "auth", "sig", "pass", "cookie"].contains(where: name.lowercased().contains)
                || value.utf8.split { !$0.isInWord }.contains { $0.count >= 16 }
        }
        // A header's value may begin with a scheme such as `Bearer`.
        return ([key] + credentials.map(\.1)).compactMap { $0.split(separator: " ").last }.flatMap { secret in
            let decoded = String(percentEncoded: secret.utf8, isInQuery: false) ?? String(secret)
            let encoded = decoded.percentEncoded
            let lowered = ["%2F", "%2B", "%3D"].reduce(encoded) { $0.replacing($1, with: $1.lowercased()) }
            return Set([String(secret), decoded, encoded, lowered, encoded.replacing("%2F", with: "/")]).sorted()
        }
    }

    /// A shorter credential, such as the placeholder `x`, is recognized only as a word.
    private static let shortestSecretBytes = 6

    func revealsSecret(_ text: String) -> Bool {
        secrets.contains {
            $0.utf8.count >= Self.shortestSecretBytes && $0.utf8.count <= text.utf8.count && text.contains($0)
        }
    }

    /// A provider's error without the gateway's credentials, which some providers repeat, and without other secrets.
    func redacting(_ bytes: [UInt8]) -> [UInt8] {
        // JSON has several ways to write a character, and encoding it again leaves one.
        let plain = (try? JSONValue(bytes))?.encoded() ?? bytes
        // Whole forms go first, because removing a part would hide the rest of another form.
        let rest = secrets.reduce(plain) { Self.removing($1, from: $0) }
        let redacted = secrets.reduce(rest) { Self.removingParts(of: $1, from: $0) }
        let text = redacted == plain ? bytes : redacted
        guard let json = try? JSONValue(text) else {
            return Array(SecretScrubber.clean(String(decoding: text, as: UTF8.self)).utf8)
        }
        let cleaned = SecretScrubber.clean(json)
        return cleaned == json ? text : cleaned.encoded()
    }

    private static func removing(_ secret: String, from text: [UInt8]) -> [UInt8] {
        guard secret.utf8.count >= shortestSecretBytes else { return text }
        let quoted = String("\(JSONValue.string(secret))".dropFirst().dropLast())
        return Set([secret, quoted, secret.replacing("/", with: "\\/")]).reduce(text) {
            $0.replacing($1.utf8, with: SecretScrubber.mark.utf8)
        }
    }

    /// Removes the words that show a secret or a part of it, such as `abcd***wxyz`.
    private static func removingParts(of secret: String, from text: [UInt8]) -> [UInt8] {
        let (mark, bytes) = (SecretScrubber.mark.utf8, Array(secret.utf8))
        var (result, copied) = ([UInt8](), 0)
        for word in text.split(whereSeparator: { !$0.isInIdentifier }) {
            let isEnd = bytes.starts(with: word) || bytes.suffix(word.count) == word
            let isPart = word.count >= 4 && isEnd || word.count >= 8 && word.count < bytes.count && bytes.contains(word)
            guard isPart || word.elementsEqual(bytes) else { continue }
            result += text[copied..<word.startIndex] + mark
            copied = word.endIndex
        }
        return result + text[copied...]
    }
}

/// The head of an HTTP/1.1 request. Line breaks are dropped from all parts, so that no value can inject a header.
func httpHead(_ methodAndTarget: String, to server: NodeURL, _ headers: [Name: String]) -> [UInt8] {
    let standardPort = server.isSecure ? ":443" : ":80"
    let host =
        "\(server.target)".hasSuffix(standardPort)
        ? String("\(server.target)".dropLast(standardPort.count)) : "\(server.target)"
    let lines = ["\(methodAndTarget) HTTP/1.1", "host: \(host)"] + headers.map { "\($0): \($1)" }.sorted() + [""]
    return lines.flatMap { $0.utf8.filter { $0 != 13 && $0 != 10 } + [13, 10] }
}
