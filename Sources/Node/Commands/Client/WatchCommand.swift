import Client
import Glibc
import JSON

/// `hypha watch`: prints events as they happen. It exits on a signal, or if the node is unreachable at startup.
struct WatchCommand: Command {
    var access = Access()
    var scope: String?

    static let page = HelpPage(
        name: "watch", summary: "Print events of the whole cluster as they happen, until Ctrl-C.",
        detail: "When the connection is lost it is made again after 1 s, then 2 s, up to 30 s.",
        examples: [("watch", "everything"), ("watch --scope 'ui.>'", "ui.login, ui.login.form, …")])

    static var flags: [Flag<Self>] {
        [
            .value(
                "scope", "PATTERN", \.scope, "Only matching scopes: * is one segment, > the rest", variable: false,
                Read.text)
        ] + Access.flags(\.access)
    }

    func run() throws -> Int32 {
        var backoff = Backoff()
        var wasConnected = false
        while true {
            do throws(ClientError) {
                var connection = try WebSocketClient(to: access.node, path: "/ws")
                if let scope { try connection.send(subscription(to: scope)) }
                complain("watching \(scope ?? "all events") at \(access.node)")
                wasConnected = true
                backoff.reset()
                while true {
                    guard case .text(let text) = try connection.next(milliseconds: 20_000) else { continue }
                    if let line = try watchLine(text, json: access.json) { say(line) }
                }
            } catch {
                if case .rejected = error { throw error }
                guard wasConnected else { throw error }
                let seconds = backoff.next()
                complain("\(error); again in \(seconds) s")
                poll(nil, 0, Int32(seconds * 1_000))
            }
        }
    }
}

/// The frame that subscribes to the matching scopes.
func subscription(to scope: String) -> [UInt8] {
    JSONValue.object([("type", .string("subscribe")), ("filter", .object([("scope", .string(scope))]))]).encoded()
}

/// The line to print for a frame; nil if the frame is not an event. Throws if the node refused the subscription.
func watchLine(_ text: [UInt8], json: Bool) throws(ClientError) -> String? {
    guard let frame = try? JSONValue(text) else { return nil }
    switch frame["type"]?.string {
    case "event":
        guard let event = frame["data"] else { return nil }
        return json ? line(event) : eventText(event) + "\n"
    case "error": throw .rejected(printable(frame["message"]?.string ?? frame.plain))
    default: return nil  // a frame type from a later version
    }
}
