import HyphaClient
import CLISupport
import JSON
import Synchronization
import Transport

/// The gateway's side to the cluster: nodes send clients to it, give it the tasks of agents that are a model and a prompt, and ask it
/// what texts mean.
final class GatewayWorker: Sendable {
    private let name: String
    private let url: String
    private let nodes: [NodeURL]
    private let gateway: ModelGateway
    private let alikeness = Mutex<Double?>(nil)
    /// How many tasks it does at a time.
    private static let room = 64

    init(_ name: String, at url: String, _ nodes: [NodeURL], _ gateway: ModelGateway) {
        (self.name, self.url, self.nodes, self.gateway) = (name, url, nodes, gateway)
    }

    /// Serves every node of the cluster, also those that come later: a node asks the gateway that is connected to it.
    func start() {
        Task {
            let cluster = Client.forUser(nodes)
            var served: Set<NodeURL> = []
            while true {
                let members = (try? await cluster.request(.get, "/api/cluster"))?["members"]?.elements ?? []
                for node in nodes + members.compactMap({ NodeURL($0["url"]?.string ?? "") })
                where served.insert(node).inserted {
                    Task { try await work(at: node, reportingTo: cluster) }
                }
                try await Task.sleep(for: .seconds(10))
            }
        }
    }

    /// Stays connected to one node. Results go to any node of `cluster`.
    private func work(at node: NodeURL, reportingTo cluster: Client) async throws {
        let manifest: JSONValue = [
            "status": "active", "capabilities": ["llm"], "description": "asks models",
            "metadata": ["url": .string(url)],
        ]
        var cluster = cluster
        cluster.agent = name
        cluster.onError = { printError(describe($0)) }
        let worker = Worker(client: cluster, concurrency: Self.room) { [self] task in
            try await onNewThread { self.perform(task.json) }.get()
        }
        let lastError = LastError()
        var local = Client.forUser([node], agent: name, retryTimeout: .zero)
        local.onError = { lastError.log($0) }
        var backoff = Backoff()
        while true {
            do {
                try await worker.run(connectingWith: local) { [local, name] in
                    try await local.request(.put, "/api/agents/\(name)", body: manifest)
                } onConnect: { _ in
                    lastError.clear()
                } onMessage: { [self] message in
                    message["type"] == "embed" ? await onNewThread { self.embed(message) } : nil
                }
            } catch {
                lastError.log(error)
            }
            try await backoff.wait()
        }
    }

    /// Logs only the first error of an outage.
    private final class LastError: Sendable {
        private let isLogged = Atomic(false)

        func log(_ error: any Error) { if !isLogged.exchange(true, ordering: .relaxed) { printError(describe(error)) } }
        func clear() { isLogged.store(false, ordering: .relaxed) }
    }

    /// Asks a model and waits for the whole answer.
    private func ask(_ path: String, _ body: JSONValue, _ asker: ModelCall.Asker) -> (status: Int, JSONValue) {
        var found = (502, JSONValue.null)
        let sink = AnswerSink(
            answer: { found = ($0, (try? JSONValue($1)) ?? .null) }, begin: {}, piece: { _ in }, end: { _ in })
        ModelCall(gateway: gateway, path: path, body: body, asker: asker, sink: sink).perform()
        return found
    }

    /// Does the task of an agent that is a model and a prompt.
    private func perform(_ task: JSONValue) -> Result<JSONValue, TaskFailure> {
        let id = task["id"]?.string
        guard let prompt = task["prompt"] else {
            let reason = "\(name) is a model gateway and does no tasks itself; give the task to an agent with a model"
            return .failure(TaskFailure(reason, isRetryable: false))
        }
        let input = task["input"] ?? .null
        var messages: [JSONValue] = []
        if let system = prompt["system_prompt"], system != "" {
            messages.append(["role": "system", "content": system])
        }
        messages.append(["role": "user", "content": .string(input.plain)])
        let body = JSONValue.members([
            "model": prompt["model"] ?? .null, "messages": .array(messages), "temperature": prompt["temperature"],
            "max_tokens": prompt["max_tokens"],
        ])
        let agent = task["agent_id"]?.string ?? name
        let asker = ModelCall.Asker(agent: agent, task: id, attempt: task["attempt"]?.plain ?? "")
        let (status, answer) = ask("/chat/completions", body, asker)
        if status == 200, let text = answer["choices"]?.elements?.first?["message"]?["content"] {
            return .success(text)
        }
        let reason = answer["error"]?["message"]?.plain ?? "HTTP \(status)"
        return .failure(TaskFailure(reason, isRetryable: status == 429 || status >= 500))
    }

    /// The response to a node's request for vectors.
    private func embed(_ message: JSONValue) -> JSONValue {
        let vectors = embeddings(of: message["texts"] ?? [])
        return .members([
            "type": "embedded", "id": message["id"] ?? .null, "vectors": vectors.map { .array($0) },
            "unrelated": vectors == nil ? nil : .number("\(unrelated())"),
        ])
    }

    /// The vectors from the model that the configuration calls `embeddings`; nil if there is none, or if it fails.
    private func embeddings(of texts: JSONValue) -> [JSONValue]? {
        guard gateway.configuration.models["embeddings"] != nil else { return nil }
        let body: JSONValue = ["model": "embeddings", "input": texts, "encoding_format": "float"]
        let (status, found) = ask("/embeddings", body, ModelCall.Asker(agent: name))
        return status == 200 ? found["data"]?.elements?.map { $0["embedding"] ?? [] } : nil
    }

    private static let strangers = [
        "Interest rates rise in spring", "Boil the spaghetti in salted water", "The compiler reports an error",
        "She plays the violin", "Two goals in the last minute", "The patient has a fever", "A tent in the mountains",
        "Sign the contract by Friday",
    ]

    /// How alike the model finds texts that have nothing to do with each other: three quarters of such pairs are less. Models differ in
    /// that, so scores are counted from there.
    private func unrelated() -> Double {
        if let known = alikeness.withLock({ $0 }) { return known }
        let vectors = (embeddings(of: .texts(Self.strangers)) ?? []).map { ($0.elements ?? []).compactMap(\.double) }
        guard vectors.count == Self.strangers.count else { return 0 }
        func product(_ a: [Double], _ b: [Double]) -> Double { zip(a, b).reduce(0) { $0 + $1.0 * $1.1 } }
        var cosines: [Double] = []
        for (at, one) in vectors.enumerated() {
            for other in vectors[..<at] {
                cosines.append(product(one, other) / (product(one, one) * product(other, other)).squareRoot())
            }
        }
        let result = cosines.sorted()[cosines.count * 3 / 4]
        alikeness.withLock { $0 = result }
        return result
    }
}
