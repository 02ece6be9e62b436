import HyphaClient
import CLISupport
import JSON
import Transport

/// An agent elsewhere that speaks A2A: each task is one message, and its answer the result (A2A specification 0.3 and 1.0, section
/// "SendMessage").
struct RemoteAgent {
    let url: String

    func perform(_ task: JSONValue, timeoutMs: Int) -> TaskOutcome {
        guard let (node, path) = NodeURL.split(url) else {
            return .failure("\(url) is no address: expected http:// or https:// and a host", retry: false)
        }
        var client = Client.forUser([node], token: "", retryTimeout: .zero)
        client.requestTimeout = .milliseconds(timeoutMs)
        let text = JSONValue.string((task["input"] ?? .null).plain)
        // The names differ from version to version; an agent knows one of them.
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
                answer = try blockingWait { [client] in
                    try await client.request(.post, .init(encoded: path.isEmpty ? "/" : path), body: body)
                }
            } catch {
                return .failure("\(error)")
            }
            if let error = answer["error"], error != .null {
                // No such method.
                if error["code"]?.double == -32601, method == "SendMessage" { continue }
                return .failure(error["message"]?.plain ?? "it refuses")
            }
            return Self.outcome(of: answer["result"] ?? .null)
        }
        return .failure("it speaks another protocol")
    }

    private static func outcome(of result: JSONValue) -> TaskOutcome {
        let task = result["task"] ?? result
        func texts(_ parts: JSONValue?) -> String {
            (parts?.elements ?? []).compactMap { $0["text"]?.string }.joined(separator: "\n")
        }
        let state = task["status"]?["state"]?.string?.lowercased() ?? "completed"
        guard state.hasSuffix("completed") else {
            let said = texts(task["status"]?["message"]?["parts"])
            return .failure(said.isEmpty ? "its task is \(state)" : said)
        }
        let artifacts = (task["artifacts"]?.elements ?? []).map { texts($0["parts"]) }.joined(separator: "\n")
        let message = texts((result["message"] ?? result)["parts"])
        return .result(TaskOutcome.value(Array((artifacts.isEmpty ? message : artifacts).utf8)))
    }
}
