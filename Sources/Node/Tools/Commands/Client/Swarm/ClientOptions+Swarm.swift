import CLISupport
import Glibc
import HyphaClient
import JSON

extension ClientOptions {
    /// The common flags, and `--agent` for the agent to act as.
    static func flagsWithAgent<Settings>(_ path: WritableKeyPath<Settings, ClientOptions>) -> [Flag<Settings>] {
        [actingAgentFlag(path.appending(path: \.agent))] + flags(path)
    }

    /// The options for a command that needs an agent. Without `--agent`, that is the agent of the user's token.
    func identified(for command: any Command.Type) async throws -> ClientOptions {
        guard agent == nil else { return self }
        guard let name = try await client.request(.get, "/api/access/me")["agent_id"]?.string, !name.isEmpty else {
            throw command.usageError("--agent is missing; name the agent to act as, or log in with its token")
        }
        var options = self
        options.agent = name
        return options
    }

    /// A client that reports its failovers.
    var streamingClient: Client {
        var client = client
        client.onError = { printError("\(printable("\($0)")); reconnecting") }
        return client
    }

    /// Prints the events of a subscription, one per line.
    func print(_ events: Subscription, showsCursors: Bool = false, as text: (JSONValue) -> String) async throws {
        for try await element in events {
            switch element {
            case .event(let event, let cursor):
                printOutput(json ? line(event.json) : text(event.json) + "\n")
                if showsCursors { printCursor(cursor) }
            case .gap: printError("some events were missed, because the cluster no longer stores them")
            }
        }
    }

    /// A handle that tells the user if the chat has a new id.
    func chat(_ id: String) -> Chat {
        var client = client
        client.onError = { error in
            guard let newID = (error as? APIError)?.newID else { return }
            printError(printable("chat \(id) was renamed after a partition; use \(newID) from now on"))
        }
        return client.chat(id)
    }
}

/// Prints a cursor to standard error, so that standard output has only data.
func printCursor(_ cursor: String) { writeAll(Array("cursor: \(printable(cursor))\n".utf8), to: STDERR_FILENO) }

func chatOperand<Settings>(_ path: WritableKeyPath<Settings, String>) -> Operand<Settings> {
    Operand("CHAT", path, "The chat's id")
}

func scopeOperand<Settings>(_ path: WritableKeyPath<Settings, String>) -> Operand<Settings> {
    Operand("SCOPE", path, "The kind of problem, such as ui.login")
}
