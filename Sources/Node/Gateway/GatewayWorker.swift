import Client
import Glibc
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
        BackgroundThread.start {
            var served: Set<String> = []
            while true {
                for node in self.members() where served.insert("\(node)").inserted {
                    BackgroundThread.start { self.work(node) }
                }
                poll(nil, 0, 10_000)
            }
        }
    }

    /// The nodes that were named, and those that they know.
    private func members() -> [NodeURL] {
        let cluster = try? AnyNode(nodes: nodes).ask("GET", "/api/cluster")
        return nodes + (cluster?["members"]?.elements ?? []).compactMap { try? NodeURL.read($0["url"]?.string ?? "") }
    }

    private func work(_ node: NodeURL) {
        var (pauseMs, isKnown) = (Int32(100), true)
        while true {
            do throws(ClientError) {
                try serve(node) { (pauseMs, isKnown) = (100, true) }
            } catch {
                if isKnown { complain("\(error)") }
                isKnown = false
                poll(nil, 0, pauseMs)
                pauseMs = min(pauseMs * 2, 5_000)
            }
        }
    }

    private func serve(_ node: NodeURL, _ connected: () -> Void) throws(ClientError) {
        let about: JSONValue = [
            "status": "active", "capabilities": ["llm"], "description": "asks models",
            "metadata": ["url": .string(url)],
        ]
        _ = try HTTPClient(node).json("PUT", "/api/agents/\(part(name))", body: about.encoded())
        var socket = try WebSocketClient(to: node, path: "/ws?agent=\(part(name))")
        try socket.send(JSONValue.members(["type": "work", "max": .number(Self.room)]).encoded())
        while true {
            guard case .text(let bytes) = try socket.next(milliseconds: 10_000), let message = try? JSONValue(bytes)
            else { continue }
            connected()
            switch message["type"]?.string {
            case "task":
                if let task = message["data"] { BackgroundThread.start { self.perform(task) } }
            case "embed": try socket.send(embed(message).encoded())
            case "drain": throw .brokenOff(node, reason: "the node leaves")
            default: break
            }
        }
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
    private func perform(_ task: JSONValue) {
        guard let id = task["id"]?.string else { return }
        guard let prompt = task["prompt"] else {
            let reason = "\(name) is a model gateway and does no tasks itself; give the task to an agent with a model"
            return report("fail", task, [("reason", .string(reason)), ("retry", .bool(false))])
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
            return report("complete", task, [("result", text)])
        }
        let reason = answer["error"]?["message"]?.plain ?? "HTTP \(status)"
        report("fail", task, [("reason", .string(reason)), ("retry", .bool(status == 429 || status >= 500))])
    }

    private func report(_ verb: String, _ task: JSONValue, _ fields: [(key: String, value: JSONValue)]) {
        let id = task["id"]?.plain ?? ""
        let body = JSONValue.object([("agent_id", .string(name)), ("token", task["token"] ?? .null)] + fields)
        do throws(ClientError) {
            try AnyNode(nodes: nodes).ask("POST", "/api/tasks/\(part(id))/\(verb)", body)
        } catch {
            complain("\(id): \(error)")
        }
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
