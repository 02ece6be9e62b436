import Client
import Glibc
import JSON

/// `hypha watch`: prints events as they happen. It exits on a signal, or if the node is unreachable at startup.
struct WatchCommand: Command {
    var access = Access()
    var topic: String?
    var scope: String?

    static let page = HelpPage(
        name: "watch", summary: "Print events of the whole cluster as they happen, until Ctrl-C.",
        detail: "When the connection is lost it is made again after 1 s, then 2 s, up to 30 s.",
        examples: [
            ("watch", "all events, with a topic or a scope"), ("watch --topic 'jobs.*'", "jobs.build, jobs.test, …"),
            ("watch --scope 'ui.>'", "ui.login, ui.login.form, …"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value(
                "topic", "PATTERN", \.topic, "Matching topics: * is one segment, > the rest", variable: false,
                Read.text),
            .value("scope", "PATTERN", \.scope, "Matching scopes", variable: false, Read.text),
        ] + Access.flags(\.access)
    }

    func run() throws {
        var backoff = Backoff()
        var wasConnected = false
        while true {
            do throws(ClientError) {
                var connection = try WebSocketClient(to: access.node, path: "/ws")
                try connection.send(subscription(topic: topic, scope: scope))
                let patterns = [topic, scope].compactMap { $0 }.joined(separator: " and ")
                complain("watching \(patterns.isEmpty ? "all events" : patterns) at \(access.node)")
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

/// The frame that subscribes to the matching topics and scopes, or to all events if there is no pattern.
func subscription(topic: String?, scope: String?) -> [UInt8] {
    let all = topic == nil && scope == nil ? ">" : nil
    let filters = [("topic", topic ?? all), ("scope", scope ?? all)].compactMap { key, pattern in
        pattern.map { JSONValue.object([(key, .string($0))]) }
    }
    return JSONValue.members(["type": "subscribe", "filters": .array(filters)]).encoded()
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
