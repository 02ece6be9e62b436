import CLISupport
import HyphaClient
import JSON
import Synchronization

/// The gateway as an agent at one node. It does the tasks of agents that are a model and a prompt, and computes
/// embeddings for semantic search.
///
/// It calls models through the node like any client, so budgets, limits and the pool apply.
final class GatewayWorker: Sendable {
    private static let concurrency = 64
    /// In Base64, more than this exceeds the 32 MiB of a model call.
    private static let maximumImageBytes = 24 << 20
    /// Texts on unrelated subjects, from which a model's baseline similarity is measured.
    private static let unrelatedTexts = [
        "Interest rates rise in spring", "Boil the spaghetti in salted water", "The compiler reports an error",
        "She plays the violin", "Two goals in the last minute", "The patient has a fever", "A tent in the mountains",
        "Sign the contract by Friday",
    ]

    private let gateway: ModelGateway
    private let node: NodeURL
    private let credentials: ModelGateway.Credentials
    private let url: String
    private let baseline = Mutex<Double?>(nil)

    init(_ gateway: ModelGateway, at node: NodeURL, _ credentials: ModelGateway.Credentials, url: String) {
        (self.gateway, self.node, self.credentials, self.url) = (gateway, node, credentials, url)
    }

    func run() async throws {
        try await gateway.providers.awaitFirstLists()
        var (backoff, name) = (Backoff(), gateway.name)
        while true {
            // A tenant's token may name a different agent than the cluster's token.
            if let known = try? await credentials.client([node]).request(.get, "/api/access/me") {
                if credentials.tenant != nil, let agent = known["agent_id"]?.string { name = agent }
                // `NodeLink` reports why the node cannot be reached.
                try? await work(as: name)
            }
            try await backoff.wait()
        }
    }

    private func work(as name: String) async throws {
        let manifest: JSONValue = [
            "capabilities": ["llm"], "description": "A model gateway", "metadata": ["url": .string(url)],
        ]
        let local = credentials.client([node], agent: name)
        var cluster = credentials.client([node] + gateway.nodes.all.filter { $0 != node }, agent: name)
        (cluster.retryTimeout, cluster.onError) = (.seconds(60), { printError(describe($0)) })
        let models = cluster
        let worker = Worker(client: cluster, concurrency: Self.concurrency) { [self] in
            try await perform($0, as: name, models)
        }
        let draining = Task {
            while gateway.isServing { try await Task.sleep(for: .milliseconds(250)) }
            await worker.setConcurrency(0)
        }
        defer { draining.cancel() }
        while true {
            do {
                try await worker.run(connectingWith: local) {
                    try await local.register(name, merging: manifest)
                } onMessage: { [self] message in
                    message["type"] == "embed" ? await embed(message, local) : nil
                }
            } catch is RetiredError {
                printError(
                    "the gateway's agent \(name) was retired, and registers again; stop the gateway to remove it")
            }
        }
    }

    /// Calls a model. `key` is the part of the API key that names the agent and the task.
    private func call(_ path: Client.Path, _ body: JSONValue, key: String?, _ client: Client) async throws
        -> Client.Response
    {
        var client =
            key.map { client.withToken((credentials.token.isEmpty ? "" : credentials.token + "+") + $0) } ?? client
        client.requestTimeout = .milliseconds(gateway.configuration.timeoutMs)
        let request = Client.Request(.post, path, body: body)
        return try await client.withFailover(isIdempotent: false) { [client] in try await client.send(request, to: $0) }
    }

    /// The input of a task with the bytes of its files. A file of unknown type, such as Python's `bytes`, is recognized by
    /// its content.
    private static func loadParts(of task: AssignedTask) async throws -> [TaskPart] {
        var parts = [TaskPart](inputOf: task.json).withNestedFiles
        do {
            parts = try await task.client.embedFiles(in: parts, maximumBytes: maximumImageBytes)
        } catch let error as TransferError {
            throw TaskFailure("\(error)", isRetryable: false)
        }
        for (index, part) in parts.enumerated() where [nil, BlobReference.defaultMediaType].contains(part.mediaType) {
            let start = part.base64.flatMap { [UInt8](base64: String($0.prefix(32))) }
            parts[index].mediaType = MediaType.of(content: start ?? []) ?? part.mediaType
        }
        return parts
    }

    private func perform(_ task: AssignedTask, as name: String, _ client: Client) async throws -> JSONValue {
        guard let prompt = task.json["prompt"] else {
            throw TaskFailure(
                "\(name) is a model gateway; give the task to an agent that has a model", isRetryable: false)
        }
        let parts = try await Self.loadParts(of: task)
        let messages = try PromptMessages.make(system: prompt["system_prompt"]?.string ?? "", input: parts)
        let body = JSONValue.members([
            "model": prompt["model"], "messages": .array(messages), "temperature": prompt["temperature"],
            "max_tokens": prompt["max_tokens"],
        ])
        let response = try await call(
            "/v1/chat/completions", body, key: task.modelKey(of: name), client)
        let json = try? response.json()
        if response.status == 200, let text = json?["choices"]?.elements?.first?["message"]?["content"] { return text }
        throw TaskFailure(
            json?["error"]?["message"]?.plain ?? "HTTP \(response.status)",
            isRetryable: response.status == 429 || response.status >= 500)
    }

    // MARK: - Embeddings

    /// Responds to a node's request for vectors, with the model that is called `embeddings`.
    private func embed(_ message: JSONValue, _ client: Client) async -> JSONValue {
        async let baseline = baseline(client)
        let vectors = await embeddings(of: message["texts"] ?? [], client)
        return .members([
            "type": "embedded", "id": message["id"] ?? .null, "vectors": .unlessEmpty(vectors),
            "unrelated": JSONValue(await baseline),
        ])
    }

    private func embeddings(of texts: JSONValue, _ client: Client) async -> [JSONValue] {
        let body: JSONValue = ["model": "embeddings", "input": texts, "encoding_format": "float"]
        let response = try? await call("/v1/embeddings", body, key: nil, client).json()
        return response?["data"]?.elements?.map { $0["embedding"] ?? [] } ?? []
    }

    /// The cosine below which three quarters of the pairs of unrelated texts lie. Models differ in this, so scores are
    /// measured from it.
    private func baseline(_ client: Client) async -> Double {
        if let known = baseline.withLock({ $0 }) { return known }
        let vectors = await embeddings(of: .texts(Self.unrelatedTexts), client).map {
            ($0.elements ?? []).compactMap(\.double)
        }
        guard vectors.count == Self.unrelatedTexts.count else { return 0 }
        func product(_ a: [Double], _ b: [Double]) -> Double { zip(a, b).reduce(0) { $0 + $1.0 * $1.1 } }
        var cosines: [Double] = []
        for (at, one) in vectors.enumerated() {
            for other in vectors[..<at] {
                cosines.append(product(one, other) / (product(one, one) * product(other, other)).squareRoot())
            }
        }
        let quartile = cosines.sorted()[cosines.count * 3 / 4]
        let result = quartile.isFinite ? min(max(quartile, -1), 1) : 0
        baseline.withLock { $0 = result }
        return result
    }
}
