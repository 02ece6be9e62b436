import HyphaClient
import CLISupport
import Glibc
import JSON
import Transport

/// The settings that all client commands share.
struct ClientOptions {
    var nodes = [NodeURL.local]
    var json = false
    /// The agent that sends the requests (`Hypha-Agent`).
    var agent: String?

    /// A client that tries each node once, so that commands report errors immediately. Its requests belong to the trace
    /// in the variable `TRACEPARENT`.
    var client: Client {
        var client = Client.forUser(nodes, agent: agent, retryTimeout: .zero)
        client.traceparent = ProcessEnvironment.variables["TRACEPARENT"].flatMap { $0.isEmpty ? nil : $0 }
        return client
    }

    /// The client and the `for_task` of a command that starts work. In a process that does a task for `hypha run`, that
    /// task's starters also pay, unless the command names another agent.
    func starting(as creator: String? = nil) -> (client: Client, forTask: String?) {
        let variables = ProcessEnvironment.current.environment.filter { !$0.value.isEmpty }
        guard let task = variables["HYPHA_TASK"], let worker = variables["HYPHA_AGENT"], creator ?? worker == worker
        else { return (client, nil) }
        var client = client
        client.agent = worker
        return (client, task)
    }

    static func flags<Settings>(_ path: WritableKeyPath<Settings, ClientOptions>) -> [Flag<Settings>] {
        [
            nodesFlag(path.appending(path: \.nodes), "Nodes, tried in order"),
            jsonFlag(path.appending(path: \.json)),
        ]
    }

    /// Reports a change that has no data to show. With `--json`, the exit code alone reports it.
    func confirm(_ text: String) {
        if !json { printOutput(printable(text) + "\n") }
    }
}

/// The flag `--clock`. Its value is a list of causal tokens from earlier responses, which make a node wait until it has
/// applied the writes that those responses reflect.
struct ClockOption {
    var tokens: String?

    static let explanation = """
        With --clock, the node responds only after it has replicated the writes that the tokens cover. The
        response's token is printed to standard error as `clock: TOKEN`. The lines `behind: TOKEN` and `lost:
        TOKEN` name writes that the node could not wait for. To read your own writes at any node, start with
        --clock '' and pass each printed token to the next command.
        """

    static func flag<Settings>(_ path: WritableKeyPath<Settings, ClockOption>) -> Flag<Settings> {
        .value(
            "clock", "TOKEN,…", path.appending(path: \.tokens),
            "Clock tokens from earlier responses; '' for none", variable: false
        ) { (text) throws(BadValue) in
            if text.isAlphanumeric(or: "-_, ") { return text }
            throw BadValue(expected: "clock tokens from earlier responses, separated by commas")
        }
    }

    /// Returns a client that sends the causal tokens of `--clock` with its requests.
    func client(_ options: ClientOptions) -> Client {
        let client = options.client
        if let tokens, !tokens.isEmpty { client.observe(clock: tokens) }
        return client
    }

    /// Sends a request with the causal tokens of `--clock`. If the flag was given, prints the response's tokens to
    /// standard error, so that standard output is the same with and without it.
    func send(_ request: Client.Request, _ options: ClientOptions) async throws -> Client.Response {
        let response = try await client(options).send(request)
        if tokens != nil {
            let lines = [("clock", response.clock), ("behind", response.clockBehind), ("lost", response.clockLost)]
            let text = lines.compactMap { name, token in token.map { "\(name): \(printable($0))\n" } }.joined()
            writeAll(Array(text.utf8), to: STDERR_FILENO)
        }
        return response
    }
}

/// Formats a value as one line of JSON.
package func line(_ value: JSONValue) -> String { String(decoding: value.encoded(), as: UTF8.self) + "\n" }
