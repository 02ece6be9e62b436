import JSON
import ServiceKit

/// Resources, subscriptions to them, and prompts.
extension MCP.Client {
    /// The limit on the resources of one subscription, and the interval at which they are polled.
    private static let maximumWatched = 32
    private static let watchMs = 1_000

    /// The API request for a resource. The name after `://` is percent-encoded.
    private static func request(for uri: String) -> APIRequest? {
        guard let colon = uri.firstRange(of: "://"), colon.upperBound < uri.endIndex else { return nil }
        let name = String(uri[colon.upperBound...])
        // Refuse characters that would end a path segment.
        guard name.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && !"/?#&".utf8.contains($0) }) else { return nil }
        return switch (uri[..<colon.lowerBound], name) {
        case ("signals", "all"): .get("/api/signals")
        case ("signals", _): .get("/api/signals?scope=\(encoded: name)")
        case ("agents", "all"): .get("/api/agents?limit=1000")
        case ("agent", _): .get("/api/agents/\(encoded: name)")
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
        // Revisions with a handshake have their own error code for this.
        refuse(
            isModern ? -32_602 : -32_002, "\(uri.prefix(128)): there is no such resource", data: ["uri": .string(uri)])
    }

    /// Reads a resource. If it is a list with further pages, a second content has the URI of the next one.
    func read(_ uri: String) -> ExchangeStep {
        let path = uri.split(separator: "/", omittingEmptySubsequences: false)
        if path.count == 5, path[0] == "task:", let source = Excerpt.Source(rawValue: String(path[3])),
            let index = Int(path[4])
        {
            return readFile(uri, task: String(percentEncoded: path[2].utf8) ?? "", source, index)
        }
        let page = uri.split(separator: "?cursor=", maxSplits: 1).map(String.init)
        guard let first = page.first.flatMap(Self.request) else { return unknown(uri) }
        return .ask(.get(first.url.adding("cursor", page.dropFirst().first))) { answer in
            guard !answer.isAbsent else { return unknown(uri) }
            guard answer.isGood else { return refuse(-32_603, answer.advice) }
            return .resolve(answer.body) { body in
                var contents: [JSONValue] = [
                    ["uri": .string(uri), "mimeType": "application/json", "text": .string(body.plain)]
                ]
                if let next = answer.cursor.map({ "\(page[0])?cursor=\($0)" }) {
                    contents.append([
                        "uri": .string(next), "mimeType": "text/plain",
                        "text": .string("The list continues at \(next)"),
                    ])
                }
                return result(["contents": .array(contents)], isCacheable: true)
            }
        }
    }

    /// Reads `task://ID/SOURCE/INDEX`, a file that was too large for a tool's result.
    private func readFile(_ uri: String, task: String, _ source: Excerpt.Source, _ index: Int) -> ExchangeStep {
        .ask(.get("/api/tasks/\(task)")) { answer in
            guard answer.isGood || answer.isAbsent else { return refuse(-32_603, answer.advice) }
            return TaskContent.loadParts(of: answer.body, source) { parts in
                parts.indices.contains(index) ? show(parts[index], at: uri) : unknown(uri)
            }
        }
    }

    private func show(_ file: TaskPart, at uri: String) -> ExchangeStep {
        @Sendable func respond(_ base64: String) -> ExchangeStep {
            let content = JSONValue.members([
                "uri": .string(uri), "mimeType": file.mediaType.map { .string($0) }, "blob": .string(base64),
            ])
            return result(["contents": [content]], isCacheable: true)
        }
        guard let blob = file.blob else { return file.base64.map(respond) ?? unknown(uri) }
        return .ask(.download(blob.digest)) {
            $0.isGood ? respond($0.bytes.base64) : refuse(-32_603, "GET \(blob.path): \($0.message)")
        }
    }

    // MARK: - Watching

    /// Notifies the client of changed resources and tasks, until it closes the stream.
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

    /// `seen` has the responses of the previous poll, and is empty for the first.
    private func watch(_ uris: [String], _ tasks: [String], seen: [JSONValue]) -> ExchangeStep {
        .ask(uris.compactMap(Self.request) + tasks.map { .get("/api/tasks/\($0)") }) { answers in
            let found = answers.map(\.body)
            var (changes, changedTasks) = ([JSONValue](), [JSONValue]())
            for (index, value) in found.enumerated() where !seen.isEmpty && value != seen[index] {
                if index < uris.count {
                    changes.append(notification("notifications/resources/updated", [("uri", .string(uris[index]))]))
                } else if answers[index].isGood {
                    changedTasks.append(value)
                }
            }
            return .send(each: changes[...]) { [changedTasks] in
                notify(of: changedTasks[...]) { .pause(milliseconds: Self.watchMs) { watch(uris, tasks, seen: found) } }
            }
        }
    }

    private func notify(of tasks: ArraySlice<JSONValue>, then: @escaping @Sendable () -> ExchangeStep) -> ExchangeStep {
        guard let task = tasks.first else { return then() }
        return TaskContent.load(task, .result) { content in
            guard case .object(let members) = shown(task, content) else {
                preconditionFailure("a task is an object")
            }
            return .send(notification("notifications/tasks", members)) { notify(of: tasks.dropFirst(), then: then) }
        }
    }

    // MARK: - Prompts

    func prompt(_ name: String, _ arguments: JSONValue) -> ExchangeStep {
        guard let prompt = MCP.prompts.first(where: { $0.name == name }) else {
            return refuse(-32_602, "\(name.prefix(64)): there is no such prompt; see prompts/list")
        }
        guard let text = (arguments[prompt.argument.name]?.string).map(prompt.text) else {
            return refuse(-32_602, "arguments.\(prompt.argument.name): required, a text")
        }
        return result(["messages": .array([["role": "user", "content": ["type": "text", "text": .string(text)]]])])
    }
}
