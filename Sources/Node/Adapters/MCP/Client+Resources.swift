import JSON
import Kit

/// Resources and prompts, and changes of resources as they happen.
extension MCP.Client {
    /// The most resources that one client watches at once, and how often they are looked at, in milliseconds.
    private static let maximumWatched = 32
    private static let watchMs = 1_000

    /// Where the node has what a URI names. What stands behind `://` is encoded as in any URL.
    private static func request(for uri: String) -> APIRequest? {
        guard let colon = uri.firstRange(of: "://"), colon.upperBound < uri.endIndex else { return nil }
        let name = String(uri[colon.upperBound...])
        // Nothing that would end the segment of a path.
        guard name.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && !"/?#&".utf8.contains($0) }) else { return nil }
        return switch (uri[..<colon.lowerBound], name) {
        case ("signals", "all"): .get("/api/signals")
        case ("signals", _): .get("/api/signals?scope=\(encoded: name)")
        case ("agents", "all"): .get("/api/agents?limit=1000")
        case ("tasks", "open"): .get("/api/tasks?status=open&limit=1000")
        case ("cluster", "members"): .get("/api/cluster")
        case ("context", _): .get("/api/context/\(encoded: name)?limit=1000")
        case ("task", _): .get("/api/tasks/\(encoded: name)")
        case ("chat", _): .get("/api/chats/\(encoded: name)/messages")
        case ("trace", _): .get("/api/traces/\(encoded: name)")
        default: nil
        }
    }

    private func unknown(_ uri: String) -> ExchangeStep {
        // The first era had a number of its own for that.
        refuse(
            isModern ? -32_602 : -32_002, "\(uri.prefix(128)): there is no such resource", data: ["uri": .string(uri)])
    }

    func read(_ uri: String) -> ExchangeStep {
        guard let request = Self.request(for: uri) else { return unknown(uri) }
        return .ask(request) { answer in
            guard answer.status != 404 else { return unknown(uri) }
            guard answer.isGood else { return refuse(-32_603, answer.message) }
            let text = JSONValue.string(answer.body.plain)
            return result(
                ["contents": [["uri": .string(uri), "mimeType": "application/json", "text": text]]], isCacheable: true)
        }
    }

    // MARK: - Watching

    /// Tells the client which resources have changed, until it closes the stream. These are hints: it reads what it wants.
    func listen() -> ExchangeStep {
        let wanted = request.params["notifications"]
        let uris = (wanted?["resourceSubscriptions"]?.elements ?? []).compactMap(\.string)
        let tasks = hasTasks ? (wanted?["taskIds"]?.elements ?? []).compactMap(\.string) : []
        guard hasTasks || wanted?["taskIds"] == nil else {
            return refuse(
                -32_021, "Missing required client capability",
                data: ["requiredCapabilities": ["extensions": [MCP.tasksExtension: [:]]]])
        }
        guard uris.count + tasks.count <= Self.maximumWatched else {
            return refuse(-32_602, "notifications: at most \(Self.maximumWatched) resources and tasks for each stream")
        }
        let known = uris.filter { Self.request(for: $0) != nil }
        let honoured = JSONValue.members([
            "resourceSubscriptions": wanted?["resourceSubscriptions"] == nil ? nil : .texts(known),
            "taskIds": tasks.isEmpty ? nil : .texts(tasks),
        ])
        return .send(notification("notifications/subscriptions/acknowledged", [("notifications", honoured)])) {
            watch(known, tasks, seen: [])
        }
    }

    private func notification(_ method: String, _ members: [(key: String, value: JSONValue)]) -> JSONValue {
        let mark: JSONValue = ["io.modelcontextprotocol/subscriptionId": request.id ?? .null]
        return ["jsonrpc": "2.0", "method": .string(method), "params": .object(members + [("_meta", mark)])]
    }

    /// `seen` is what the node answered last; empty at the beginning.
    private func watch(_ uris: [String], _ tasks: [String], seen: [JSONValue]) -> ExchangeStep {
        .ask(uris.compactMap(Self.request) + tasks.map { .get("/api/tasks/\($0)") }) { answers in
            let found = answers.map(\.body)
            var changes: [JSONValue] = []
            for (index, value) in found.enumerated() where !seen.isEmpty && value != seen[index] {
                if index < uris.count {
                    changes.append(notification("notifications/resources/updated", [("uri", .string(uris[index]))]))
                } else if answers[index].isGood, case .object(let members) = Self.shown(value) {
                    changes.append(notification("notifications/tasks", members))
                }
            }
            return .send(each: changes[...]) { .pause(milliseconds: Self.watchMs) { watch(uris, tasks, seen: found) } }
        }
    }

    // MARK: - Prompts

    func prompt(_ name: String, _ arguments: JSONValue) -> ExchangeStep {
        guard let prompt = MCP.prompts.first(where: { $0.name == name }) else {
            return refuse(-32_602, "\(name.prefix(64)): there is no such prompt; prompts/list has them all")
        }
        guard let text = (arguments[prompt.argument.name]?.string).map(prompt.text) else {
            return refuse(-32_602, "arguments.\(prompt.argument.name): required, a text")
        }
        return result(["messages": .array([["role": "user", "content": ["type": "text", "text": .string(text)]]])])
    }
}
