import HyphaClient
import CLISupport
import JSON
import Transport

/// Forwards tasks to an A2A agent. Each task is one message, and the response is its result (A2A 0.3 and 1.0, "SendMessage").
struct RemoteAgent {
    let url: String

    @Sendable func perform(_ task: AssignedTask) async throws -> JSONValue {
        guard let (node, path) = NodeURL.split(url) else {
            throw TaskFailure("\(url) is not a URL: expected http:// or https:// and a host", isRetryable: false)
        }
        var client = Client.forUser([node], token: "", retryTimeout: .zero)
        client.requestTimeout = .milliseconds(AgentProgram.defaultTimeoutMs)
        let text = JSONValue.string(task.input.plain)
        // The names differ between the versions, and an agent may support either.
        let versions: [(method: JSONValue, role: JSONValue, part: JSONValue)] = [
            ("SendMessage", "ROLE_USER", ["text": text]), ("message/send", "user", ["kind": "text", "text": text]),
        ]
        for (method, role, part) in versions {
            let id = UUID(random: Entropy.next(), Entropy.next()).text
            let message: JSONValue = ["messageId": .string(id), "role": role, "parts": [part], "kind": "message"]
            let body: JSONValue = [
                "jsonrpc": "2.0", "id": .number(1), "method": method, "params": ["message": message],
            ]
            let answer: JSONValue
            do {
                answer = try await client.request(.post, .init(encoded: path.isEmpty ? "/" : path), body: body)
            } catch let error as ConnectionError { throw TaskFailure("the A2A agent: \(error)") }
            if let error = answer["error"], error != .null {
                // No such method.
                if error["code"]?.double == -32601, method == "SendMessage" { continue }
                throw TaskFailure(error["message"]?.plain ?? "the agent refuses the message")
            }
            return try Self.outcome(of: answer["result"] ?? .null)
        }
        throw TaskFailure("the agent supports neither A2A 1.0 nor 0.3")
    }

    private static func outcome(of result: JSONValue) throws(TaskFailure) -> JSONValue {
        let task = result["task"] ?? result
        func texts(_ parts: JSONValue?) -> String {
            (parts?.elements ?? []).compactMap { $0["text"]?.string }.joined(separator: "\n")
        }
        let state = task["status"]?["state"]?.string?.lowercased() ?? "completed"
        guard state.hasSuffix("completed") else {
            let said = texts(task["status"]?["message"]?["parts"])
            throw TaskFailure(said.isEmpty ? "its task is \(state)" : said)
        }
        let artifacts = (task["artifacts"]?.elements ?? []).map { texts($0["parts"]) }.joined(separator: "\n")
        let message = texts((result["message"] ?? result)["parts"])
        return JSONValue(jsonOrText: artifacts.isEmpty ? message : artifacts)
    }
}
